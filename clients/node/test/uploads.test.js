'use strict';
// The `uploads` of the shared cases: a timeout after a slow upload earns no refund.

const assert = require('node:assert/strict');
const { randomUUID } = require('node:crypto');
const { once } = require('node:events');
const http = require('node:http');
const http2 = require('node:http2');
const { after, before, test } = require('node:test');
const { setImmediate: nextTurn } = require('node:timers/promises');

const express = require('express');
const { rateLimit, requestCheck, withRateLimit } = require('tollgate-ratelimit');

const { uploads } = require('../../cases.json');
const { startCluster, until } = require('./support/cluster');
const { listen, newClient } = require('./support/servers');

const POLICIES = 'limit = [{ name = "quota", key = ["user"], limit = 100, window = "1d", refund_statuses = ["5xx", 408] }]';
const SLOW = { body: 'slow', wait_ms: 300, status: 504, is_refunded: false };

/** These return a request's writable body. */
function post(_, port) {
  return http.request({ host: '127.0.0.1', port, method: 'POST', agent: false }, (response) => response.resume());
}

function postHttp2(t, port, hasBody) {
  const session = http2.connect(`http://127.0.0.1:${port}`).on('error', () => {});
  t.after(() => session.destroy());
  return session.request({ ':method': 'POST' }, { endStream: !hasBody }).resume();
}

const FRAMEWORKS = {
  Express: { post, create: (handler, options) => http.createServer(express().use(rateLimit(options), handler)) },
  'node:http': { post, create: (handler, options) => http.createServer(withRateLimit(handler, options)) },
  'node:http2': {
    post: postHttp2,
    create(handler, options) {
      const check = requestCheck(options);
      return http2.createServer(async (request, response) => (await check(request, response)) && handler(request, response));
    },
  },
};

let cluster;
before(async () => (cluster = await startCluster(POLICIES, 1)));
after(() => cluster.stop());

/** Runs a case on a clock that only it moves. */
async function run(t, framework, one, { isReadByAttributes = false, reason = /slow upload/ } = {}) {
  let now = Math.ceil(performance.now());
  const spend = (ms = 0) => (now += ms);
  t.mock.method(performance, 'now', () => now);
  const client = newClient(t, cluster.urls);
  const key = { user: randomUUID() };
  const read = async (request) => {
    spend(one.before_ms);
    const end = new Promise((resolve) => request.on('end', resolve));
    await once(request, 'data');
    await nextTurn();
    spend(one.body === 'unfinished' ? 2 * one.wait_ms : one.wait_ms);
    if (one.body === 'slow') sender.end();
    if (one.body !== 'unfinished') await end;
  };
  const handler = async (request, response) => {
    if (one.body !== 'none' && !isReadByAttributes) await read(request);
    spend(one.after_ms);
    if (one.status === null) request.socket.setTimeout(1);
    else if (one.status) response.writeHead(one.status).end();
  };
  const attributes = async (request) => (isReadByAttributes && (await read(request)), key);
  const port = await listen(t, framework.create(handler, { client, attributes }));
  const sender = framework.post(t, port, one.body !== 'none').on('error', () => {});
  if (one.body !== 'none') sender.write('a');
  if (one.body === 'none' || one.body === 'quick') sender.end();

  const refund = t.mock.method(client, Object.getOwnPropertySymbols(client.constructor.prototype).find(isRefund));
  await until(() => refund.mock.callCount() > 0 || client.warnings.length > 0);
  await Promise.all(refund.mock.calls.map(({ result }) => result));
  assert.equal((await client.check(key, { peek: true })).limits[0].used, one.is_refunded ? 0 : 1);
  assert.match(client.warnings.join(), one.is_refunded ? /^$/ : reason);
}

function isRefund(symbol) {
  return symbol.description === 'refundLimits';
}

for (const [name, framework] of Object.entries(FRAMEWORKS)) {
  // The timeout of an HTTP/2 socket is its session's, and ends no request.
  for (const one of uploads.filter(({ status }) => status !== null || name !== 'node:http2')) {
    test(`${name}: ${JSON.stringify(one)}`, (t) => run(t, framework, one));
  }

  test(`${name}: a body that attributes reads counts`, (t) => run(t, framework, SLOW, { isReadByAttributes: true }));
}

test("the server's requestTimeout earns no refund", (t) => {
  const create = (handler, options) => {
    const hurried = (request, response) => {
      Object.assign(request.socket.server, { headersTimeout: 1, requestTimeout: 1 });
      return handler(request, response);
    };
    return http.createServer({ connectionsCheckingInterval: 10 }, withRateLimit(hurried, options));
  };
  return run(t, { post, create }, { body: 'unfinished', wait_ms: 0, is_refunded: false }, { reason: /no refund/ });
});
