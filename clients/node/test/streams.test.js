'use strict';
// Reservations and permits that cover a streamed response, and a vendor's Retry-After.

const assert = require('node:assert/strict');
const { once } = require('node:events');
const http = require('node:http');
const { after, before, test } = require('node:test');
const { setImmediate: nextTurn } = require('node:timers/promises');

const { retryAfter } = require('tollgate-ratelimit');

const cases = require('../../cases.json');
const { startCluster } = require('./support/cluster');
const { listen, newClient } = require('./support/servers');

const POLICIES = `limit = [
  { policy = "model", name = "tokens", key = ["user"], cost = "tokens", limit = 10000, window = "1h" },
  { policy = "jobs", name = "at-once", key = ["user"], algorithm = "concurrency", limit = 1, ttl = "1h" },
]`;
const timeout = 60_000;

let cluster;
before(async () => (cluster = await startCluster(POLICIES)));
after(() => cluster.stop());

const used = async (client, user) =>
  (await client.check({ user, tokens: 1 }, { policy: 'model', peek: true })).limits[0].used;
const isFree = (client, user) => client.permit({ user }, { policy: 'jobs' }, () => true).catch(() => false);
async function until(t, condition) {
  while (!t.signal.aborted && !(await condition())) await nextTurn();
}

for (const end of ['complete', 'cut', 'gone before']) {
  test(`a response that is ${end} settles its latest total and releases its permit`, { timeout }, async (t) => {
    const client = newClient(t, cluster.urls);
    const server = http.createServer();
    const request = http.get({ host: '127.0.0.1', port: await listen(t, server) }).on('error', () => {});
    const [, response] = await once(server, 'request');
    if (end === 'gone before') await once(request.destroy() && response, 'close');
    await client.openPermit({ user: end }, { policy: 'jobs', until: response });
    const reservation = await client.openReservation({ user: end, tokens: 550 }, { policy: 'model', until: response });
    for (const tokens of [100, 3850]) reservation.update({ tokens });
    if (end !== 'gone before') assert.deepEqual([await used(client, end), await isFree(client, end)], [550, false]);
    if (end === 'complete') response.end();
    if (end === 'cut') request.destroy();
    await until(t, async () => (await used(client, end)) === 3850 && isFree(client, end));
    assert.equal(await reservation.close(), false);
  });
}

test('a signal closes a reservation, and a refund replaces its total', { timeout }, async (t) => {
  const client = newClient(t, cluster.urls);
  const controller = new AbortController();
  const open = (user) => client.openReservation({ user, tokens: 550 }, { policy: 'model', until: controller.signal });
  const [aborted, refunded] = [await open('aborted'), await open('refunded')];
  for (const reservation of [aborted, refunded]) reservation.update({ tokens: 70 });
  assert.equal(await refunded.refund(), true);
  controller.abort();
  await until(t, async () => (await used(client, 'aborted')) === 70);
  assert.equal(await used(client, 'refunded'), 0);
  await assert.rejects(client.openReservation({}, { until: 5 }), /until must be/);
});

test('a block that throws settles its latest total', async (t) => {
  const client = newClient(t, cluster.urls);
  const block = (reservation) => {
    reservation.update({ tokens: 3050 });
    throw new Error('broken');
  };
  await assert.rejects(client.reserve({ user: 'block', tokens: 550 }, { policy: 'model' }, block), /broken/);
  assert.equal(await used(client, 'block'), 3050);
});

test('Retry-After is read in every form', () => {
  for (const { headers, ms, capped } of cases.retry_after) {
    for (const form of [headers, new global.Headers(headers)]) {
      assert.deepEqual(retryAfter(form), { ms, capped }, JSON.stringify(headers));
    }
  }
});
