'use strict';
// Describes a request to the node, which derives the attributes.

/** `reading` tells the node how the framework reads requests. It is sent as the header `tollgate-reading`. */
function describe(request) {
  return { method: request.method, target: routedTarget(request), headers: headerLines(request), reading: undefined };
}

/**
 * The request target. If it has a fragment, Express and `URL` drop that and read the path's backslashes as slashes,
 * so `/login\#a` reaches the handler of `/login/`. The node would not try that combination of readings.
 */
function routedTarget(request) {
  // Express removes the mount path from `url`.
  const target = request.originalUrl ?? request.url;
  if (!target.includes('#')) return target;
  return target.split('#', 1)[0].replace(/^[^?]*/, (path) => path.replaceAll('\\', '/'));
}

function headerLines({ authority, rawHeaders, headers }) {
  // Serverless adapters build requests that have only `headers`.
  const lines = rawHeaders?.length ? rawHeaders : Object.entries(headers ?? {}).flatMap(toLines);
  // The compatibility API of `node:http2` reports the host as `:authority`.
  return typeof authority === 'string' ? [...lines, 'host', authority] : lines;
}

function toLines([name, values]) {
  return [values ?? []].flat().flatMap((value) => [name, String(value)]);
}

module.exports = { describe };
