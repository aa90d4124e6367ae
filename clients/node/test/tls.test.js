'use strict';
// `https://` through a real nginx in front of a real node.

const assert = require('node:assert/strict');
const { execFileSync, spawn } = require('node:child_process');
const { randomUUID } = require('node:crypto');
const { once } = require('node:events');
const fs = require('node:fs');
const http = require('node:http');
const net = require('node:net');
const path = require('node:path');
const tls = require('node:tls');
const { after, before, test } = require('node:test');

const express = require('express');
const { Client, rateLimit } = require('tollgate-ratelimit');

const { startCluster, until } = require('./support/cluster');
const { deadUrl, listen, newClient, send } = require('./support/servers');

const POLICIES = '[[limit]]\nname = "twice"\nkey = ["user"]\nlimit = 2\nwindow = "1h"\n';

let cluster, nginx, open, mutual;
const file = (name) => path.join(cluster.folder, name);
const identity = (name) => ({ certFile: file(`${name}.pem`), keyFile: file(`${name}.key`) });
const serverOptions = (name) => ({ cert: fs.readFileSync(file(`${name}.pem`)), key: fs.readFileSync(file(`${name}.key`)) });

before(async () => {
  cluster = await startCluster(POLICIES, 1);
  for (const name of ['ca', 'stranger']) issue(name, '');
  issue('server', '-CA ca.pem -CAkey ca.key -addext subjectAltName=DNS:localhost');
  issue('app', '-CA ca.pem -CAkey ca.key');
  [open, mutual] = await freePorts(2);
  const temporary = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map((name) => `${name}_temp_path ${name};`);
  const proxy = `location / { proxy_pass ${cluster.urls[0]}; }`;
  fs.writeFileSync(
    file('nginx.conf'),
    `daemon off; master_process off; pid nginx.pid; events {}
    http {
      access_log off; ${temporary.join(' ')}
      ssl_certificate server.pem; ssl_certificate_key server.key; ssl_client_certificate ca.pem;
      keepalive_requests 3;
      server { listen 127.0.0.1:${open} ssl; ${proxy} }
      server { listen 127.0.0.1:${mutual} ssl default_server; ssl_reject_handshake on; }
      server { listen 127.0.0.1:${mutual} ssl; server_name localhost; ssl_verify_client on; ${proxy} }
    }`,
  );
  nginx = spawn('/usr/sbin/nginx', ['-p', cluster.folder, '-c', 'nginx.conf', '-e', 'nginx.log'], { stdio: 'inherit' });
  await until(() => send(mutual).then(() => true, () => false));
});

after(async () => {
  if (nginx?.kill()) await once(nginx, 'exit');
  await cluster.stop();
});

function issue(name, flags) {
  const key = `-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ${name}.key`;
  const command = `req -x509 -days 2 -subj /CN=${name} ${key} -out ${name}.pem ${flags}`;
  execFileSync('openssl', command.trim().split(' '), { cwd: cluster.folder, stdio: 'pipe' });
}

async function freePorts(count) {
  const servers = Array.from({ length: count }, () => net.createServer().listen(0, '127.0.0.1'));
  await Promise.all(servers.map((server) => once(server, 'listening')));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), 'close')));
  return ports;
}

test('an Express service is limited through nginx, with and without a client certificate', async (t) => {
  for (const [port, options] of [[open, {}], [mutual, identity('app')]]) {
    const client = newClient(t, `https://localhost:${port}`, { caFile: file('ca.pem'), ...options });
    const user = randomUUID();
    const app = express().use(rateLimit({ client, attributes: () => ({ user }) }), (request, response) => response.end());
    const to = await listen(t, http.createServer(app));
    for (const status of [200, 200, 429, 429, 429]) assert.equal((await send(to)).status, status);
    assert.deepEqual(client.warnings, []);
  }
});

