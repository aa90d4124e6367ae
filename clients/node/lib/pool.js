'use strict';
// The connections to one node, and the calls that are using them or waiting for one.

const net = require('node:net');
const { performance } = require('node:perf_hooks');

const { Connection, TransportError } = require('./connection');
const { Health } = require('./health');
const { parseBody } = require('./response');

const MAX_IDLE_CONNECTIONS = 64;
// The node closes a connection after 75 seconds without a request.
const MAX_IDLE_MS = 60_000;
// A larger body needs room in the node's request budget.
const SMALL_BODY_BYTES = 4 << 10;
// The part of the timeout after which a silent node is probed.
const SILENCE_SHARE = 0.2;

class Pool {
  #timeoutMs;
  #onSlowConnect;
  #idle = [];
  // The attempt that each connection carries, or null once it has ended.
  #attempts = new Map();
  // Attempts that a local shortage has left without a connection.
  #parked = [];
  #timer = null;
  #silentMs = 0;
  #responses = 0;

  constructor(url, { timeoutMs, logger, secureContext, onSlowConnect }) {
    const { address, host } = parseUrl(url, secureContext);
    this.url = url;
    this.host = host;
    this.address = address;
    this.tickMs = Math.min(Math.ceil(timeoutMs / 20), 25);
    this.health = new Health(this, { timeoutMs, logger });
    this.#timeoutMs = timeoutMs;
    this.#onSlowConnect = onSlowConnect;
  }

  /** Sends the `request` of a transport's `call`, and calls `done` as `Connection.send` does. */
  send(call, request, done) {
    // The first tick covers time before the attempt began.
    const attempt = { call, request, done, ageMs: -this.tickMs, error: null };
    this.#timer ??= setInterval(() => this.#tick(), this.tickMs);
    this.#dispatch(attempt, this.takeIdle() ?? new Connection(this.address));
  }

  takeIdle() {
    const now = performance.now();
    for (let connection; (connection = this.#idle.pop()); connection.close()) {
      if (!connection.open || now - connection.usedAt >= MAX_IDLE_MS) continue;
      connection.usedAt = now;
      return connection;
    }
    return undefined;
  }

  putIdle(connection) {
    if (!connection.open || this.health.down || this.#idle.length === MAX_IDLE_CONNECTIONS) connection.close();
    else if (this.#parked.length > 0) this.#dispatch(this.#parked.shift(), connection);
    else this.#idle.push(connection);
  }

  closeIdle() {
    for (const connection of this.#idle.splice(0)) connection.close();
  }

  #dispatch(attempt, connection) {
    this.#attempts.set(connection, attempt);
    connection.send(attempt.request, (error, response) => {
      // The next tick deletes the entry, because a map reallocates whenever it empties.
      this.#attempts.set(connection, null);
      if (!error) this.#receive(attempt, connection, response);
      else if (!(error instanceof TransportError)) attempt.done(error);
      else if (error.isShortage && !error.sent) this.#park(attempt, error);
      else this.#lose(attempt, error);
    });
  }

  #receive(attempt, connection, { status, head, body }) {
    const json = parseBody(body);
    const isLarge = attempt.call.length > SMALL_BODY_BYTES;
    // A node whose request budget is exhausted closes the connection unannounced.
    if (status === 503 && isLarge) connection.close();
    else this.putIdle(connection);
    // A healthy node declines an adjustment that it cannot deliver, and a body that exceeds its request budget.
    const isDeclined = status === 503 && typeof json?.detail === 'string' && (isLarge || attempt.call.adjustment);
    const lacksPolicy = status === 503 && json?.field === 'policy';
    if (status >= 500 && typeof json?.allowed !== 'boolean' && !isDeclined && !lacksPolicy) {
      this.#lose(attempt, new TransportError(`status ${status}`, true));
    } else {
      this.health.responses += 1;
      attempt.done(null, { url: this.url, status, head, body, json, lacksPolicy });
    }
  }

  #park(attempt, error) {
    const connection = this.takeIdle();
    attempt.error = error;
    if (connection) this.#dispatch(attempt, connection);
    else this.#parked.push(attempt);
  }

  /** Ends an attempt once a probe has shown whether the node is down. An adjustment is repeated either way. */
  #lose({ call, done }, error) {
    if (call.adjustment && error.sent) done(error);
    else this.health.confirm((isDown) => done(Object.assign(error, { isDown })));
  }

  #tick() {
    const now = performance.now();
    this.#silentMs = this.#responses === this.health.responses ? this.#silentMs + this.tickMs : 0;
    this.#responses = this.health.responses;
    for (const [connection, attempt] of this.#attempts) {
      if (attempt) this.#watch(attempt, connection, now);
      else this.#attempts.delete(connection);
    }
    for (const attempt of this.#parked.splice(0)) {
      if (this.#attempts.size > 0 && !this.health.down && now < attempt.call.expiresAt) this.#parked.push(attempt);
      else this.#lose(attempt, attempt.error);
    }
    // The timer also keeps the process alive.
    if (this.#attempts.size > 0 || this.health.hasWaiters) return;
    clearInterval(this.#timer);
    this.#timer = null;
  }

  /** Lets a call wait for as long as its node is alive. */
  #watch(attempt, connection, now) {
    const { waitMs, expiresAt, adjustment } = attempt.call;
    attempt.ageMs += this.tickMs;
    const lateMs = attempt.ageMs - (connection.connected ? waitMs : 0);
    // A node that is leaving is marked down, but still answers the calls that it has.
    const isOver = connection.connected
      ? lateMs >= this.#timeoutMs && (this.health.down || adjustment?.isFirst)
      : this.health.down;
    if (isOver || now > expiresAt) {
      connection.close('the request timed out');
    } else if (Math.min(lateMs, this.#silentMs) >= SILENCE_SHARE * this.#timeoutMs) {
      if (connection.connected) this.health.suspect();
      else this.#onSlowConnect();
    }
  }
}

/** Returns the address for a `Connection` and the value of the Host header. */
function parseUrl(text, secureContext) {
  // A password or a query may hold a token.
  const shown = String(text).replace(/(\/\/|^)[^/].*@/s, '$1***@').replace(/\?.*/s, '?***');
  const invalid = () =>
    new TypeError(`invalid Tollgate URL "${shown}"; expected http://HOST:PORT, https://HOST:PORT or unix:///PATH`);
  if (typeof text !== 'string') throw invalid();
  if (/^unix:\/\/\/[^\0]+$/.test(text)) return { address: { path: text.slice('unix://'.length) }, host: 'localhost' };
  let url;
  try {
    url = new URL(text);
  } catch {
    throw invalid();
  }
  if (!/^https?:$/.test(url.protocol) || url.href !== `${url.origin}/`) throw invalid();
  const host = url.hostname.replace(/^\[|\]$/g, '');
  if (url.protocol === 'http:') return { address: { host, port: Number(url.port || 80) }, host: url.host };
  // `tls.connect` sends no server name by itself, and an address may not be one.
  const servername = net.isIP(host) ? undefined : host;
  return { address: { host, port: Number(url.port || 443), servername, secureContext }, host: url.host };
}

module.exports = { Pool };
