// The flood test's Express application.
const { writeSync } = require('node:fs');
const express = require('express');
const { rateLimit } = require('../../../clients/node');

const workMs = Number(process.env.WORK_MS);
const app = express();
app.use((request, response, next) => {
  const end = performance.now() + workMs;
  while (performance.now() < end);
  next();
});
app.use(rateLimit({ client: process.env.NODE, policy: 'api' }));
app.get('/:name', (request, response) => {
  if (request.params.name === 'flood') writeSync(1, '\n');
  response.send('ok');
});
app.listen(Number(process.env.PORT), '127.0.0.1', 4096);
