'use strict';
// An Express application in its own process. It limits through the given node, and prints its port.

const express = require('express');
const { Client, rateLimit } = require('tollgate-ratelimit');

const { PATIENT } = require('./cluster');

const app = express();
app.use(rateLimit({ client: new Client(process.argv[2], PATIENT), policy: 'thousand' }));
app.use((request, response) => response.send('hello'));
const server = app.listen(0, '127.0.0.1', () => console.log(server.address().port));
process.stdin.resume().on('end', () => process.exit());
