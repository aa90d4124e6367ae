// An Express receiver for Tollgate's webhook. It appends each batch to a file that `tollgate usage` reads.
//
//   node receiver.js HOST PORT
//
// The working directory must hold webhook.secret, tls.crt and tls.key.
'use strict';

const crypto = require('node:crypto');
const fs = require('node:fs');
const https = require('node:https');
const express = require('express');

const MAX_AGE_SECONDS = 300;
const secrets = fs.readFileSync('webhook.secret', 'utf8').match(/^(whsec_)?[A-Za-z0-9+/]{32,}/gm);
if (!secrets) throw new Error('webhook.secret holds no secret');
const keys = secrets.map((secret) => Buffer.from(secret.replace('whsec_', ''), 'base64'));

/**
 * Verifies a request as the Standard Webhooks specification says.
 * @param {import('express').Request} request
 * @param {Buffer} key
 * @returns {boolean}
 */
function isSigned(request, key) {
  const timestamp = request.get('webhook-timestamp');
  const isRecent = Math.abs(Date.now() / 1000 - Number(timestamp)) < MAX_AGE_SECONDS;
  if (!isRecent || !Buffer.isBuffer(request.body)) return false;
  const hmac = crypto.createHmac('sha256', key).update(`${request.get('webhook-id')}.${timestamp}.`);
  const expected = Buffer.from(`v1,${hmac.update(request.body).digest('base64')}`);
  const signatures = (request.get('webhook-signature') ?? '').split(' ').map((text) => Buffer.from(text));
  return signatures.some((given) => given.length === expected.length && crypto.timingSafeEqual(given, expected));
}

// express.json() would ignore the media type of CloudEvents, and the signature needs the raw body.
const app = express().post('/tollgate', express.raw({ type: '*/*' }), (request, response) => {
  if (!keys.some((key) => isSigned(request, key))) return response.sendStatus(401);
  // Each request opens the file, so it can be renamed at any time.
  const file = fs.openSync('events.jsonl', 'a');
  try {
    // The first line break ends a line that a crash has cut off.
    fs.appendFileSync(file, `\n${request.body}\n`);
    fs.fdatasyncSync(file);
  } finally {
    fs.closeSync(file);
  }
  return response.sendStatus(204);
});

const server = https.createServer({ cert: fs.readFileSync('tls.crt'), key: fs.readFileSync('tls.key') }, app);
server.listen(Number(process.argv[3]), process.argv[2], () => console.log(JSON.stringify(server.address())));
