'use strict';
// Queues calls, and chooses their nodes. It repeats a check only after closing its connection, which withdraws it.

const { performance } = require('node:perf_hooks');

const { version } = require('../package.json');
const { TransportError } = require('./connection');
const { OVERLOADED } = require('./decision');
const { RequestError } = require('./errors');
const { Pacer } = require('./pacer');
const { Pool } = require('./pool');
const { keepSpares } = require('./shortage');
const { Tally } = require('./tally');

const MAX_BODY_BYTES = 1 << 20;
// Each active call may need a connection.
const MAX_ACTIVE_CALLS = 256;
// Adjustments are exempt, because a flood must not keep an admitted request from releasing its permit.
const MAX_QUEUED_CALLS = 10_000;
// How long a call may outlast its timeout while its node is alive.
const MAX_OVERTIME_MS = 8000;
// The budget for repeats after a live node has lost a check.
const [MAX_REPEATS, REPEATS_PER_CALL] = [256, 0.04];
const MAX_UNCHECKED_PER_CALL = 1e9;

const isUp = (pool) => !pool.health.down;

class Transport {
  #timeoutMs;
  #failClosed;
  #batches;
  #overloaded;
  #withoutPolicy;
  #pacer = new Pacer();
  #active = 0;
  #queued = 0;
  #repeats = MAX_REPEATS;
  // A linked list, because Array.prototype.shift takes linear time on long arrays.
  #firstQueued = null;
  #lastQueued = null;
  // Checks that were admitted without a decision, and that no node knows of yet.
  #unchecked = 0;
  // Refunds and settlements that were given up, and that no node knows of yet.
  #undelivered = 0;

