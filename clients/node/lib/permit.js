'use strict';
// Finds the end of a request that holds a permit.

// A handler may still be working after its end user has left, or may never respond.
const MAX_ABANDONED_MS = 10_000;

/**
 * Calls `release` once, when the response ends. If the connection closes before the response starts, it waits for the
 * handler to respond, so that an end user cannot start more work by disconnecting.
 * @param {import('node:http').ServerResponse} response
 * @param {() => void} release
 * @returns {() => void} Releases at once.
 */
function holdUntilEnd(response, release) {
  let isHeld = true;
  let isClosed = false;
  /** @type {NodeJS.Timeout | undefined} */
  let timer;
  const end = () => {
    clearTimeout(timer);
    if (isHeld) release();
    isHeld = false;
  };
  for (const name of /** @type {const} */ (['write', 'end', 'destroy'])) {
    const original = /** @type {Function} */ (response[name]);
    response[name] = function (/** @type {unknown[]} */ ...values) {
      if (isClosed || name !== 'write') end();
      return original.apply(this, values);
    };
  }
  response.on('close', () => {
    isClosed = true;
    if (response.headersSent) end();
    else if (isHeld) timer = setTimeout(end, MAX_ABANDONED_MS).unref();
  });
  return end;
}

module.exports = { holdUntilEnd };
