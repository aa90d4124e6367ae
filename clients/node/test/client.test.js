'use strict';
// The client's calls, against real nodes.

const assert = require('node:assert/strict');
const fs = require('node:fs');
const path = require('node:path');
const { after, before, test } = require('node:test');

const { RateLimited } = require('tollgate-ratelimit');

const { startCluster } = require('./support/cluster');
const { newClient } = require('./support/servers');

const POLICIES = `limit = [
  { name = "per-user", key = ["user"], limit = 2, window = "1h" },
  { policy = "model", name = "tokens", key = ["user"], cost = "tokens", limit = 1000, window = "1h" },
  { policy = "login", name = "failures", key = ["user"], count = "failures", limit = 1, window = "1h" },
  { policy = "jobs", name = "at-once", key = ["user"], algorithm = "concurrency", limit = 1, ttl = "1h" },
]`;

let cluster;
before(async () => (cluster = await startCluster(POLICIES)));
after(() => cluster.stop());

test('three nodes share one count', async (t) => {
  const decisions = [];
  for (const url of cluster.urls) decisions.push(await newClient(t, url).check({ user: 'é', plan: null }));
  assert.deepEqual(decisions.map((each) => [each.allowed, each.remaining]), [[true, 1], [true, 0], [false, 0]]);
  const { reason, deniedBy, limit, limits, headers, retryAfterMs, degraded, unavailable } = decisions[2];
  assert.deepEqual([reason, deniedBy, limit, degraded, unavailable], ['limit_exceeded', ['per-user'], 2, false, false]);
  assert.deepEqual(decisions.map((each) => each.error), [undefined, undefined, 'rate_limit_exceeded']);
  assert.equal(decisions[0].message, undefined);
  assert.match(decisions[2].message, /^Too many requests, retry in \d+ seconds?$/);
  assert.deepEqual([limits[0].name, limits[0].used, limits[0].windowMs], ['per-user', 2, 3_600_000]);
  assert.equal(headers['retry-after'], String(Math.ceil(retryAfterMs / 1000)));
  assert.deepEqual(JSON.parse(JSON.stringify(decisions[2])).headers, headers);
  assert.deepEqual(Object.keys(headers).sort(), [
    'ratelimit', 'ratelimit-policy', 'retry-after', 'x-ratelimit-limit', 'x-ratelimit-remaining', 'x-ratelimit-reset',
  ]);
});

test('a pause refuses its key on another node', async (t) => {
  const [first, second] = cluster.urls.map((url) => newClient(t, url));
  const inline = { name: 'vendor', limit: 5, window: '1s' };
  for (const [paused, checked] of [[{ limit: 'per-user' }, {}], [{ limit: inline }, { limit: inline }]]) {
    assert.equal(await first.pause({ user: 'paused' }, { ...paused, forMs: 599_999.5 }), true);
    const { cause, retryAfterMs } = await second.check({ user: 'paused' }, checked);
    assert.equal(cause, 'paused');
    assert.ok(retryAfterMs > 500_000 && retryAfterMs <= 600_000);
  }
  await assert.rejects(first.pause({}, { policy: 'vendr', forMs: 1 }), { status: 404 });
  await assert.rejects(first.pause({}, { forMs: '10' }), TypeError);
});

test('a reservation sends its ttlMs', async (t) => {
  const reserve = (ttlMs) => newClient(t, cluster.urls).reserve({ user: 'ttl' }, { ttlMs }, ({ settle }) => settle(1));
  assert.equal(await reserve(3_600_000), true);
  await assert.rejects(reserve(3_600_001), /ttl_ms/);
});

test('inline limits, costs, peeks and refunds', async (t) => {
  const client = newClient(t, cluster.urls);
  const limit = { name: 'mail', limit: 10, window: '1h' };
  const decision = await client.check({ user: 42 }, { limit, cost: 4 });
  assert.equal((await client.check({ user: 42n }, { limit, cost: 7, peek: true })).allowed, false);
  assert.equal((await client.check({ user: 42 }, { limit, cost: 11 })).retryAfterMs, undefined);
  assert.equal(await client.refund(decision), true);
  await assert.rejects(client.refund(decision), { name: 'RequestError', status: 409 });
  assert.equal((await client.check({ user: 42 }, { limit, cost: 1 })).remaining, 9);
});

test('a burst of calls is counted exactly', async (t) => {
  const client = newClient(t, cluster.urls);
  const limit = { name: 'burst', limit: 500, window: '1h' };
  const decisions = await Promise.all(Array.from({ length: 1500 }, () => client.check({ user: 1 }, { limit })));
  assert.equal(decisions.filter((decision) => decision.allowed).length, 500);
  assert.deepEqual(client.warnings, []);
});

