'use strict';
// Compares the application's CPU time per check with that of one script call through node-redis, and with the
// transports that Node.js has built in.
//
//   TOLLGATE_BINARY=target/release/tollgate NODE_PATH=/usr/share/nodejs node clients/node/bench/cpu.js [ROUNDS]
//
// Use a release build and an idle machine. While this process waits for a slow node, others evict its CPU caches.

const assert = require('node:assert/strict');
const { spawn } = require('node:child_process');
const { once } = require('node:events');
const http = require('node:http');
const http2 = require('node:http2');
const net = require('node:net');

const redis = require('redis');
const { Client } = require('tollgate-ratelimit');

const { PATIENT, startCluster, until } = require('../test/support/cluster');

const ROUNDS = Number(process.argv[2] ?? 11);
const CALLS_PER_ROUND = 2000;
const WARM_UP_ROUNDS = 4;
const POLICIES = 'limit = [{ name = "per-user", key = ["user"], limit = 1000000000, window = "1m" }]';
// A fixed window, which has the smallest arguments and reply of the usual scripts.
const SCRIPT = `local used = redis.call('INCR', KEYS[1])
if used == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {used, redis.call('PTTL', KEYS[1])}`;

/** Functions from a user to whether the check was admitted. The first is the baseline. */
async function candidates(url, redisClient) {
  const sha = await redisClient.scriptLoad(SCRIPT);
  const client = new Client(url, { ...PATIENT, failClosed: true });
  const agent = new http.Agent({ keepAlive: true });
  const headers = { 'content-type': 'application/json' };
  const body = (user) => JSON.stringify({ attributes: { user } });
  const read = (stream, resolve) => {
    let text = '';
    stream.on('data', (chunk) => (text += chunk)).on('end', () => resolve(JSON.parse(text).allowed));
  };
  // The node closes a connection that is idle while the other candidates run.
  let session;
  const http2Session = () => (session && !session.closed && !session.destroyed ? session : (session = http2.connect(url)));
  const post = { ...headers, ':method': 'POST', ':path': '/v1/check' };
  const options = { method: 'POST', host: '127.0.0.1', port: new URL(url).port, path: '/v1/check', headers, agent };
  return {
    'node-redis': async (user) => (await redisClient.evalSha(sha, { keys: [user], arguments: ['60000'] }))[0] > 0,
    'tollgate-ratelimit': async (user) => (await client.check({ user })).allowed,
    'node:http': (user) => new Promise((resolve) => http.request(options, (it) => read(it, resolve)).end(body(user))),
    'node:http2': (user) => new Promise((resolve) => read(http2Session().request(post).end(body(user)), resolve)),
    fetch: async (user) =>
      (await (await fetch(`${url}/v1/check`, { method: 'POST', headers, body: body(user) })).json()).allowed,
  };
}

/** User and system time of this process per call, in microseconds. */
async function measure(call, concurrency) {
  let sent = 0;
  const worker = async () => {
    while (sent < CALLS_PER_ROUND) assert.ok(await call(`user-${sent++}`));
  };
  const before = process.cpuUsage();
  await Promise.all(Array.from({ length: concurrency }, worker));
  const { user, system } = process.cpuUsage(before);
  return (user + system) / CALLS_PER_ROUND;
}

/** Prints medians of interleaved rounds, and each candidate's ratio to the first. */
async function compare(calls, concurrency) {
  const samples = new Map(Object.keys(calls).map((name) => [name, []]));
  for (let round = -WARM_UP_ROUNDS; round < ROUNDS; round++) {
    for (const [name, times] of samples) {
      const time = await measure(calls[name], concurrency);
      if (round >= 0) times.push(time);
    }
  }
  const median = (values) => [...values].sort((a, b) => a - b)[values.length >> 1];
  const [baseline] = samples.values();
  console.log(`${concurrency} at a time`);
  for (const [name, times] of samples) {
    const ratios = times.map((time, round) => time / baseline[round]);
    const [ratio, low, high] = [median(ratios), Math.min(...ratios), Math.max(...ratios)].map((it) => it.toFixed(2));
    console.log(`  ${name.padEnd(20)}${median(times).toFixed(0).padStart(5)} µs  ${ratio} (${low} to ${high})`);
  }
}

async function main() {
  const placeholder = net.createServer().listen(0, '127.0.0.1');
  await once(placeholder, 'listening');
  const { port } = placeholder.address();
  await once(placeholder.close(), 'close');
  const server = spawn('redis-server', ['--port', port, '--bind', '127.0.0.1', '--save', '']);
  process.on('exit', () => server.kill());
  let log = '';
  server.stdout.on('data', (chunk) => (log += chunk));
  await until(() => log.includes('Ready to accept'));
  const redisClient = redis.createClient({ socket: { host: '127.0.0.1', port } });
  await redisClient.connect();

  const cluster = await startCluster(POLICIES, 1);
  try {
    const calls = await candidates(cluster.urls[0], redisClient);
    // The built-in transports run separately, so that their garbage is not collected during the main comparison.
    const [baseline, client, ...builtIn] = Object.entries(calls);
    await compare(Object.fromEntries([baseline, client]), 1);
    await compare(Object.fromEntries([baseline, client]), 32);
    await compare(Object.fromEntries([baseline, ...builtIn]), 1);
  } finally {
    await cluster.stop();
  }
}

main().then(() => process.exit(0));
