// The flood test's Express application.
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
const client = new Client(process.env.NODE.split(','), { failClosed: mode === 'reserve' });
const options = { policy: 'api', maxWaitMs: mode === 'wait' ? 30_000 : undefined };
const reserve = (request, response, next) =>
  client.reserve({ ip: request.ip }, options, () => next()).catch((error) => {
    if (!(error instanceof RateLimited)) throw error;
    response.sendStatus(error.decision.reason === 'limit_exceeded' ? 429 : 503);
  });
app.use(mode ? reserve : rateLimit({ client, policy: 'api' }));
app.get('/:name', (request, response) => {
  if (request.params.name === 'flood') writeSync(1, '\n');
  response.send('ok');
});
app.listen(Number(process.env.PORT), '127.0.0.1', 4096);
