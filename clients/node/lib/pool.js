'use strict';
// The connections to one node, and whether that node is marked down.

const net = require('node:net');
const { performance } = require('node:perf_hooks');

const { Connection, TransportError, Watchdog } = require('./connection');

const MAX_IDLE_CONNECTIONS = 64;
// The node closes a connection after 75 seconds without a request.
const MAX_IDLE_MS = 60_000;
const PROBE_INTERVAL_MS = 100;
// A larger body needs room in the node's request budget.
const SMALL_BODY_BYTES = 4 << 10;

class Pool {
  /** While this is true, calls skip the node and a background probe waits for it to be ready. */
  down = false;

  #address;
  #timeoutMs;
  #logger;
  #idle = [];
  #calls;
  #probes;
  #stopProbing = () => {};

  constructor(url, { timeoutMs, logger, secureContext }) {
    const { address, host } = parseUrl(url, secureContext);
    this.url = url;
    this.host = host;
    this.#address = address;
    this.#timeoutMs = timeoutMs;
    this.#logger = logger;
    this.#calls = new Watchdog(timeoutMs, { keepsProcessAlive: true });
    this.#probes = new Watchdog(timeoutMs, { keepsProcessAlive: false });
  }

  /** Sends a request as `Connection.send` does. A `TransportError` marks the node down. */
  send(request, budget, connectMs, done) {
    const now = performance.now();
    const connection = this.#takeIdle(now) ?? new Connection(this.#address);
    connection.usedAt = now;
    this.#calls.send(connection, request, budget, connectMs, (error, response) => {
      // A node whose request budget is exhausted closes the connection unannounced.
      const isClosing = response?.status === 503 && Buffer.byteLength(request) > SMALL_BODY_BYTES;
      if (error instanceof TransportError) this.markDown(error.message);
      else if (isClosing) connection.close();
      else this.#putIdle(connection);
      done(error, response);
    });
  }

  markDown(cause) {
    if (this.down) return;
    this.down = true;
    this.#closeIdle();
    this.#probe();
    this.#logger.warn(`tollgate: ${this.url} is down: ${cause}`);
  }

  /** Closes idle connections, stops probing and forgets that the node was down. */
  reset() {
    this.down = false;
    this.#stopProbing();
    this.#closeIdle();
  }

  #probe() {
    const connection = new Connection(this.#address);
    const request = `GET /readyz HTTP/1.1\r\nhost: ${this.host}\r\n\r\n`;
    this.#stopProbing = () => connection.close('the client was closed');
    this.#probes.send(connection, request, { remainingMs: this.#timeoutMs }, Infinity, (error, response) => {
      connection.close();
      if (!this.down) return;
      // If another program has the port, or the certificate is wrong, calls must reach it, so that the mistake is raised.
      if (error ? !(error instanceof TransportError) : response.status < 500) {
        this.down = false;
        this.#logger.warn(`tollgate: ${this.url} is back`);
      } else {
        const timer = setTimeout(() => this.#probe(), PROBE_INTERVAL_MS).unref();
        this.#stopProbing = () => clearTimeout(timer);
      }
    });
  }

  #takeIdle(now) {
    for (let connection; (connection = this.#idle.pop()); connection.close()) {
      if (connection.open && now - connection.usedAt < MAX_IDLE_MS) return connection;
    }
    return undefined;
  }

  #putIdle(connection) {
    if (connection.open && !this.down && this.#idle.length < MAX_IDLE_CONNECTIONS) this.#idle.push(connection);
    else connection.close();
  }

  #closeIdle() {
    for (const connection of this.#idle.splice(0)) connection.close();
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

module.exports = { Pool, SMALL_BODY_BYTES };
