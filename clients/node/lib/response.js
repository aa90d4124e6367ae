'use strict';
// Parses a node's HTTP/1.1 responses.
//
// Node.js exposes its own parser only through `node:http`, which costs several times as much CPU as a whole check does
// here (see bench/cpu.js). A node always sends `Content-Length`, so a body with any other framing is not read.

const MAX_RESPONSE_BYTES = 1 << 20;
const STATUS_LINE = /^HTTP\/1\.[01] [2-5]\d\d[ \r]/;
const CONTENT_LENGTH = /\r\ncontent-length: *(\d+) *\r/i;
const CONNECTION_CLOSE = /\r\nconnection: *close/i;
const RATE_LIMIT_HEADER = /\r\n((?:x-)?ratelimit(?:-[a-z]+)?|retry-after|tollgate-degraded): *([ -~]*)(?=\r)/gi;

/**
 * Returns `{ status, head, body, closes }`, or null if more bytes are needed.
 * Each character of `text` and `body` is a byte. Throws if the bytes are not the start of exactly one response.
 */
function parseResponse(text) {
  if (text.length > 12 && !STATUS_LINE.test(text)) throw new Error('the response is not HTTP');
  if (text.length > MAX_RESPONSE_BYTES) throw new Error('the response is larger than 1 MiB');
  const bodyStart = text.indexOf('\r\n\r\n') + 4;
  if (bodyStart < 4) return null;

  const head = text.slice(0, bodyStart);
  const status = Number(head.slice(9, 12));
  const length = Number(CONTENT_LENGTH.exec(head)?.[1]);
  if (Number.isNaN(length)) return { status, head, body: '', closes: true };
  if (text.length < bodyStart + length) return null;
  if (text.length > bodyStart + length) throw new Error('the response is longer than its Content-Length');
  return { status, head, body: text.slice(bodyStart), closes: CONNECTION_CLOSE.test(head) };
}

/** The headers of a response that are meant for the end user, by lower-case name. */
function rateLimitHeaders(head) {
  const headers = {};
  for (let match; (match = RATE_LIMIT_HEADER.exec(head)); ) headers[match[1].toLowerCase()] = match[2];
  return headers;
}

module.exports = { parseResponse, rateLimitHeaders };
