'use strict';
// The routes of oracle_apps.py in Express. The argument is the port.

const cookieParser = require('cookie-parser');
const express = require('express');

const { Client, rateLimit } = require('../../node');

const app = express();
app.use(rateLimit({ client: new Client(process.env.NODE, { timeoutMs: 60000 }) }));
app.use(cookieParser());

const ascii = (text) => text.replace(/[^ -~]/g, (it) => `\\u${it.charCodeAt(0).toString(16).padStart(4, '0')}`);
const report = (call) => (request, response) => response.set('x-call', ascii(JSON.stringify(call(request)))).end();
const credentials = (request, scheme) => new RegExp(`^${scheme} +(\\S+)$`, 'i').exec(request.get('authorization'))?.[1];

app.post('/login', report(() => ['login']));
app.get('/login', report(() => ['form']));
for (const name of ['health', 'users', 'report']) app.get(`/${name}`, report(() => [name]));
app.get('/users/:id', report(({ params }) => ['user', Number(params.id)]));
app.use('/articles', express.Router().get('/:id/:slug', report(({ params }) => ['article', params.id])));
app.get('/files/:name(.*)', report(({ params }) => ['file', params.name]));
app.use('/rpc', report(() => ['rpc']));
app.get('/search', report(({ query }) => ['search', query.key ?? '']));
app.get('/session', report(({ cookies }) => ['session', cookies.sid ?? '']));
app.get('/basic', report((it) => ['basic', ...String(Buffer.from(credentials(it, 'basic') ?? '', 'base64')).split(':')]));
app.get('/bearer', report((it) => ['bearer', credentials(it, 'bearer')]));
app.use((error, request, response, next) => (response.headersSent ? next(error) : response.status(400).end()));
app.listen(Number(process.argv[2]), '127.0.0.1');
