'use strict';
// Reads how long a vendor asks its callers to wait. index.d.ts documents it.

const MAX_PAUSE_MS = 3_600_000;
const NUMBER = /^\d+(\.\d*)?$/;
// `Date.parse` also finds a date in almost any other text with a number.
const HTTP_DATE = /^(Mon|Tue|Wed|Thu|Fri|Sat|Sun).* \d\d:\d\d:\d\d /;

/** @type {import('..').retryAfter} */
function retryAfter(headers, defaultMs = 5000) {
  const pairs = typeof headers.entries === 'function' ? [...headers.entries()] : Object.entries(headers);
  const values = new Map(pairs.map(([name, value]) => [name.toLowerCase(), String(value).trim()]));
  const [milliseconds, text, date] = ['retry-after-ms', 'retry-after', 'date'].map((name) => values.get(name) ?? '');
  let ms = defaultMs;
  if (NUMBER.test(milliseconds)) ms = Number(milliseconds);
  else if (NUMBER.test(text)) ms = Number(text) * 1000;
  // The vendor's clock may differ from this one.
  else if (unixMs(text)) ms = Math.max(unixMs(text) - (unixMs(date) || Date.now()), 0);
  return { ms: Math.min(ms, MAX_PAUSE_MS), capped: ms > MAX_PAUSE_MS };
}

/** @param {string} text The form of C's `asctime` names no zone, but is in GMT too. */
function unixMs(text) {
  return HTTP_DATE.test(text) ? Date.parse(/ \d{4}$/.test(text) ? `${text} GMT` : text) : NaN;
}

module.exports = { retryAfter };
