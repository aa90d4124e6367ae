'use strict';
// Finds the end of a request that holds a permit.

/* global FinalizationRegistry */
// Once nothing refers to a response, no handler can be working on it.
const abandoned = new FinalizationRegistry((/** @type {() => void} */ end) => end());

/**
 * Calls `release` once, when the response ends. If the connection closes before the response starts, it waits for the
 * handler to respond, so that an end user cannot start more work by disconnecting.
 * @param {import('node:http').ServerResponse} response
 * @param {() => void} release
 * @returns {() => void} Releases at once.
 */
function holdUntilEnd(response, release) {
  const end = once(release);
  let isClosed = false;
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
    else abandoned.register(response, end);
  });
  return end;
}

/**
 * In a scope of its own, the result does not keep the response alive.
 * @param {() => void} action
 */
function once(action) {
  let isDone = false;
  return () => {
    if (!isDone) action();
    isDone = true;
  };
}

module.exports = { holdUntilEnd };
