'use strict';
// Spreads callbacks over turns of the event loop.
//
// While all nodes are down, every request of a flood would run its handler in the turn that reads it. Node.js accepts
// one connection in each turn, so other end users would wait for many long turns.

const { afterTurn } = require('./timers');

const PER_TURN = 32;
// A longer queue is run in this many turns, so that it cannot grow without bound.
const MAX_TURNS = 16;

class Pacer {
  #left = PER_TURN;
  #queue = [];

  /** Runs `callback` now, unless this turn has had its share. */
  run(callback) {
    if (this.#left === PER_TURN) afterTurn(() => this.#nextTurn());
    if (this.#left === 0) return void this.#queue.push(callback);
    this.#left -= 1;
    callback();
  }

  #nextTurn() {
    const due = this.#queue.splice(0, Math.max(PER_TURN, this.#queue.length / MAX_TURNS));
    this.#left = due.length > 0 ? 0 : PER_TURN;
    if (due.length > 0) afterTurn(() => this.#nextTurn());
    for (const callback of due) callback();
  }
}

module.exports = { Pacer };
