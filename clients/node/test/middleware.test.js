'use strict';
// Express and node:http middleware, against real nodes.

const assert = require('node:assert/strict');
const { spawn } = require('node:child_process');
const { randomUUID } = require('node:crypto');
const { once } = require('node:events');
const http = require('node:http');
const http2 = require('node:http2');
const net = require('node:net');
const path = require('node:path');
const { after, before, test } = require('node:test');

const express = require('express');
const { rateLimit, withRateLimit } = require('tollgate-ratelimit');

const cases = require('../../cases.json');
const { firstLine, startCluster } = require('./support/cluster');
const { deadUrl, jsonResponse, listen, newClient, send, startMock } = require('./support/servers');

const POLICIES = `${cases.policies.join('\n')}
[[limit]]
policy = "thousand"
name = "per-ip"
key = ["ip"]
limit = 1000
window = "1h"
`;

const hello = (request, response) => response.end(`hello ${request.tollgate.remaining}`);
const FRAMEWORKS = {
  Express: (options) => http.createServer(express().use(rateLimit(options), hello)),
  'node:http': (options) => http.createServer(withRateLimit(hello, options)),
};

let cluster;
before(async () => (cluster = await startCluster(POLICIES)));
after(() => cluster.stop());

/** Returns a function that sends requests with one X-Case header, and so with counters of their own. */
function newCase(to) {
  const id = randomUUID();
  return (request = {}) => {
    const expanded = JSON.parse(JSON.stringify(request).replaceAll('{long}', 'a'.repeat(5000)));
    return send(to, { ...expanded, headers: [['X-Case', id], ...(expanded.headers ?? [])] });
  };
}

for (const [framework, createServer] of Object.entries(FRAMEWORKS)) {
  const serve = async (t, options) =>
    newCase(await listen(t, createServer({ client: newClient(t, cluster.urls), ...options })));

  for (const each of cases.requests) {
    test(`${framework}: ${each.name}`, async (t) => {
      const attributes = (request) => ({ user: request.headers['x-user'] });
      const request = await serve(t, { policy: each.policy, trustedProxies: each.trusted_proxies, attributes });
      assert.equal((await request(each.first)).status, 200);
      const second = await request(each.second);
      assert.equal(second.status, each.status);
      if (each.status === 200 || each.second.method === 'HEAD') return;
      const body = JSON.parse(second.body);
      assert.deepEqual(Object.keys(body), ['allowed', 'error', 'message']);
      assert.equal(body.error, each.error ?? 'rate_limit_exceeded');
    });
  }

  test(`${framework}: an unknown policy is logged as an error, and fails no request`, async (t) => {
    const client = newClient(t, cluster.urls);
    assert.equal((await (await serve(t, { client, policy: 'nope' }))()).status, 200);
    assert.match(client.errors.join(), /404.*nope/);
  });

  test(`${framework}: an outage fails open, or closed if asked`, async (t) => {
    const url = await deadUrl(t);
    const open = await (await serve(t, { client: newClient(t, url) }))();
    assert.deepEqual([open.status, open.headers.ratelimit], [200, undefined]);
    const closed = await (await serve(t, { client: newClient(t, url, { failClosed: true }) }))();
    assert.deepEqual([closed.status, closed.headers['retry-after']], [503, '1']);
    assert.equal(JSON.parse(closed.body).error, 'temporarily_undecided');
  });

  test(`${framework}: hostile attributes and headers do not escape the limit`, async (t) => {
    const surrogate = await serve(t, { policy: 'user', attributes: async () => ({ user: 'a\ud800\0' }) });
    assert.deepEqual([(await surrogate()).body, (await surrogate()).status], ['hello 0', 429]);
    const client = newClient(t, cluster.urls);
    const huge = await serve(t, { client, policy: 'user', attributes: () => ({ user: 'a'.repeat(1 << 23) }) });
    const { status, body } = await huge();
    assert.deepEqual([status, JSON.parse(body).error], [431, 'invalid_request']);
    assert.deepEqual(client.warnings, ['tollgate: refused 1 call as invalid: the request is larger than 1 MiB']);

    const proxied = await serve(t, { policy: 'ip', trustedProxies: ['127.0.0.1'] });
    const [forged, real] = ['198.51.100.1', '203.0.113.7'].map((address) => ['X-Forwarded-For', address]);
    assert.equal((await proxied({ headers: [real] })).status, 200);
    assert.equal((await proxied({ headers: [forged, ...Array(1500).fill(['a', 'b']), real] })).status, 431);
  });
}

test('three Express processes on three nodes admit exactly 1,000 of 5,000 requests', async (t) => {
  const start = (url) => {
    const child = spawn(process.execPath, [require.resolve('./support/app'), url]);
    t.after(() => child.kill());
    return firstLine(child);
  };
  const ports = await Promise.all(cluster.urls.map(start));
  const agent = new http.Agent({ keepAlive: true });
  t.after(() => agent.destroy());
  const responses = [];
  const worker = async (_, index) => {
    for (let sent = 0; sent < 200; sent++) {
      const [response] = await once(http.get({ host: '127.0.0.1', port: ports[index % 3], agent }), 'response');
      await once(response.resume(), 'end');
      responses.push(response);
    }
  };
  await Promise.all(Array.from({ length: 25 }, worker));

  const [admitted, refused] = [200, 429].map((status) => responses.filter((each) => each.statusCode === status));
  assert.deepEqual([admitted.length, refused.length], [1000, 4000]);
  const remaining = admitted.map(({ headers }) => Number(headers['x-ratelimit-remaining']));
  assert.deepEqual(remaining.sort((a, b) => a - b), [...Array(1000).keys()]);
  for (const { statusCode, headers } of responses) {
    assert.equal(headers['x-ratelimit-limit'], '1000');
    assert.equal(headers['ratelimit-policy'], '"per-ip";q=1000;w=3600');
    assert.ok(headers.ratelimit.startsWith(`"per-ip";r=${headers['x-ratelimit-remaining']};`));
    assert.equal(headers['retry-after'] > 0, statusCode === 429);
  }
});

