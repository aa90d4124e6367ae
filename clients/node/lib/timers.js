'use strict';
// Timers that keep running when an application's tests install fake ones, even before this package loads. Fakes replace
// the exports of `node:timers` and the scheduler's own properties, but not its prototype.

const { scheduler } = require('node:timers/promises');

const real = Object.getPrototypeOf(scheduler);

/** @type {(callback: () => void) => Promise<void>} */
const afterTurn = (callback) => (real.yield ?? scheduler.yield).call(scheduler).then(callback);

/** @type {(ms: number, options?: { ref: boolean }) => Promise<void>} */
const sleep = (ms, options) => (real.wait ?? scheduler.wait).call(scheduler, ms, options);

module.exports = { afterTurn, sleep };
