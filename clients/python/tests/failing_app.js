'use strict';
// The failures of failing_apps.py in Express. The argument is the port.

const { Readable, pipeline } = require('node:stream');

const express = require('express');

const { Client, rateLimit } = require('../../node');

function* stream(...chunks) {
  yield* chunks;
  throw new Error("the test's failure");
}

const app = express().set('env', 'test');
app.use((request, response, next) => {
  request.timeOut = () => response.sendStatus(504);
  next();
});
app.use(rateLimit({
  client: new Client(process.env.NODE, { timeoutMs: 60000 }),
  attributes: ({ path }) => ({ user: path }),
  onDecision: (request) => request.path === '/check-timeout' && request.timeOut(),
}));
app.get('/outer-timeout', (request) => setImmediate(request.timeOut));
app.get('/stream', (request, response) => pipeline(Readable.from(stream()), response, () => {}));
app.get('/broken-stream', (request, response) => response.write('a', () => response.destroy(new Error())));
app.get('/render', (request, response) => response.render('missing'));
app.get('/redirect', (request, response) => response.redirect(301, '/redirect/'));
app.get('/file', (request, response) => response.sendFile(__filename));
app.get('/left', (request, response) => {
  console.error('the handler waits');
  response.on('close', () => response.sendStatus(500));
});
app.get('/left-cancelled', (request, response) => {
  console.error('the handler waits');
  const source = new Readable({ read() {} });
  request.on('close', () => source.destroy(new Error()));
  pipeline(source, response, () => {});
});
app.listen(Number(process.argv[2]), '127.0.0.1');
