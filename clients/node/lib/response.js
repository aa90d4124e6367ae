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
const REPORT_HEADER = /\r\ntollgate-report: *([ -~]*)/i;
const FIELDS_HEADER = /\r\ntollgate-fields: *([ -~]*)/i;
const WARNING_HEADER = /\r\ntollgate-warning: *([ -~]*)/i;

// The usual body, exactly as a node writes it: admitted, with no degraded limit. Whatever matches is valid JSON.
const COUNT = '(?:0|[1-9]\\d*)';
const NAME = '"[ !#-[\\]-~]*"';
const HEALTHY_LIMIT =
  `\\{"name":${NAME},"algorithm":${NAME},"limit":${COUNT},"window_ms":${COUNT},"used":${COUNT},"remaining":${COUNT},` +
  `"retry_after_ms":0,"reset_after_ms":${COUNT},"allowed":true,"decided_by":${NAME},"node":${NAME},` +
  '"degraded":false,"shadow":(?:false|true)\\}';
const USUAL_BODY = new RegExp(
  `^\\{"id":"([\\w-]*)","allowed":true,"limit":(${COUNT}),"remaining":(${COUNT}),"retry_after_ms":0,` +
    `"reset_after_ms":(${COUNT}),"delay_ms":0,"limits":(\\[${HEALTHY_LIMIT}(?:,${HEALTHY_LIMIT})*\\])\\}$`,
);

/** The fields of a body that matches `USUAL_BODY`. `limits` is most of the body, so it is parsed only when read. */
class UsualBody {
  #limits;

  constructor(match) {
    this.id = match[1];
    this.allowed = true;
    this.limit = Number(match[2]);
    this.remaining = Number(match[3]);
    this.retry_after_ms = 0;
    this.reset_after_ms = Number(match[4]);
    this.delay_ms = 0;
    this.#limits = match[5];
  }

  get limits() {
    return JSON.parse(this.#limits);
  }
}

/**
 * Returns `{ status, head, body, closes }`, or null if more bytes are needed.
 * Each character of `text` and `body` is a byte. Throws if the bytes are not the start of exactly one response.
 */
function parseResponse(text) {
  const response = parseFirstResponse(text);
  if (response?.isFramed && text.length > response.head.length + response.body.length) {
    throw new Error('the response is longer than its Content-Length');
  }
  return response;
}

/** As `parseResponse`, but more bytes may follow. */
function parseFirstResponse(text) {
  if (text.length > 12 && !STATUS_LINE.test(text)) throw new Error('the response is not HTTP');
  if (text.length > MAX_RESPONSE_BYTES) throw new Error('the response is larger than 1 MiB');
  const bodyStart = text.indexOf('\r\n\r\n') + 4;
  if (bodyStart < 4) return null;

  const head = text.slice(0, bodyStart);
  const status = Number(head.slice(9, 12));
  const length = Number(CONTENT_LENGTH.exec(head)?.[1]);
  if (Number.isNaN(length)) return { status, head, body: '', isFramed: false, closes: true };
  if (text.length < bodyStart + length) return null;
  const body = text.slice(bodyStart, bodyStart + length);
  return { status, head, body, isFramed: true, closes: CONNECTION_CLOSE.test(head) };
}

/** Returns the value of a JSON body, or null if it is not JSON. */
function parseBody(body) {
  const match = USUAL_BODY.exec(body);
  if (match) return new UsualBody(match);
  try {
    return JSON.parse(body);
  } catch {
    return null;
  }
}

/** The headers of a response that are meant for the end user, by lower-case name. */
function rateLimitHeaders(head) {
  const headers = {};
  for (let match; (match = RATE_LIMIT_HEADER.exec(head)); ) headers[match[1].toLowerCase()] = match[2];
  return headers;
}

/** The node's warning about the application's set-up, if any. It is not for the end user. */
function warningOf(head) {
  return WARNING_HEADER.exec(head)?.[1];
}

/**
 * The statuses that limits count, `outcome` if one counts failures, and entries such as `refund quota 5xx 422`.
 * Undefined if the node does not say.
 * @type {(head: string) => string[] | undefined}
 */
function wantedReports(head) {
  return REPORT_HEADER.exec(head)?.[1].split(', ');
}

/**
 * The parts of a request that the policy reads, if the call had another list.
 * @type {(head: string) => string | undefined}
 */
function wantedFields(head) {
  return FIELDS_HEADER.exec(head)?.[1];
}

module.exports = {
  UsualBody, parseBody, parseFirstResponse, parseResponse, rateLimitHeaders, wantedFields, wantedReports, warningOf,
};
