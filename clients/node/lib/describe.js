'use strict';
// Describes a request to the node, which derives the attributes.

const url = require('node:url');

const PLAIN_COOKIES = /^(?:[!#-:<>-~]+=(?!j(?::|%3a)|%6a)[!#-:<-~]*(?:; ?|$))*$/i;
// Express's query parsers read no more parameters than this, and nest no deeper.
const MAX_PARAMETERS = 1000;
const MAX_DEPTH = 6;

// A router or an application below this one may ignore case and a trailing slash, whatever this one's settings say.
const EXPRESS_READING = 'case=ignore, trailing-slash=ignore, head=get, cookie=first';

/** `reading` tells the node how the framework reads requests. It is sent as the header `tollgate-reading`. */
function describe(request) {
  const { method } = request;
  const headers = headerLines(request);
  if (typeof request.app?.enabled !== 'function') {
    return { method, target: withoutFragment(request.originalUrl ?? request.url), headers, respellCookies: String };
  }
  return { method, target: expressTarget(request), headers, respellCookies: plainCookies, reading: EXPRESS_READING };
}

/** `URL` drops a fragment and reads the path's backslashes as slashes. The node would not try that combination. */
function withoutFragment(target) {
  if (!target.includes('#')) return target;
  return target.split('#', 1)[0].replace(/^[^?]*/, (path) => path.replaceAll('\\', '/'));
}

/** The target as Express reads it, in a spelling that the node reads in the same way. */
function expressTarget(request) {
  // Express removes the mount path from `url`.
  let target = request.originalUrl ?? request.url;
  if (!target.startsWith('/')) {
    target = url.parse(target).path ?? target;
  } else if (/[#\s]/.test(request.url)) {
    // Each router would parse the rest of such a target anew, and could take `//a@b` in it for a host.
    const escape = (space) => `%${space.charCodeAt(0).toString(16)}`;
    request.url = (url.parse(request.url).path ?? '/').replace(/\s/g, escape);
    target = (request.baseUrl ?? '') + request.url;
  }
  const start = target.indexOf('?') + 1;
  if (start === 0) return target;
  const pairs = target.slice(start).split('&');
  if (pairs.length <= MAX_PARAMETERS && !/[[\]]|%5[bd]/i.test(target.slice(start))) return target;
  // `?[key]=1` is `?key=1` to Express 4. The pairs as sent follow, for names such as `ids[]` and for parameters that
  // the application has removed from `query`.
  const asSent = pairs.slice(0, MAX_PARAMETERS).filter((pair) => !/=.*(\]|%5d)=/i.test(pair));
  return target.slice(0, start) + [new URLSearchParams(flatten(request.query)), ...asSent].join('&');
}

function flatten(value, name = '', depth = 0) {
  if (typeof value === 'string') return [[name, value]];
  if (typeof value !== 'object' || value === null || depth > MAX_DEPTH) return [];
  const nameOf = (key) => (Array.isArray(value) ? name : depth === 0 ? key : `${name}[${key}]`);
  return Object.entries(value).flatMap(([key, member]) => flatten(member, nameOf(key), depth + 1));
}

/** Gives unusual cookies the plain spelling of the value that cookie-parser reads. */
function plainCookies(line) {
  return PLAIN_COOKIES.test(line) ? line : line.split(';').flatMap(plainCookie).join('; ');
}

function plainCookie(pair) {
  const equals = pair.indexOf('=');
  if (equals < 0) return [];
  let value = pair.slice(equals + 1).trim();
  // Older versions of the `cookie` package do not check the closing quote.
  if (value.startsWith('"')) value = value.slice(1, -1);
  try {
    const decoded = decodeURIComponent(value);
    const json = decoded.startsWith('j:') && JSON.parse(decoded.slice(2));
    if (json && typeof json === 'string') value = encodeURIComponent(json);
  } catch {
    // cookie-parser also keeps such a value as it is.
  }
  const escape = (text) => text.replace(/[^!#-~]/g, (it) => `%${it.charCodeAt(0).toString(16).padStart(2, '0')}`);
  return [`${escape(pair.slice(0, equals).trim())}=${escape(value)}`];
}

function headerLines({ authority, rawHeaders, headers, stream }) {
  // Serverless adapters build requests that have only `headers`.
  const lines = rawHeaders?.length ? rawHeaders : Object.entries(headers ?? {}).flatMap(toLines);
  // The compatibility API of `node:http2` reports the host as `:authority`.
  if (typeof authority !== 'string') return lines;
  // HTTP/2 has no header for a body without a length.
  const isUnsized = stream?.endAfterHeaders === false && headers['content-length'] === undefined;
  return [...lines, 'host', authority, ...(isUnsized ? ['transfer-encoding', 'chunked'] : [])];
}

function toLines([name, values]) {
  return [values ?? []].flat().flatMap((value) => [name, String(value)]);
}

module.exports = { describe };
