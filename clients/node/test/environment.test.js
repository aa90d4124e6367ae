'use strict';
// A client finds its nodes and its token in the environment.

const assert = require('node:assert/strict');
const { once } = require('node:events');
const http = require('node:http');
const { test } = require('node:test');

const { Client } = require('tollgate-ratelimit');

test('the variables are the defaults', async (t) => {
  const tokens = [];
  const server = http.createServer((request, response) => {
    if (request.method === 'POST') tokens.push(request.headers.authorization);
    response.end('{"allowed":true,"limits":[]}');
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close().closeAllConnections());
  process.env.TOLLGATE_URL = `unix:///nonexistent, http://127.0.0.1:${server.address().port}`;
  for (const [variable, token] of [['from-variable\n'], ['from-variable', 'explicit'], ['']]) {
    process.env.TOLLGATE_TOKEN = variable;
    const client = new Client(undefined, { token, timeoutMs: 60_000, logger: { warn() {} } });
    await client.check();
    await client.close();
  }
  assert.deepEqual(tokens, ['Bearer from-variable', 'Bearer explicit', undefined]);
});
