'use strict';
// The Express service of bench/cpu/services.py: express.js LIMITER_URL PACKAGE PORT

const express = require('express');

const [url, packageFolder, port] = process.argv.slice(2);
const LIMIT = 10_000_000;
// A fixed window, which has the smallest arguments and reply of the usual scripts.
const SCRIPT = `local used = redis.call('INCR', KEYS[1])
if used == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {used, redis.call('PTTL', KEYS[1])}`;

async function redisLimiter() {
  const client = require('redis').createClient({ url });
  await client.connect();
  const sha = await client.scriptLoad(SCRIPT);
  return async (request, response, next) => {
    const [used, ttl] = await client.evalSha(sha, { keys: [request.ip], arguments: ['60000'] });
    response.setHeader('x-ratelimit-limit', LIMIT);
    response.setHeader('x-ratelimit-remaining', Math.max(LIMIT - used, 0));
    response.setHeader('x-ratelimit-reset', Math.ceil((Date.now() + ttl) / 1000));
    if (used > LIMIT) response.sendStatus(429);
    else next();
  };
}

function tollgateLimiter() {
  const { Client, rateLimit } = require(packageFolder);
  return rateLimit({ client: new Client(url, { timeoutMs: 5000, failClosed: true }), trustedProxies: ['127.0.0.1'] });
}

async function main() {
  const app = express().set('trust proxy', 'loopback');
  app.use(url.startsWith('redis:') ? await redisLimiter() : tollgateLimiter());
  app.get('/products/:id', (request, response) => response.json({ id: request.params.id, name: 'Kettle', price: 39 }));
  app.listen(Number(port), '127.0.0.1');
}

main();
