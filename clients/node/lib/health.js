'use strict';
// Decides whether a node is down or slow, and which of its late calls are lost. A call that fails or is late asks for a
// probe.
//
// Time is counted in ticks of a timer. The event loop reads its sockets between any two ticks, so a blocked loop costs
// a probe one tick, and an overloaded application does not mistake its own delay for an outage.

const { performance } = require('node:perf_hooks');

const { Connection, TransportError } = require('./connection');
const { keepSpares, releaseSpare } = require('./shortage');
const { sleep } = require('./timers');

const PROBE_INTERVAL_MS = 100;
// Parts of the timeout: a call is late, its node is probed, and that probe has failed.
const [LATE_SHARE, SILENCE_SHARE, PROBE_SHARE] = [0.1, 0.2, 0.75];
// Enough turns of the event loop to connect, shake hands and read, however short the timeout is.
const MIN_PROBE_TICKS = 10;
const PROBE_CONNECTIONS = 10;
// How long a probe waits for the first lookup of a host name, before it ends without evidence.
const MAX_LOOKUP_MS = 500;
// A call is lost once this many later probes in a row have reported no backlog.
const CLEAR_PROBES = 4;
// A node is slow after so many late calls without such a gap, and until so many trials in a row are quick.
const [SLOW_CALLS, SLOW_GAP_MS, QUICK_TRIALS] = [5, 2000, 20];
const NO_BACKLOG = /\ntollgate-backlog: *0\r/i;
const READINESS = (headers) => `GET /readyz HTTP/1.1\r\n${headers}\r\n`;
// Takes the path of a check, and charges nothing.
const TRIAL = (headers) => `POST /v1/checks HTTP/1.1\r\n${headers}content-length: 13\r\n\r\n{"checks":[]}`;

class Health {
  /** While this is true, calls skip the node and background probes wait for it to be ready. */
  down = false;
  /** While this is true, calls prefer other nodes. */
  slow = false;
  /** A local shortage prevented the last probe, so a node that is marked down may be back. */
  isStale = false;
  /** How many calls the node has answered. */
  answers = 0;

  #pool;
  #settings;
  #waiters = [];
  #isProbing = false;
  #isStopped = false;
  #probedAt = -Infinity;
  // When the last probes began, if they reported no backlog.
  #clearProbes = [];
  #late = { calls: 0, endedAt: -Infinity };
  #quickTrials = 0;

  constructor(pool, settings) {
    this.#pool = pool;
    this.#settings = settings;
  }

  get hasWaiters() {
    return this.#waiters.length > 0;
  }

  /** Whether no backlog explains why a call that was late at `time` still has no response. */
  isLost(time) {
    return time < this.#clearProbes.at(-CLEAR_PROBES);
  }

