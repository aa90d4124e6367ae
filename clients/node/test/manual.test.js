'use strict';
// Runs the examples of the README as written, but on free ports.

const assert = require('node:assert/strict');
const { execFile, spawn } = require('node:child_process');
const fs = require('node:fs');
const http = require('node:http');
const path = require('node:path');
const { pathToFileURL } = require('node:url');
const { after, before, test } = require('node:test');
const { promisify } = require('node:util');

const express = require('express');
const { rateLimit } = require('tollgate-ratelimit');

const { firstLine, startCluster } = require('./support/cluster');
const { listen, newClient, send } = require('./support/servers');

const manual = fs.readFileSync(path.join(__dirname, '../README.md'), 'utf8');
const blocks = (language) => [...manual.matchAll(new RegExp(`\`\`\`${language}\n(.*?)\`\`\``, 'gs'))].map((it) => it[1]);
const [expressExample, httpExample, hookExample, callsExample] = blocks('js');

let cluster;
before(async () => (cluster = await startCluster()));
after(() => cluster.stop());

/** The arguments of `node` that run an example. `import` ignores NODE_PATH, so Express gets its full path. */
function command(example) {
  const script = example
    .replaceAll('http://127.0.0.1:7600', cluster.urls[0])
    .replaceAll('http://127.0.0.1:7610', cluster.urls[1])
    .replace("from 'express'", `from '${pathToFileURL(require.resolve('express'))}'`)
    .replace("listen(8000, '127.0.0.1')", "listen(0, '127.0.0.1', function () { console.log('%d', this.address().port); })");
  assert.ok(script.includes(cluster.urls[0]), 'the example must name its node');
  return ['--input-type=module', '--eval', script];
}

test('the three servers share one limit', async (t) => {
  const start = async (example) => {
    const child = spawn(process.execPath, command(example), { cwd: __dirname });
    t.after(() => child.kill());
    return Number(await firstLine(child));
  };
  const ports = await Promise.all([expressExample, httpExample, hookExample].map(start));
  for (let left = 19; left >= 0; left--) assert.equal((await send(ports[left % 3])).body, `${left} requests left\n`);
  for (const port of ports) assert.equal((await send(port)).status, 429);
});

test('the calls print what their comments say', async () => {
  const { stdout } = await promisify(execFile)(process.execPath, command(callsExample), { cwd: __dirname });
  const expected = [...callsExample.matchAll(/console\.log.*; \/\/ (.*\n)/g)].map((match) => match[1]);
  assert.equal(stdout, expected.join(''));
});

test("a limit on a path covers Express's spellings without settings", async (t) => {
  const limit = 'limit = [{ name = "login", match = { path = "/login" }, limit = 1, window = "1h" }]';
  const single = await startCluster(limit, 1);
  t.after(() => single.stop());
  const app = express().use(rateLimit({ client: newClient(t, single.urls) }));
  const port = await listen(t, http.createServer(app.get('/login', (request, response) => response.end())));
  assert.equal((await send(port, { target: '/Login/' })).status, 200);
  for (const target of ['/login', '/LOGIN', '/login/', '/login#a', '/login\\#a', 'http://a/login', 'http://a/login\\']) {
    assert.equal((await send(port, { target })).status, 429, target);
  }
});
