'use strict';
// One persistent HTTP/1.1 connection to a node, with one request at a time.

const net = require('node:net');
const tls = require('node:tls');

const { parseResponse } = require('./response');
const { tlsMistake } = require('./tls');

// All connections read into one buffer, which bypasses the socket's stream. Each read is copied before the next.
const READ_BUFFER = Buffer.allocUnsafe(64 * 1024);

/** A request got no response. If `sent` is true, the node may have counted it. */
class TransportError extends Error {
  constructor(message, sent) {
    super(message);
    this.sent = sent;
  }
}

class Connection {
  /** False once the connection cannot carry another request. */
  open = true;
  /** When the pool last gave the connection a request. It has been idle for no longer than since then. */
  usedAt = 0;

  #socket;
  #connected = false;
  #exchange = null;
  #partial = '';

  /** `address` holds the options of `net.connect`, or of `tls.connect` if it has a `secureContext`. */
  constructor(address) {
    const onread = { buffer: READ_BUFFER, callback: (length) => this.#read(READ_BUFFER.toString('latin1', 0, length)) };
    this.#socket = (address.secureContext ? tls : net).connect({ ...address, onread }).setNoDelay();
    this.#socket.on(address.secureContext ? 'secureConnect' : 'connect', () => {
      this.#connected = true;
      // Each further address of a host name gets a new handle, which the first `unref` did not reach.
      this.#socket.unref();
      if (this.#exchange) this.#socket.write(this.#exchange.request);
    });
    this.#socket.on('error', (error) => {
      const mistake = tlsMistake(this.#socket, error);
      if (mistake) this.#fail(new Error(mistake));
      else this.close(error.code ?? error.message);
    });
    this.#socket.on('end', () => this.close('the node closed the connection'));
    // An idle connection must not keep the process alive. During a call, the watchdog's timer does.
    this.#socket.unref();
  }

  /**
   * Sends `request` and calls `done(error, response)` once. Any error but a `TransportError` is a mistake in the set-up.
   * Elapsed time is subtracted from `budget.remainingMs`, of which connecting may use `connectMs`.
   */
  send(request, budget, connectMs, done) {
    this.#exchange = { request, budget, connectMs, done, started: false };
    if (this.#connected) this.#socket.write(request);
  }

  get busy() {
    return this.#exchange !== null;
  }

  /** Charges one tick of the watchdog to the request, and fails the request if its time is up. */
  tick(elapsedMs) {
    const exchange = this.#exchange;
    // The first tick covers time before the request began.
    if (!exchange.started) {
      exchange.started = true;
      return;
    }
    exchange.budget.remainingMs -= elapsedMs;
    exchange.connectMs -= elapsedMs;
    if (!this.#connected && exchange.connectMs <= 0) this.close('connecting timed out');
    else if (exchange.budget.remainingMs <= 0) this.close('the request timed out');
  }

  /** Closes the connection, and fails its request with `cause`. */
  close(cause) {
    this.#destroy();
    if (this.#exchange) this.#finish(new TransportError(cause, this.#connected));
  }

  #fail(error) {
    this.#destroy();
    if (this.#exchange) this.#finish(error);
  }

  #read(chunk) {
    // An unrequested response must never be taken for the decision of the next request.
    if (!this.#exchange) {
      this.#destroy();
      return;
    }
    const text = this.#partial + chunk;
    let response;
    try {
      response = parseResponse(text);
    } catch (error) {
      this.#fail(error);
      return;
    }
    this.#partial = response ? '' : text;
    if (response?.closes) this.#destroy();
    if (response) this.#finish(null, response);
  }

  #destroy() {
    this.open = false;
    this.#socket.destroy();
  }

  #finish(error, response) {
    const { done } = this.#exchange;
    this.#exchange = null;
    done(error, response);
  }
}

/**
 * Times out the requests of many connections with one timer.
 *
 * It counts ticks instead of reading the clock. A blocked event loop then costs a request one tick, so an overloaded
 * application does not mistake its own delay for an outage and stop limiting just when it needs the limit.
 */
class Watchdog {
  #connections = new Set();
  #timer = null;
  #tickMs;
  #keepsProcessAlive;

  constructor(timeoutMs, { keepsProcessAlive }) {
    this.#tickMs = Math.min(Math.ceil(timeoutMs / 20), 25);
    this.#keepsProcessAlive = keepsProcessAlive;
  }

  /** Sends a request as `Connection.send` does, and enforces its time limits. */
  send(connection, request, budget, connectMs, done) {
    this.#connections.add(connection);
    if (!this.#timer) {
      this.#timer = setInterval(() => this.#tick(), this.#tickMs);
      if (!this.#keepsProcessAlive) this.#timer.unref();
    }
    connection.send(request, budget, connectMs, done);
  }

  #tick() {
    // A connection leaves the set here and not after each response, because a set reallocates whenever it empties.
    for (const connection of this.#connections) {
      if (connection.busy) connection.tick(this.#tickMs);
      if (!connection.busy) this.#connections.delete(connection);
    }
    if (this.#connections.size > 0) return;
    clearInterval(this.#timer);
    this.#timer = null;
  }
}

module.exports = { Connection, TransportError, Watchdog };