  constructor(urls, { timeoutMs, token, logger, failClosed, secureContext, batch }) {
    // If the network is gone, probing all nodes at once finds that out within one timeout.
    const onSlowConnect = () => this.pools.forEach((pool) => pool.health.suspect());
    // An HTTP proxy changes `connection`, which shows the node that a close may not reach it.
    const headers =
      `content-type: application/json\r\n${token ? `authorization: Bearer ${token}\r\n` : ''}` +
      `user-agent: tollgate-node/${version}\r\ntollgate-withdraw: if-direct\r\nconnection: keep-alive, tollgate\r\n`;
    const settings = { timeoutMs, logger, secureContext, headers, isAlone: urls.length === 1, onSlowConnect };
    const isOtherUp = (pool) => this.pools.some((other) => other !== pool && isUp(other));
    this.pools = urls.map((url) => new Pool(url, { ...settings, isOtherUp }));
    this.#timeoutMs = timeoutMs;
    this.#failClosed = failClosed;
    this.#batches = batch;
    const action = failClosed ? 'failing closed' : 'failing open';
    this.unavailable = new Tally((calls) => logger.warn(`tollgate: no node responded to ${calls}; ${action}`));
    this.#overloaded = new Tally((calls) => logger.warn(`tollgate: overloaded: refused ${calls}`));
    this.#withoutPolicy = new Tally((calls) =>
      logger.warn(`tollgate: the node has rejected a file and lacks the policy of ${calls}; ${action}`));
    this.forfeited = new Tally((calls) =>
      logger.warn(`tollgate: no refund for ${calls} abandoned before the response; ` +
        'time handlers out before a proxy gives up'));
    keepSpares(urls.length + 1);
  }

  /**
   * Posts the JSON text `body`. Resolves to the response with its parsed `json`, to `OVERLOADED`, or to null if the call
   * is unavailable. `maxWaitMs` is how long the node may hold the response. `headers` holds further header lines.
   *
   * An `adjustment` goes only to its `pool`, and resolves to null without a response; if it may have arrived, `onLost`
   * is called. With `isFirst` it ends after the timeout even if the node is alive, so that it can be repeated.
   */
  post(path, body, { maxWaitMs, peek = false, adjustment = null, headers = '' }) {
    return new Promise((resolve, reject) => {
      const length = Buffer.byteLength(body);
      // The node may reset the connection instead of reading such a body.
      if (length > MAX_BODY_BYTES) throw new RequestError(413, 'the request is larger than 1 MiB');
      const waitMs = maxWaitMs ?? 0;
      const expiresAt = adjustment?.expiresAt ?? this.expiry() + waitMs;
      const call = {
        path, headers, body, length, maxWaitMs, waitMs, peek, adjustment, expiresAt, resolve, reject,
        needsProbe: false, lostAt: null, next: null,
      };
      this.#repeats += REPEATS_PER_CALL;
      // A call that waits for its turn takes no slot, so that it cannot hold up other calls.
      if (waitMs > 0) this.#attempt(call);
      else if ((this.#active < MAX_ACTIVE_CALLS && !this.#firstQueued) || !this.pools.some(isUp)) this.#start(call);
      else if (this.#queued < MAX_QUEUED_CALLS || adjustment) this.#enqueue(call);
      else this.#refuse(call);
    });
  }

  /** When a call that starts now gives up on a live node. */
  expiry() {
    return performance.now() + this.#timeoutMs + MAX_OVERTIME_MS;
  }

  get hasUndelivered() {
    return this.#undelivered > 0;
  }

  countUndelivered() {
    this.#undelivered += 1;
  }

  close() {
    for (const pool of this.pools) {
      pool.health.reset();
      pool.closeIdle();
    }
    this.unavailable.flush();
    this.#overloaded.flush();
    this.#withoutPolicy.flush();
    this.forfeited.flush();
  }

  #enqueue(call) {
    if (this.#firstQueued) this.#lastQueued.next = call;
    else this.#firstQueued = call;
    this.#lastQueued = call;
    this.#queued += 1;
  }

  #start(call) {
    if (this.#attempt(call)) this.#active += 1;
  }

  /** Frees the slot of a finished call for the queued ones. They need no timer, because active calls expire first. */
  #release(call) {
    if (call.maxWaitMs > 0) return;
    this.#active -= 1;
    while (this.#firstQueued && this.#active < MAX_ACTIVE_CALLS) {
      const queued = this.#firstQueued;
      this.#firstQueued = queued.next;
      this.#queued -= 1;
      queued.next = null;
      if (performance.now() > queued.expiresAt && this.pools.some(isUp)) this.#refuse(queued);
      else this.#start(queued);
    }
  }

  /** Sends the call to the best node that is up. Ends it and returns false if there is none. */
  #attempt(call) {
    const isOther = (pool) => isUp(pool) && pool !== call.lostAt;
    const pool = call.adjustment?.pool ??
      this.pools.find((each) => isOther(each) && !each.health.slow) ?? this.pools.find(isOther) ?? call.lostAt;
    if (!pool || pool.health.down) {
      if (this.pools.some(({ health }) => health.isStale)) this.#refuse(call);
      else this.#giveUp(call);
      return false;
    }
    const unchecked = Math.min(this.#unchecked, MAX_UNCHECKED_PER_CALL);
    this.#unchecked -= unchecked;
    const undelivered = Math.min(this.#undelivered, MAX_UNCHECKED_PER_CALL);
    this.#undelivered -= undelivered;
    const reports =
      (unchecked ? `tollgate-unchecked: ${unchecked}\r\n` : '') +
      (undelivered ? `tollgate-undelivered: ${undelivered}\r\n` : '');
    const query = call.maxWaitMs === undefined ? '' : `?max_wait_ms=${call.waitMs}`;
    const request =
      `POST ${call.path}${query} HTTP/1.1\r\n${pool.headers}${call.headers}` +
      `${reports}content-length: ${call.length}\r\n\r\n${call.body}`;
    const mayShare = this.#batches && call.path.startsWith('/v1/check') && !query && !reports && !call.lostAt;
    pool.send(call, request, mayShare, (error, response) => {
      if (error) this.#unchecked += unchecked;
      // A node reads no report from a call that it does not authorize.
      if (error || response.status === 401 || response.status === 403) {
        this.#undelivered += undelivered;
      }
      if (response?.lacksPolicy) this.#giveUp(call, this.#withoutPolicy);
      else if (!error) call.resolve(response);
      else if (!(error instanceof TransportError)) call.reject(new RequestError(undefined, `${pool.url}: ${error.message}`));
      else if (this.#recover(call, pool, error)) return;
      this.#release(call);
    });
    return true;
  }

  /** Sends a failed call again and returns true, or ends it. */
  #recover(call, pool, error) {
    const { sent, isDown, isShortage } = error;
    // A call expires as long after the end of its wait as a new call does after now.
    call.waitMs = call.maxWaitMs ? Math.max(Math.ceil(call.expiresAt - this.expiry()), 0) : 0;
    call.needsProbe = sent || !isDown;
    if (sent) call.adjustment?.onLost();
    const hasTime = performance.now() < call.expiresAt;
    const mayRetry = sent ? hasTime && !call.adjustment && this.#takeRepeat(call, pool, error) : hasTime && !isShortage;
    if (mayRetry || (isDown && !sent)) return this.#attempt(call);
    if (isDown) this.#giveUp(call);
    else this.#refuse(call);
    return false;
  }

  /** A check is repeated once, but a waiting one after each node that goes down, and an overtaken one each time. */
  #takeRepeat(call, pool, { isDown, isOvertaken }) {
    const isFirst = !call.lostAt;
    call.lostAt = pool;
    if (isDown && call.waitMs > 0) return pool.mayWithdraw;
    if (!pool.withdraws || isDown) return pool.withdraws && isFirst;
    // This needs no budget: it happens once in a timeout, and only while the nodes that answer have no backlog.
    if (isOvertaken) return true;
    if (!isFirst || this.#repeats < 1) return false;
    this.#repeats = Math.min(this.#repeats, MAX_REPEATS) - 1;
    return true;
  }

  #giveUp(call, tally = this.unavailable) {
    this.#pacer.run(() => call.resolve(null));
    if (call.adjustment) return;
    if (!call.peek && !this.#failClosed) this.#unchecked += 1;
    tally.add();
  }

  #refuse(call) {
    call.resolve(call.adjustment ? null : OVERLOADED);
    if (!call.adjustment) this.#overloaded.add();
  }
}

module.exports = { Transport };
