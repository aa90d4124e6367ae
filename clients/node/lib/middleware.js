'use strict';
// Middleware for Express and `node:http`. It describes the request as received, and the node derives the attributes.

const net = require('node:net');

const { Client, checkRequest } = require('./client');
const { waitOutDelay } = require('./decision');
const { describe } = require('./describe');
const { RequestError } = require('./errors');
const { checkOptions, presentAttributes } = require('./validate');

const MAX_TRUSTED_PROXIES = 256;
// Node.js keeps this many header lines unless the server sets `maxHeadersCount`.
const DEFAULT_MAX_HEADERS = 1000;

const TOO_LARGE = { status: 431, error: 'request_too_large', message: 'The request is too large' };
const UNDECIDED = { status: 503, error: 'temporarily_undecided', message: 'Temporarily unavailable, retry in 1 second' };
const FAILED = { status: 500, error: 'internal_error', message: 'Internal server error' };

function rateLimit(options) {
  const admit = admission(options);
  return function tollgate(request, response, next) {
    admit(request, response).then(
      (admitted) => admitted && next(),
      // Express would send the `status` of a RequestError, such as 404, to the end user.
      (error) => next(error instanceof RequestError ? new Error(error.message, { cause: error }) : error || new Error()),
    );
  };
}

function withRateLimit(handler, options) {
  if (typeof handler !== 'function') throw new TypeError('the handler must be a function');
  const admit = admission(options);
  return (request, response) =>
    admit(request, response).then(
      (admitted) => (admitted ? handler(request, response) : undefined),
      (error) => {
        console.error(error);
        refuse(response, FAILED);
      },
    );
}

/** Returns a function that either resolves to true or has responded to the request itself. */
function admission(options = {}) {
  checkOptions(options, ['client', 'policy', 'trustedProxies', 'attributes']);
  const { policy, trustedProxies, attributes } = options;
  if (policy !== undefined && typeof policy !== 'string') throw new TypeError('policy must be a string');
  if (attributes !== undefined && typeof attributes !== 'function') throw new TypeError('attributes must be a function');
  if (trustedProxies !== undefined) checkNetworks(trustedProxies);
  const client = options.client instanceof Client ? options.client : new Client(options.client);

  return async (request, response) => {
    const peer = peerAddress(request.socket);
    if (!peer) {
      response.destroy();
      return false;
    }
    if (mayHaveLostHeaders(request)) return refuse(response, TOO_LARGE);
    const description = {
      policy,
      peer,
      ...describe(request),
      trusted_proxies: trustedProxies,
      attributes: attributes && wellFormed(presentAttributes((await attributes(request)) ?? {})),
    };
    return enforce(client, description, request, response);
  };
}

async function enforce(client, description, request, response) {
  let result;
  try {
    result = await client[checkRequest](description);
  } catch (error) {
    if (error instanceof RequestError && error.status === 413) return refuse(response, TOO_LARGE);
    throw error;
  }
  const { decision, response: fromNode } = result;
  request.tollgate = decision;
  // Other middleware, such as a timeout, may have responded in the meantime.
  if (response.headersSent) return false;
  for (const name in decision.headers) response.setHeader(name, decision.headers[name]);
  if (!decision.allowed) return refuse(response, fromNode ? { ...fromNode.json, status: fromNode.status } : UNDECIDED);
  if (decision.delayMs > 0) await waitOutDelay(decision);
  return true;
}

function refuse(response, { status, error, message }) {
  if (response.headersSent) return false;
  const body = JSON.stringify({ error, message });
  response.writeHead(status, { 'content-type': 'application/json', 'content-length': Buffer.byteLength(body) });
  response.end(body);
  return false;
}

/**
 * Returns undefined if the end user has disconnected. Node.js then reports no address, as it does for a unix socket.
 * Confusing the two would let an end user run a handler as 127.0.0.1 by resetting the connection.
 */
function peerAddress(socket) {
  if (socket.remoteAddress) return socket.remoteAddress.split('%', 1)[0];
  return socket.destroyed || socket.localAddress ? undefined : '127.0.0.1';
}

/** Node.js silently drops the last of too many headers, which may be the address that a proxy appended. */
function mayHaveLostHeaders(request) {
  const max = request.socket.server?.maxHeadersCount ?? DEFAULT_MAX_HEADERS;
  return max > 0 && request.rawHeaders?.length >= 2 * max;
}

/** Replaces unpaired surrogates, which a parsed JSON body can contain and the node rejects. */
function wellFormed(attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'string') attributes[name] = value.replace(/\p{Surrogate}/gu, '\ufffd');
  }
  return attributes;
}

function checkNetworks(networks) {
  if (!Array.isArray(networks) || networks.length > MAX_TRUSTED_PROXIES) {
    throw new TypeError(`trustedProxies must be an array of at most ${MAX_TRUSTED_PROXIES} addresses or networks`);
  }
  for (const network of networks) {
    const [, address = '', prefix = 0] = /^([^/%]+)(?:\/(\d{1,3}))?$/.exec(network) ?? [];
    const version = net.isIP(address);
    if (version === 0 || Number(prefix) > (version === 4 ? 32 : 128)) {
      throw new TypeError(`invalid trusted proxy "${network}"; expected an address or a network such as 10.0.0.0/8`);
    }
  }
}

module.exports = { rateLimit, withRateLimit };
