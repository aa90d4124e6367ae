// The Express application of the flood test and the contract test.
const { writeSync } = require('node:fs');
const express = require('express');
const { Client, RateLimited, rateLimit } = require(`${process.env.TOLLGATE_CLIENTS}/node`);

const workMs = Number(process.env.WORK_MS);
const app = express();
app.use((request, response, next) => {
  const end = performance.now() + workMs;
  while (performance.now() < end);
  next();
});
const mode = process.env.MODE;
const policy = process.env.POLICY;
const patience = policy && { timeoutMs: Number(process.env.DEADLINE_MS) };
const contract = policy && {
  policy,
  trustedProxies: process.env.TRUSTED_PROXIES.split(','),
  failureStatuses: process.env.FAILURE_STATUSES?.split(',').map(Number),
  attributes: (request) => ({ user: request.get('x-attribute-user') }),
};
const client = new Client(process.env.NODE.split(','), { failClosed: mode === 'reserve', ...patience });
const options = { policy: 'default', maxWaitMs: mode === 'wait' ? 30_000 : undefined };
const reserve = (request, response, next) =>
  client.reserve({ ip: request.ip }, options, () => next()).catch((error) => {
    if (!(error instanceof RateLimited)) throw error;
    response.sendStatus(error.decision.reason === 'limit_exceeded' ? 429 : 503);
  });
app.use(mode ? reserve : rateLimit({ client, policy: 'default', ...contract }));
app.use((request, response, next) => {
  const delayMs = request.get('x-delay-ms');
  if (delayMs) setTimeout(next, Number(delayMs));
  else next();
});
app.post('/stream/:name', (request, response) => {
  response.write('open');
  request.on('data', (body) => (String(body) === 'x' ? process.exit(0) : response.end()));
});
app.use((request, response) => {
  if (request.path === '/flood') writeSync(1, '\n');
  response.status(Number(request.get('x-status') ?? 200)).send('ok');
});
app.listen(Number(process.env.PORT), '127.0.0.1', 4096);
