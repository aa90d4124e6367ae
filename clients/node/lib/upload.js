'use strict';
// Measures how long a handler waits for its request's body. An end user controls that time. They could make a timeout
// strike while the handler works, and get the work refunded.

/** A shorter wait is a network's usual delay. */
const MIN_WAIT_MS = 100;

/**
 * A stream calls `_read` when its reader wants more, and the server calls `push` with the next chunk or the end.
 * A listener for `data` would not do, because it starts the flow before the handler listens.
 * @param {any} request
 * @returns {(() => boolean) | null} Tells whether the upload has been slow so far. Null if none is in progress.
 */
function meterUpload(request) {
  if (request.complete || !mayHaveBody(request) || typeof request._read !== 'function') return null;
  const { _read: read, push } = request;
  const servedAt = performance.now();
  let waitedMs = 0;
  let since = request.readableFlowing ? servedAt : null;
  const totalMs = (/** @type {number} */ now) => waitedMs + now - (since ?? now);
  request._read = (/** @type {number} */ size) => {
    since ??= performance.now();
    return read.call(request, size);
  };
  request.push = (/** @type {unknown[]} */ ...values) => {
    waitedMs = totalMs(performance.now());
    since = null;
    return push.apply(request, values);
  };
  return () => {
    const now = performance.now();
    return totalMs(now) >= Math.max(MIN_WAIT_MS, (now - servedAt) / 10);
  };
}

/** HTTP/2 has no header for a body without a length. */
function mayHaveBody({ stream, headers }) {
  return stream ? !stream.endAfterHeaders : headers?.['content-length'] > 0 || headers?.['transfer-encoding'] !== undefined;
}

module.exports = { meterUpload };