test('a reservation is settled, refunded, or stays charged', async (t) => {
  const client = newClient(t, cluster.urls);
  const reserve = (tokens, block) => client.reserve({ user: 'r', tokens }, { policy: 'model' }, block);
  assert.equal(await reserve(500, ({ settle }) => settle({ tokens: 120 })), true);
  assert.equal(await reserve(500, ({ refund }) => refund()), true);
  await assert.rejects(reserve(300, () => Promise.reject(new Error('upstream'))), /upstream/);
  await assert.rejects(reserve(581, assert.fail), (error) => {
    assert.equal(error.decision.remaining, 580, JSON.stringify(error.decision));
    return error instanceof RateLimited;
  });

  assert.equal(await client.reserve({ user: 'r' }, ({ settle }) => settle(2)), true);
  assert.equal((await client.check({ user: 'r' })).allowed, false);
});

test('a permit is held during its block and released however that ends', async (t) => {
  const client = newClient(t, cluster.urls);
  const permit = (block) => client.permit({ user: 'p' }, { policy: 'jobs' }, block);
  await permit(() => assert.rejects(permit(assert.fail), RateLimited));
  await assert.rejects(permit(() => JSON.parse('{')), SyntaxError);
  assert.equal(await permit(() => 'done'), 'done');
});

test('only failures count towards a limit on failures', async (t) => {
  const client = newClient(t, cluster.urls);
  const login = () => client.check({ user: 'l' }, { policy: 'login' });
  assert.equal(await client.report(await login(), true), true);
  const second = await login();
  assert.equal(await client.report(second, false), true);
  assert.deepEqual([second.allowed, (await login()).allowed], [true, false]);
});

test('a configuration error is loud and is not an outage', async (t) => {
  const client = newClient(t, cluster.urls);
  await assert.rejects(client.check({}, { policy: 'nope' }), { name: 'RequestError', status: 404, message: /nope/ });
  const limit = { name: 'a', limit: 1, window: '1h', é: 1 };
  await assert.rejects(client.check({ user: 1 }, { limit }), { name: 'RequestError', status: 400, message: /é/ });
  assert.deepEqual(client.warnings, []);
});

test('a unix socket and a token', async (t) => {
  const single = await startCluster(POLICIES, 1);
  t.after(() => single.stop());
  const [node] = single.nodes;
  const [socket, tokenFile] = ['http.sock', 'token'].map((name) => path.join(single.folder, name));
  const token = '0123456789abcdef\n';
  fs.writeFileSync(tokenFile, token);
  const settings = `[http]\nsocket = "${socket}"\ntoken_file = "${tokenFile}"`;
  fs.writeFileSync(node.config, fs.readFileSync(node.config, 'utf8').replace('[http]', settings));
  await single.kill(node);
  await single.restart(node);

  const permit = (options) =>
    newClient(t, `unix://${socket}`, options).permit({ user: 1 }, { policy: 'jobs' }, (decision) => decision.limit);
  await assert.rejects(permit({}), { name: 'RequestError', status: 401 });
  assert.equal(await permit({ token }), 1);
});

test('maxWaitMs admits only when the turn has come, and a refusal charges nothing', async (t) => {
  const client = newClient(t, cluster.urls);
  for (const fields of [{ algorithm: 'leaky-bucket', queue: 100 }, { algorithm: 'token-bucket', burst: 1 }]) {
    const check = (window, options) =>
      client.check({ user: 'w' }, { limit: { name: 'vendor', limit: 1, window, ...fields }, ...options });

    assert.equal((await check('1h', { maxWaitMs: 50 })).allowed, true);
    const late = await check('1h', { maxWaitMs: 50 });
    assert.deepEqual([late.allowed, late.unavailable], [false, false]);
    assert.equal((await check('1h', { peek: true })).limits[0].used, 1);

    const start = performance.now();
    for (let turn = 0; turn < 3; turn++) {
      const { allowed, delayMs } = await check('200ms', { maxWaitMs: 4000 });
      assert.deepEqual([allowed, delayMs], [true, 0]);
    }
    // Only a lower bound, which a busy machine cannot break.
    assert.ok(performance.now() - start >= 390);
  }
});

test('any value from a login form has a counter of its own', async (t) => {
  const client = newClient(t, cluster.urls);
  const limit = { name: 'any-value', limit: 1, window: '1h' };
  const long = '\u{1f600}'.repeat(300);
  for (const user of ['a', 'a\n', 'a\0', 'a\x85', 'a\ud800', 'a'.repeat(1025), `${long}1${long}`, `${long}2${long}`]) {
    for (const allowed of [true, false]) assert.equal((await client.check({ user }, { limit })).allowed, allowed);
  }
});