test('concurrent calls get their own responses', async (t) => {
  const client = newClient(t, `https://localhost:${open}`, { caFile: file('ca.pem') });
  const limits = Array.from({ length: 20 }, (_, index) => index + 1);
  const check = (limit) => client.check({ limit }, { limit: { name: 'own', limit, window: '1h' } });
  assert.deepEqual((await Promise.all(limits.map(check))).map(({ limit }) => limit), limits);
});

test('a wrong certificate is an error on every call, and never fails open', async (t) => {
  const caFile = file('ca.pem');
  const strict = tls.createServer({ ...serverOptions('server'), requestCert: true, rejectUnauthorized: true });
  const rows = [
    [`https://localhost:${open}`, {}, /TLS failed: .*certificate/],
    [`https://localhost:${open}`, { caFile: file('stranger.pem') }, /TLS failed: .*certificate/],
    [`https://127.0.0.1:${open}`, { caFile }, /TLS failed: .*127\.0\.0\.1/],
    [`https://localhost:${mutual}`, { caFile }, /400 No required SSL certificate/],
    [`https://localhost:${mutual}`, { caFile, ...identity('stranger') }, /400 The SSL certificate error/],
    [`https://localhost:${await listen(t, strict)}`, { caFile }, /TLS failed: .*certificate required/],
    [cluster.urls[0].replace('http', 'https'), { caFile }, /TLS failed: wrong version number/],
    [`http://localhost:${open}`, {}, /400 The plain HTTP request was sent to HTTPS port/],
  ];
  for (const [url, options, message] of rows) {
    const client = newClient(t, url, options);
    for (let call = 0; call < 2; call++) await assert.rejects(client.check({ user: 1 }), { name: 'RequestError', message });
  }
});

test('an outage fails open, but a server that returns with a wrong certificate is an error', async (t) => {
  const options = { caFile: file('ca.pem') };
  assert.ok((await newClient(t, (await deadUrl(t)).replace('http', 'https'), options).check()).unavailable);
  const wrong = tls.createServer(serverOptions('stranger'));
  let isBack = false;
  const server = net.createServer((socket) => (isBack ? wrong.emit('connection', socket) : socket.destroy()));
  const client = newClient(t, `https://localhost:${await listen(t, server)}`, options);
  assert.ok((await client.check()).unavailable);
  isBack = true;
  await until(() => client.check().then(() => false, ({ message }) => /TLS failed/.test(message)));
});

test('one file may hold the certificate and its key, as an editor on Windows saves them', async (t) => {
  const saved = (name) => `\ufeff${fs.readFileSync(file(name), 'utf8').replaceAll('\n', '\r\n')}`;
  fs.writeFileSync(file('both.pem'), saved('app.key') + saved('app.pem'));
  fs.writeFileSync(file('bundle.pem'), saved('stranger.pem') + saved('ca.pem'));
  const client = newClient(t, `https://localhost:${mutual}`, { caFile: file('bundle.pem'), certFile: file('both.pem') });
  assert.equal((await client.check({ user: randomUUID() })).remaining, 1);
});

test('wrong files are errors when the client is created', () => {
  const rows = [
    [{ caFile: file('missing.pem') }, /cannot read caFile .*missing\.pem.*ENOENT/],
    [{ caFile: file('ca.key') }, /caFile .* holds no PEM certificate/],
    [{ keyFile: file('app.key') }, /keyFile needs certFile/],
    [{ certFile: file('app.pem') }, /app\.pem" does not hold the unencrypted PEM key/],
    [{ certFile: file('app.pem'), keyFile: file('ca.key') }, /ca\.key" does not hold .*mismatch/],
    [{ certFile: file('app.pem'), keyFile: fs.readFileSync(file('app.key'), 'utf8') }, /not its content$/],
  ];
  for (const [options, message] of rows) assert.throws(() => new Client('https://localhost', options), message);
  assert.throws(() => new Client('http://localhost', { caFile: file('ca.pem') }), /caFile needs an https/);
});
