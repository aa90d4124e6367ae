'use strict';
// The middleware reports failed logins, and sends a policy's refusal page.

const assert = require('node:assert/strict');
const { randomUUID } = require('node:crypto');
const { once } = require('node:events');
const http = require('node:http');
const { after, before, test } = require('node:test');

const express = require('express');
const { rateLimit, withRateLimit } = require('tollgate-ratelimit');

const cases = require('../../cases.json');
const { startCluster, until } = require('./support/cluster');
const { listen, newClient, send } = require('./support/servers');

const FRAMEWORKS = {
  Express: (handler, options) => express().use(rateLimit(options), handler),
  'node:http': withRateLimit,
};
const respond = (request, response) =>
  Object.assign(response, { statusCode: Number(request.headers['x-status']) }).end('no');

let cluster;
before(async () => (cluster = await startCluster(cases.policies.join('\n'), 1)));
after(() => cluster.stop());

for (const [framework, wrap] of Object.entries(FRAMEWORKS)) {
  /** Serves one user. `login` waits for the reports, which the response does not. */
  const serve = async (t, options, handler = respond) => {
    const client = newClient(t, cluster.urls);
    const reports = t.mock.method(client, 'report').mock;
    const key = { user: randomUUID() };
    const defaults = { client, policy: 'guesses', failureStatuses: [401, 403], attributes: () => key };
    const port = await listen(t, http.createServer(wrap(handler, { ...defaults, ...options })));
    const login = async (status, accept = '*/*') => {
      const response = await send(port, { headers: [['X-Status', status], ['Accept', accept], ['X-Case', key.user]] });
      await Promise.allSettled(reports.calls.map((call) => call.result));
      return response;
    };
    const state = async () => (await client.check(key, { policy: 'guesses', peek: true })).reason ?? 'allowed';
    return { client, login, state };
  };

  for (const { name, statuses, then } of cases.logins) {
    test(`${framework}: ${name}`, async (t) => {
      const { login, state } = await serve(t);
      for (const status of statuses) assert.equal((await login(status)).status, status);
      assert.equal(await state(), then);
    });
  }

  test(`${framework}: a failure is reported after its connection has closed`, async (t) => {
    const { login, state } = await serve(t, {}, async (request, response) => {
      request.socket.destroy();
      await once(response, 'close');
      respond(request, response);
    });
    for (const status of [401, 401]) await login(status);
    await until(async () => (await state()) === 'banned');
  });

  test(`${framework}: a rejected report is logged once, and leaves the response alone`, async (t) => {
    const { client, login } = await serve(t, { policy: 'user', attributes: () => ({ user: randomUUID() }) });
    for (const status of [401, 200]) assert.equal((await login(status)).status, status);
    assert.match(client.warnings.join('\n'), /^.*failureStatuses was rejected.*count = "failures" applies$/);
  });

  test(`${framework}: a browser gets the refusal page, unless the application has its own`, async (t) => {
    const { login } = await serve(t, { policy: 'page' });
    const { status, headers, body } = await login(200, 'text/html');
    assert.deepEqual([status, headers['cache-control']], [429, 'no-store']);
    assert.equal(headers['content-type'], 'text/html; charset=utf-8');
    assert.match(body, /&lt;b&gt;/);
    assert.equal(JSON.parse((await login(200)).body).message, '<b>Trop tôt…');
    const own = await serve(t, { policy: 'page', onRefusal: (request, response) => response.end('sorry') });
    assert.equal((await own.login(200, 'text/html')).body, 'sorry');
    const quoting = await serve(t, { policy: 'page', onRefusal: (request, response, { message }) => response.end(message) });
    assert.equal((await quoting.login(200)).body, '<b>Trop tôt…');
  });
}

test('invalid failureStatuses are rejected at once', () => {
  for (const failureStatuses of [401, ['401'], [4010]]) assert.throws(() => rateLimit({ failureStatuses }), /must list/);
  assert.throws(() => rateLimit({ failureStatuses: [401], limit: { name: 'a', limit: 1, window: '1h' } }), /needs a policy/);
});
