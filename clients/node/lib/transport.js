'use strict';
// Sends a call to the first node that is up, and never repeats one that a node may have counted.

const { performance } = require('node:perf_hooks');

const { TransportError } = require('./connection');
const { RequestError } = require('./errors');
const { Pool, SMALL_BODY_BYTES } = require('./pool');
const { parseBody } = require('./response');

const MAX_BODY_BYTES = 1 << 20;
// Without this bound, a burst of calls would open enough connections to overflow the node's listen queue or this
// process's file limit. That looks like an outage, so the burst would pass unlimited.
const MAX_ACTIVE_CALLS = 256;
// How long a call may be queued behind the active ones, as a multiple of the timeout.
const MAX_QUEUE_TIMEOUTS = 4;
const WARNING_INTERVAL_MS = 1000;

class Transport {
  #pools;
  #timeoutMs;
  #logger;
  #commonHeaders;
  #unavailableAction;
  #active = 0;
  // A linked list, because Array.prototype.shift takes linear time on long arrays.
  #firstQueued = null;
  #lastQueued = null;
  #unreported = 0;
  #warningTimer = null;

  constructor(urls, { timeoutMs, token, logger, failClosed, secureContext }) {
    this.#pools = urls.map((url) => new Pool(url, { timeoutMs, logger, secureContext }));
    this.#timeoutMs = timeoutMs;
    this.#logger = logger;
    this.#commonHeaders = `content-type: application/json\r\n${token ? `authorization: Bearer ${token}\r\n` : ''}`;
    this.#unavailableAction = failClosed ? 'failing closed' : 'failing open';
  }

  /**
   * Posts the JSON text `body`. Resolves to the response with its parsed `json`, or to null if the call is unavailable.
   * `waitMs` is how long the node may hold the response. `headers` holds further header lines.
   */
  post(path, body, { waitMs = 0, isAdjustment = false, headers = '' }) {
    return new Promise((resolve, reject) => {
      const length = Buffer.byteLength(body);
      // The node may reset the connection instead of reading such a body, which would look like an outage.
      if (length > MAX_BODY_BYTES) throw new RequestError(413, 'the request is larger than 1 MiB');
      const remainingMs = this.#timeoutMs + waitMs;
      const call = {
        path, headers, body, length, waitMs, remainingMs, isAdjustment, resolve, reject, queuedAt: 0, next: null,
      };
      // A call that waits for its turn takes no slot, so that it cannot hold up other calls.
      if (waitMs > 0) this.#attempt(call, 0);
      else if (this.#active < MAX_ACTIVE_CALLS && !this.#firstQueued) this.#start(call);
      else this.#enqueue(call);
    });
  }

  close() {
    for (const pool of this.#pools) pool.reset();
  }

  #enqueue(call) {
    call.queuedAt = performance.now();
    if (this.#firstQueued) this.#lastQueued.next = call;
    else this.#firstQueued = call;
    this.#lastQueued = call;
  }

  #start(call) {
    if (this.#attempt(call, 0)) this.#active += 1;
  }

  /** Frees the slot of a finished call for the queued ones. */
  #release(call) {
    if (call.waitMs > 0) return;
    this.#active -= 1;
    while (this.#firstQueued && this.#active < MAX_ACTIVE_CALLS) {
      const queued = this.#firstQueued;
      this.#firstQueued = queued.next;
      if (performance.now() - queued.queuedAt > MAX_QUEUE_TIMEOUTS * this.#timeoutMs) this.#giveUp(queued);
      else this.#start(queued);
    }
  }

  /** Sends the call to the first node from index `from` that is up. Gives up and returns false if there is none. */
  #attempt(call, from) {
    let index = -1;
    let candidates = 0;
    for (let at = this.#pools.length - 1; at >= from; at--) {
      if (this.#pools[at].down) continue;
      index = at;
      candidates += 1;
    }
    if (candidates === 0 || call.remainingMs <= call.waitMs) {
      this.#giveUp(call);
      return false;
    }
    const pool = this.#pools[index];
    const request =
      `POST ${call.path} HTTP/1.1\r\nhost: ${pool.host}\r\n${this.#commonHeaders}${call.headers}` +
      `content-length: ${call.length}\r\n\r\n${call.body}`;
    pool.send(request, call, (call.remainingMs - call.waitMs) / candidates, (error, response) => {
      if (!error) this.#receive(call, pool, response);
      else if (!(error instanceof TransportError)) call.reject(new RequestError(undefined, `${pool.url}: ${error.message}`));
      else if (error.sent) this.#giveUp(call);
      else if (this.#attempt(call, index + 1)) return;
      this.#release(call);
    });
    return true;
  }

  #receive(call, pool, { status, head, body }) {
    const json = parseBody(body);
    // A healthy node declines an adjustment that it cannot deliver, and a body that exceeds its request budget.
    // End users choose the size of a request, so that must not fail open.
    const isDeclined =
      status === 503 && typeof json?.detail === 'string' && (call.isAdjustment || call.length > SMALL_BODY_BYTES);
    if (status >= 500 && typeof json?.allowed !== 'boolean' && !isDeclined) {
      if (!call.isAdjustment) pool.markDown(`status ${status}`);
      this.#giveUp(call);
    } else {
      call.resolve({ url: pool.url, status, head, body, json });
    }
  }

  #giveUp(call) {
    call.resolve(null);
    this.#unreported += 1;
    if (!this.#warningTimer) this.#warn();
  }

  #warn() {
    const count = this.#unreported;
    this.#unreported = 0;
    this.#warningTimer = count > 0 ? setTimeout(() => this.#warn(), WARNING_INTERVAL_MS).unref() : null;
    if (count === 0) return;
    const calls = count === 1 ? '1 call' : `${count} calls`;
    this.#logger.warn(`tollgate: no node responded to ${calls}; ${this.#unavailableAction}`);
  }
}

module.exports = { Transport };
