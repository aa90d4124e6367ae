'use strict';
// Middleware sees every end of a request that holds a permit.

const assert = require('node:assert/strict');
const { once } = require('node:events');
const fs = require('node:fs');
const http = require('node:http');
const net = require('node:net');
const { PassThrough, pipeline } = require('node:stream');
const { after, before, test } = require('node:test');

const cases = require('../../cases.json');
const { startCluster, until } = require('./support/cluster');
const { servePermits } = require('./support/permits');
const { temporaryFile } = require('./support/servers');

const MAX_ABANDONED_MS = 20_000;
const UPGRADE = 'Connection: Upgrade\r\nUpgrade: websocket\r\n';
const SWITCHED = `HTTP/1.1 101 Switching Protocols\r\n${UPGRADE}\r\n`;

let cluster;
before(async () => (cluster = await startCluster(cases.policies.join('\n'), 1)));
after(() => cluster.stop());

/**
 * Serves handlers that wait in `held`. The timers for abandoned requests wait in `timers`, so they hide no missed end.
 * @type {(t: object, policy?: string) => Promise<object>}
 */
async function serve(t, policy = 'leased') {
  const held = [];
  const timers = [];
  const { setTimeout } = net.Socket.prototype;
  t.mock.method(net.Socket.prototype, 'setTimeout', function (ms, callback) {
    return ms === MAX_ABANDONED_MS ? timers.push(callback) : setTimeout.call(this, ms, callback);
  });
  const service = await servePermits(t, cluster.urls[0], policy, (_, response) => held.push(response));
  return {
    ...service,
    held,
    timers,
    async openTwo(text = service.head('GET /slow')) {
      const sockets = [service.open(text), service.open(text)];
      await until(() => held.length === 2);
      return sockets;
    },
    async disconnect(sockets) {
      for (const socket of sockets) socket.destroy();
      await until(() => held.every(({ req }) => req.socket.closed));
    },
    isFull: async () => assert.deepEqual([await service.get(), await service.running()], [429, 2]),
    async becomesFree() {
      await until(async () => (await service.running()) === 0);
      assert.equal(await service.get(), 200);
    },
  };
}

/** @type {Record<string, (t: object, service: object) => Promise<void>>} */
const SHARED = {
  async download(t, service) {
    const file = temporaryFile(t, '');
    fs.truncateSync(file, 1 << 30);
    const sockets = await service.openTwo();
    for (const response of service.held) response.download(file);
    await Promise.all(sockets.map((socket) => once(socket, 'readable')));
    await service.isFull();
    await service.disconnect(sockets);
  },
  async upload(t, service) {
    const sockets = await service.openTwo(`${service.head('POST /slow', 'Content-Length: 8\r\n')}half`);
    const failures = service.held.map(({ req }) => assert.rejects(req.toArray()));
    await service.disconnect(sockets);
    await Promise.all(failures);
    await service.isFull();
    for (const response of service.held) response.sendStatus(400);
  },
  async poll(t, service) {
    await service.disconnect(await service.openTwo());
    await service.isFull();
    for (const response of service.held) response.json([]);
  },
};

for (const policy of cases.ends.policies) {
  for (const name of cases.ends.cases) {
    test(`a cancelled ${name} holds its permit as long as its work: ${policy}`, async (t) => {
      const service = await serve(t, policy);
      await SHARED[name](t, service);
      await service.becomesFree();
    });
  }
}

/** @type {Record<string, (response: import('express').Response, service: object) => unknown>} */
const LATE_RESPONSES = {
  sendFile: (response) => response.sendFile(__filename),
  download: (response) => response.download(__filename),
  pipeline(response) {
    try {
      pipeline(fs.createReadStream(__filename), response, () => {});
    } catch (error) {
      // Node.js 26 throws for a closed response, and Express's error handler then ends it.
      assert.equal(error.code, 'ERR_STREAM_UNABLE_TO_PIPE');
      response.req.next(error);
    }
  },
  write: (response) => response.write('data: 1\n\n'),
  destroy: (response) => response.destroy(),
  'nothing for 20 s': (_, { timers }) => timers.pop()(),
};

for (const [name, respond] of Object.entries(LATE_RESPONSES)) {
  test(`after a disconnection, a permit ends with ${name}`, async (t) => {
    const service = await serve(t);
    await service.disconnect(await service.openTwo());
    await service.isFull();
    for (const response of service.held) respond(response, service);
    await service.becomesFree();
  });
}

test('a disconnection ends the permit of a pipeline that has sent nothing yet', async (t) => {
  const service = await serve(t);
  const sockets = await service.openTwo();
  for (const response of service.held) pipeline(new PassThrough(), response, () => {});
  await service.disconnect(sockets);
  await service.becomesFree();
});

test('a disconnection ends the permits of pipelined streams', async (t) => {
  const service = await serve(t);
  const socket = service.open(service.head('GET /slow').repeat(2));
  await until(() => service.held.length === 2);
  for (const response of service.held) response.write('data: 1\n\n');
  await service.disconnect([socket]);
  await service.becomesFree();
});

/** @type {Record<string, (response: import('express').Response) => unknown>} */
const UPGRADES = {
  'in a handler': ({ req }) => req.socket.write(SWITCHED),
  'with a response of 101': (response) => response.writeHead(101, { connection: 'Upgrade', upgrade: 'websocket' }).end(),
  'that a listener routes': ({ req }) => req.socket.on('end', () => req.socket.end()).resume().write(SWITCHED),
};

for (const [name, upgrade] of Object.entries(UPGRADES)) {
  test(`an upgrade ${name} holds its permit until the connection closes`, async (t) => {
    const service = await serve(t);
    const route = (request) => service.app(request, new http.ServerResponse(request));
    if (name.includes('listener')) service.server.on('upgrade', route);
    const sockets = await service.openTwo(service.head('GET /slow', UPGRADE));
    service.held.forEach(upgrade);
    await Promise.all(sockets.map((socket) => once(socket, 'data')));
    await service.isFull();
    await service.disconnect(sockets);
    await service.becomesFree();
  });
}

test('asking for an upgrade does not end the permit of abandoned work', async (t) => {
  const service = await serve(t);
  await service.disconnect(await service.openTwo(service.head('GET /slow', UPGRADE)));
  await service.isFull();
  for (const response of service.held) response.end();
  await service.becomesFree();
});
