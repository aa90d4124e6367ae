'use strict';
// Decides whether a node is down. Only a probe marks it down or up; a call that fails or is slow asks for a probe.
//
// Time is counted in ticks of a timer. The event loop reads its sockets between any two ticks, so a blocked loop costs
// a probe one tick, and an overloaded application does not mistake its own delay for an outage.

const fs = require('node:fs');
const net = require('node:net');
const os = require('node:os');
const { setTimeout: sleep } = require('node:timers/promises');

const { Connection, TransportError } = require('./connection');
const { keepSpares, releaseSpare } = require('./shortage');

const PROBE_INTERVAL_MS = 100;
// The part of the timeout that a probe waits. It starts after a fifth.
const PROBE_SHARE = 0.75;
// Enough turns of the event loop to resolve, connect, shake hands and read, however short the timeout is.
const MIN_PROBE_TICKS = 10;

class Health {
  /** While this is true, calls skip the node and background probes wait for it to be ready. */
  down = false;
  /** A local shortage prevented the last probe, so a node that is marked down may be back. */
  isStale = false;
  /** How many calls and probes the node has answered. */
  responses = 0;

  #pool;
  #logger;
  #probeTicks;
  #waiters = [];
  #isProbing = false;
  #isStopped = false;
  #connection = null;

  constructor(pool, { timeoutMs, logger }) {
    this.#pool = pool;
    this.#logger = logger;
    this.#probeTicks = Math.max((PROBE_SHARE * timeoutMs) / pool.tickMs, MIN_PROBE_TICKS);
  }

  get hasWaiters() {
    return this.#waiters.length > 0;
  }

  /** Probes the node, unless that is under way. */
  suspect() {
    this.#isStopped = false;
    if (!this.#isProbing) this.#run();
  }

  /** Calls `done(isDown)` when the node is marked down, or after a probe that starts from now on. */
  confirm(done) {
    if (this.down) {
      done(true);
      return;
    }
    this.#waiters.push(done);
    this.suspect();
  }

  /** Forgets that the node was down, and stops probing once no call waits for the result. */
  reset() {
    this.down = false;
    this.#isStopped = true;
    if (!this.hasWaiters) this.#connection?.close('the client was closed');
  }

  async #run() {
    this.#isProbing = true;
    do {
      const waiting = this.#waiters.length;
      const failure = await this.#examine(this.down || waiting > 0);
      this.isStale = Boolean(failure?.isShortage);
      const isDown = this.isStale ? this.down : Boolean(failure);
      if (!this.#isStopped && isDown !== this.down) this.#mark(failure);
      for (const done of this.#waiters.splice(0, isDown ? Infinity : waiting)) done(isDown);
      if (this.down) await sleep(PROBE_INTERVAL_MS, null, { ref: false });
    } while (this.down || this.hasWaiters);
    this.#isProbing = false;
  }

  #mark(failure) {
    this.down = Boolean(failure);
    if (failure) this.#pool.closeIdle();
    this.#logger.warn(`tollgate: ${this.#pool.url} is ${failure ? `down: ${failure.message}` : 'back'}`);
  }

  /** Resolves to null if the node is alive, and otherwise to a `TransportError`. */
  async #examine(mustBeReady) {
    const budget = { ticks: this.#probeTicks };
    let mayRepeat = !this.down;
    while (!this.#isStopped || this.hasWaiters) {
      const responses = this.responses;
      const idle = this.#pool.takeIdle();
      const { error, status } = await this.#probe(idle, budget);
      if (error?.isShortage && error.message !== 'EAGAIN' && releaseSpare()) continue;
      keepSpares();
      if (status >= 500 && mustBeReady) return new TransportError(`status ${status}`, true);
      // If another program has the port, or the certificate is wrong, calls must reach it, so that the mistake is raised.
      if (!(error instanceof TransportError)) break;
      if (['ECONNREFUSED', 'ENOENT'].includes(error.message) && !error.isShortage) return error;
      if (error.message === 'EAGAIN' && --budget.ticks > 0) {
        // A live node soon makes room in its listen queue. A hung one never does.
        await sleep(this.#pool.tickMs, null, { ref: false });
      } else if (budget.ticks > 0 && (idle || mayRepeat)) {
        // One broken connection is no evidence.
        if (!idle) mayRepeat = false;
      } else if (!this.down && this.responses !== responses) {
        break;
      } else {
        return error.message === 'EAGAIN' ? new TransportError('its listen queue stays full', false) : error;
      }
    }
    this.responses += 1;
    return null;
  }

  /** Prefers the connection `idle`, because a node at its connection limit answers on no new one. */
  #probe(idle, budget) {
    const { address, host, tickMs } = this.#pool;
    const connection = (this.#connection = idle ?? new Connection(address));
    // A name is resolved in the thread pool, behind the application's own work. Another job shows when its turn has come.
    let isQueued = !idle && address.host !== undefined && !net.isIP(address.host);
    if (isQueued) fs.promises.access(os.devNull).catch(() => {}).then(() => (isQueued = false));
    const timer = setInterval(() => {
      if (isQueued || --budget.ticks > 0) return;
      connection.close(connection.connected ? 'the request timed out' : 'connecting timed out');
    }, tickMs).unref();
    return new Promise((resolve) => {
      connection.send(`GET /readyz HTTP/1.1\r\nhost: ${host}\r\n\r\n`, (error, response) => {
        clearInterval(timer);
        this.#connection = null;
        if (idle) this.#pool.putIdle(connection);
        else connection.close();
        resolve({ error, status: response?.status });
      });
    });
  }
}

module.exports = { Health };