  /** Probes the node, unless that is under way or has just been done. */
  suspect() {
    if (performance.now() >= this.#probedAt + SILENCE_SHARE * this.#settings.timeoutMs) this.#run();
  }

  /** Calls `done(isDown)` when the node is marked down, or after a probe that starts from now on. */
  confirm(done) {
    if (this.down) return done(true);
    this.#waiters.push(done);
    this.#run();
  }

  /** Counts the end of a call that was late at `time`. The calls of one stall count once. */
  countLate(time) {
    const { calls, endedAt } = this.#late;
    if (time < endedAt) return;
    this.#late = { calls: time < endedAt + SLOW_GAP_MS ? calls + 1 : 1, endedAt: performance.now() };
    if (this.#late.calls >= SLOW_CALLS) this.markSlow();
  }

  /** With a `failure`, the node is also down until it answers a trial. */
  markSlow(failure) {
    if (this.down || (!failure && (this.slow || this.#settings.isAlone))) return;
    this.slow = true;
    this.#quickTrials = 0;
    if (failure) this.#mark(failure);
    else this.#warn('slow, so calls prefer the other nodes');
    this.#run();
  }

  /**
   * Spends one turn of a round-robin balancer. Of two nodes, the stalled one is next after each good probe.
   * @param {() => void} done
   */
  skipTurn(done) {
    const pool = this.#pool;
    const proven = pool.takeIdle();
    const connection = pool.takeIdle() ?? new Connection(pool.address);
    const timer = setTimeout(() => connection.close(), pool.tickMs);
    connection.send(READINESS(pool.headers), () => {
      clearTimeout(timer);
      connection.close();
      if (proven) pool.putIdle(proven);
      done();
    });
  }

  /** Forgets that the node was down, and stops probing once no call waits for the result. */
  reset() {
    this.down = this.slow = false;
    this.#isStopped = true;
  }

  async #run() {
    this.#isStopped = false;
    if (this.#isProbing) return;
    this.#isProbing = true;
    do {
      const [waiting, wasDown] = [this.#waiters.length, this.down];
      let failure = await this.#examine(wasDown || waiting > 0);
      if (this.slow && !failure && waiting === 0) failure = await this.#runTrial();
      this.isStale = Boolean(failure?.isShortage);
      const isDown = this.isStale || this.down !== wasDown ? this.down : Boolean(failure);
      if (!this.#isStopped && isDown !== this.down) this.#mark(failure);
      for (const done of this.#waiters.splice(0, isDown ? Infinity : waiting)) done(isDown);
      // Without jitter, the probes could keep pace with a CPU quota.
      const pauseMs = PROBE_INTERVAL_MS * (0.5 + Math.random());
      if ((this.down || this.slow) && !this.hasWaiters) await sleep(pauseMs, { ref: false });
    } while (this.down || this.slow || this.hasWaiters);
    this.#isProbing = false;
  }

  #mark(failure) {
    this.down = Boolean(failure);
    if (failure) this.#pool.closeIdle();
    this.#warn(failure ? `down: ${failure.message}` : 'back');
  }

  #warn(state) {
    this.#settings.logger.warn(`tollgate: ${this.#pool.url} is ${state}`);
  }

  /** Resolves to null if the node is alive, and otherwise to a `TransportError`. */
  async #examine(mustBeReady) {
    const [start, answers] = [(this.#probedAt = performance.now()), this.answers];
    const { error, response } = await this.probe({ connections: this.down ? 1 : PROBE_CONNECTIONS });
    this.#clearProbes = NO_BACKLOG.test(response?.head) ? [...this.#clearProbes.slice(1 - CLEAR_PROBES), start] : [];
    if (response?.status >= 500 && mustBeReady) return new TransportError(`status ${response.status}`, true);
    // A server at its limit drops new connections, and serves those that it has.
    return error && (this.down || error.isRefusal || this.answers === answers) ? error : null;
  }

  /** Resolves to a failure only if the node must stay down. */
  async #runTrial() {
    const end = performance.now() + LATE_SHARE * this.#settings.timeoutMs;
    const { response } = await this.probe({ connections: 1, request: TRIAL });
    const isAnswered = response?.status < 500;
    this.#quickTrials = isAnswered && performance.now() < end ? this.#quickTrials + 1 : 0;
    if (this.#quickTrials >= QUICK_TRIALS) {
      this.slow = false;
      this.#warn('quick again');
    }
    return this.down && !isAnswered ? new TransportError('it answers only probes', true) : null;
  }

  /**
   * Resolves to the first good `response`, whose connection it pools, or to an `error`. It starts one connection in each
   * tick, because each may reach another balanced node. Idle ones come first, for a node at its connection limit.
   */
  probe({ connections = PROBE_CONNECTIONS, request = READINESS, hasCaller = false }) {
    const pool = this.#pool;
    const pending = new Set();
    let ticks = Math.max((PROBE_SHARE * this.#settings.timeoutMs) / pool.tickMs, MIN_PROBE_TICKS);
    let lookupTicks = MAX_LOOKUP_MS / pool.tickMs;
    return new Promise((resolve) => {
      const finish = (result, winner) => {
        clearInterval(timer);
        for (const connection of [...pending]) if (pending.delete(connection)) connection.close();
        // The winner's descriptor may be a spare that the next probe needs.
        if (!keepSpares()) winner?.close();
        if (winner) pool.putIdle(winner, result.response);
        keepSpares();
        resolve(result);
      };
      const start = () => {
        const connection = pool.takeIdle() ?? new Connection(pool.address);
        pending.add(connection);
        connection.send(request(pool.headers), (error, response) => {
          if (!pending.delete(connection)) return;
          if (response?.status >= 500 && connections > 1) {
            connection.close();
            connections -= 1;
            return start();
          }
          // If another program has the port, or the certificate is wrong, calls must reach it to raise the mistake.
          if (!(error instanceof TransportError)) finish({ response }, connection);
          // A live node soon makes room in its listen queue. A hung one never does.
          else if (error.message === 'EAGAIN') connections += 1;
          else if (pending.size > 0) return;
          else if (error.isShortage ? releaseSpare() : error.isRefusal && connections-- > 1) start();
          else if (error.isShortage || connections <= 1) finish({ error });
        });
      };
      const timer = setInterval(() => {
        if (pool.resolver.isBlocking && !this.down) {
          if (--lookupTicks <= 0) finish({ error: new TransportError('the lookup is slow', false, { code: 'EAGAIN' }) });
        } else if (--ticks <= 0 || (this.#isStopped && !hasCaller && !this.hasWaiters)) {
          finish({ error: new TransportError('the request timed out', false) });
        } else if (connections > 1) {
          connections -= 1;
          start();
        }
      }, pool.tickMs);
      if (!hasCaller) timer.unref();
      start();
    });
  }
}

module.exports = { Health, LATE_SHARE, SILENCE_SHARE };