test('mounted middleware sees the whole path', async (t) => {
  const app = express().use('/login', rateLimit({ client: newClient(t, cluster.urls), policy: 'login' }), hello);
  const request = newCase(await listen(t, http.createServer(app)));
  const login = async () => (await request({ method: 'POST', target: '/login' })).status;
  assert.deepEqual([await login(), await login()], [200, 429]);
});

test('a peer on a unix socket counts as 127.0.0.1', async (t) => {
  const mock = await startMock(t, (socket) => socket.write(jsonResponse(200, { allowed: true, limits: [] })));
  const socketPath = path.join(cluster.folder, 'app.sock');
  await listen(t, FRAMEWORKS.Express({ client: newClient(t, mock.url) }), socketPath);
  assert.equal((await send(socketPath)).status, 200);
  assert.equal(mock.requests[0].body.peer, '127.0.0.1');
});

test('the handler does not run for a peer that disconnected before its address was read', async (t) => {
  const handler = t.mock.fn();
  const limited = withRateLimit(handler, { client: newClient(t, cluster.urls), policy: 'ip' });
  const server = http.createServer();
  const socket = net.connect(await listen(t, server), '127.0.0.1');
  socket.write('GET / HTTP/1.1\r\nHost: a\r\n\r\n');
  const [request, response] = await once(server, 'request');
  socket.resetAndDestroy();
  await new Promise((resolve) => request.socket.on('close', resolve));
  await limited(request, response);
  assert.equal(handler.mock.callCount(), 0);
});

test('the authority of an HTTP/2 request is its host', async (t) => {
  const server = http2.createServer(withRateLimit(hello, { client: newClient(t, cluster.urls), policy: 'host' }));
  const session = http2.connect(`http://127.0.0.1:${await listen(t, server)}`).on('error', () => {});
  const status = async () => (await once(session.request({ 'x-case': 'http2' }).resume(), 'response'))[0][':status'];
  assert.deepEqual([await status(), await status()], [200, 429]);
  session.destroy();
});

test("a leaky bucket's delay is waited out before the handler", async (t) => {
  const order = [];
  const mock = await startMock(t, (socket) => {
    setTimeout(() => order.push('40 ms'), 40);
    socket.write(jsonResponse(200, { allowed: true, limits: [], delay_ms: 50 }));
  });
  const handler = (request, response) => response.end(String(order.push('handler')));
  await send(await listen(t, http.createServer(withRateLimit(handler, { client: newClient(t, mock.url) }))));
  assert.deepEqual(order, ['40 ms', 'handler']);
});

test('invalid options fail when the middleware is created', () => {
  assert.throws(() => rateLimit({ trustProxy: true }), /unknown option "trustProxy"/);
  assert.throws(() => rateLimit({ client: 'localhost' }), /invalid Tollgate URL/);
  assert.throws(() => rateLimit({ trustedProxies: '10.0.0.1' }), /must be an array/);
  assert.throws(() => rateLimit({ trustedProxies: ['::/0'] }), /each visitor/);
  for (const network of ['loopback', '10.0.0.0/33', '10.0.0.0/', '::/129']) {
    assert.throws(() => rateLimit({ trustedProxies: [network] }), /invalid trusted proxy/);
  }
});

test('an inline limit without a valid window is rejected at once', () => {
  rateLimit({ limit: { name: 'a', algorithm: 'concurrency', limit: 1 } });
  for (const period of [{}, { window: '1 day' }, { window: 60000 }, { windw: '1m' }]) {
    assert.throws(() => rateLimit({ limit: { name: 'a', limit: 1, ...period } }), /limit needs a window/);
  }
});

test('a client that follows a redirect at once never overtakes its refund', async (t) => {
  const handler = (request, response) => {
    if (request.url === '/login/') Object.assign(response, { statusCode: 307 }).setHeader('location', '/login');
    response.end();
    assert.ok(response.headersSent);
  };
  const client = newClient(t, cluster.urls);
  const port = await listen(t, http.createServer(withRateLimit(handler, { client, policy: 'login' })));
  for (let round = 0; round < 50; round++) {
    const headers = { 'x-case': randomUUID() };
    const response = await fetch(`http://127.0.0.1:${port}/login/`, { method: 'POST', headers });
    assert.deepEqual([response.redirected, response.status], [true, 200]);
  }
});

for (const { target, status, location, then } of cases.redirects) {
  test(`a ${status} from ${target} to ${location} is ${then === 200 ? 'refunded' : 'charged'}`, async (t) => {
    const redirect = (_, response) => response.writeHead(status, { location }).end();
    const client = newClient(t, cluster.urls);
    const port = await listen(t, http.createServer(withRateLimit(redirect, { client, policy: 'login' })));
    const id = randomUUID();
    assert.equal((await send(port, { method: 'POST', target, headers: [['X-Case', id]] })).status, status);
    const login = { 'header.x-case': id, method: 'POST', path: '/login' };
    assert.equal((await client.check(login, { policy: 'login', peek: true })).allowed, then === 200);
  });
}
