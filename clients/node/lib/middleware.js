'use strict';
// Middleware for Express and `node:http`. It describes the request as received, and the node derives the attributes.

const { Client, checkRequest, holdPermit, internals, isOff, refundLimits } = require('./client');
const { waitOutDelay } = require('./decision');
const { describe } = require('./describe');
const { RequestError } = require('./errors');
const { Fields } = require('./fields');
const { holdUntilEnd } = require('./permit');
const { checkProxies } = require('./proxies');
const { wantedReports, warningOf } = require('./response');
const { sleepInBackground } = require('./timers');
const { meterUpload } = require('./upload');
const { MAX_TIMER_MS, checkOptions, limitFields, limitIdentity, presentAttributes } = require('./validate');

const FUNCTION_OPTIONS = ['attributes', 'skip', 'onRefusal', 'onDecision'];
const MAX_WARNINGS = 64;
// How many timeouts a handler's error waits for the refunds and releases.
const HOLD_TIMEOUTS = 2;
// What a server's own timeout stands for.
const TIMEOUT_STATUSES = [500, 503, 504];
// The statuses that mean a timeout.
const TIMEOUT_SIGNS = [408, 503, 504];
// Node.js keeps this many header lines unless the server sets `maxHeadersCount`.
const DEFAULT_MAX_HEADERS = 1000;

const JSON_HEADERS = { 'content-type': 'application/json', 'cache-control': 'no-store' };
const PAGE_HEADERS = { 'content-type': 'text/html; charset=utf-8', 'cache-control': 'no-store' };

const TOO_LARGE = { status: 431, error: 'invalid_request', message: 'The request is too large' };
const LOCATION_PATH = /^(?:https?:\/\/[^/]*)?(\/[^?#]*)/;
const INVALID = { status: 400, error: 'invalid_request', message: 'The request is invalid' };
const FAILED = { status: 500, error: 'internal_error', message: 'Internal server error' };

/**
 * The key under which a response holds the decision whose headers it has, the limiters that have admitted its request,
 * and their functions that refund by status and release a permit. It is one key, because Express changes each
 * response's prototype, which makes a new property slow.
 */
const checks = Symbol('checks');

function rateLimit(options) {
  const limiter = new Limiter(options);
  return function tollgate(request, response, next) {
    limiter.admit(request, response).then(
      (admitted) => admitted && next(),
      (error) => next(withoutStatus(error)),
    );
  };
}

/** @type {typeof import('..').requestCheck} */
function requestCheck(options) {
  const limiter = new Limiter(options);
  return (request, response) => limiter.admit(request, response).catch((error) => Promise.reject(withoutStatus(error)));
}

/** A framework would send the `status` of a callback's RequestError, such as 404, to the end user. */
function withoutStatus(error) {
  return error instanceof RequestError ? new Error(error.message, { cause: error }) : error || new Error();
}

function withRateLimit(handler, options) {
  if (typeof handler !== 'function') throw new TypeError('the handler must be a function');
  const limiter = new Limiter(options);
  return (request, response) =>
    limiter.admit(request, response).then(
      (admitted) => (admitted ? runHandler(handler, request, response, limiter.holdMs) : undefined),
      (error) => {
        console.error(error);
        refuse(response, FAILED);
      },
    );
}

/** An error of the handler may end the process, so the refunds and releases come first. */
async function runHandler(handler, request, response, holdMs) {
  try {
    return await handler(request, response);
  } catch (error) {
    const { releasers, refunders } = response[checks];
    const releases = releasers.map((releasePermit) => releasePermit());
    const refunds = response.headersSent ? [] : refunders.map((refund) => refund(500));
    await Promise.race([Promise.all([...refunds, ...releases]), sleepInBackground(holdMs)]);
    throw error;
  }
}

class Limiter {
  #options;
  #client;
  #failureStatuses;
  #warned = new Set();
  #known = { fields: new Fields('') };
  /** Whether any decision has been refundable; undefined before the first. */
  #hasRefunds;

  constructor(options = {}) {
    checkOptions(options, ['client', 'policy', 'limit', 'cost', 'trustedProxies', 'failureStatuses', ...FUNCTION_OPTIONS]);
    const { client, policy, limit, cost, trustedProxies, failureStatuses = [] } = options;
    if (policy !== undefined && typeof policy !== 'string') throw new TypeError('policy must be a string');
    if (limit !== undefined && (limit?.name === undefined || limit.limit === undefined)) {
      throw new TypeError("limit must be an object such as { name: 'search', limit: 60, window: '1m' }");
    }
    if (limit !== undefined && policy !== undefined) throw new TypeError('give either policy or limit, not both');
    if (limit !== undefined) checkPeriod(limit);
    if (typeof cost !== 'function') validCost(cost);
    this.#failureStatuses = validStatuses(failureStatuses);
    if (limit !== undefined && failureStatuses.length > 0) {
      throw new TypeError('failureStatuses needs a policy with count = "failures", not an inline limit');
    }
    // Options are read by name, because they may be inherited, as the methods of a class are.
    this.#options = { policy, limit, trustedProxies, cost: typeof cost === 'function' ? cost.bind(options) : cost };
    for (const name of FUNCTION_OPTIONS) {
      if (!['undefined', 'function'].includes(typeof options[name])) throw new TypeError(`${name} must be a function`);
      this.#options[name] = options[name]?.bind(options);
    }
    checkProxies(trustedProxies);
    this.#client = client instanceof Client ? client : new Client(client);
    this.holdMs = Math.min(HOLD_TIMEOUTS * this.#client[internals].timeoutMs, MAX_TIMER_MS);
  }

  /** Resolves to whether the handler may run. If not, the request has a response or its end user has left. */
  async admit(request, response) {
    const { skip, onDecision, onRefusal } = this.#options;
    const earlier = (response[checks] ??= { strictest: null, admissions: [], refunders: [], releasers: [] });
    const hasAdmitted = earlier.admissions.some((one) => one.limiter === this && one.request === request);
    if (hasAdmitted && !response.writableEnded) return true;
    const peer = peerAddress(request.socket);
    // The options' functions may read the body.
    const isSlow = this.#hasRefunds === false ? undefined : meterUpload(request);
    if (skip && (await skip(request))) return true;
    if (!peer) {
      response.destroy();
      return false;
    }
    if (mayHaveLostHeaders(request) && !this.#client[isOff]()) {
      return refuse(response, this.#invalid({ status: 431, detail: 'the request has too many headers' }));
    }
    const charged = earlier.admissions.length > 0 ? this.#charged(request, earlier.admissions) : '';
    const result = await this.#check(request, peer, charged, () => response.headersSent || hasClosed(request, response));
    if (!result) return false;
    if (!result.decision) return refuse(response, result);
    const { decision, response: fromNode } = result;
    this.#hasRefunds ||= result.refunds?.length > 0;
    if (fromNode?.json.permit_id && !this.#hold(request, response, decision, fromNode.json)) return false;
    if (result.hasWaited && hasClosed(request, response)) return false;
    // If earlier limiters have applied every limit, the handler still needs their figures and their ID.
    // eslint-disable-next-line require-atomic-updates
    if (!charged || !decision.allowed || decision.limits.length > 0) request.tollgate = decision;
    if (onDecision) await onDecision(request, decision);
    // Other middleware, such as a timeout, may have responded in the meantime.
    if (response.headersSent) {
      if (decision.allowed) this.#refund(decision, result.refunds ?? [], null, response.statusCode);
      return false;
    }
    setHeadersIfStrictest(response, earlier, decision);
    if (decision.allowed) {
      earlier.admissions.push({ limiter: this, request, decision });
      // An ID has one use, so the outcome of a login goes first.
      if (result.report) onStatus(response, result.report);
      if (result.refunds?.length) {
        this.#refundByStatus(request, response, decision, result.refunds, isSlow ?? meterUpload(request));
      }
      if (decision.delayMs === 0) return true;
      await waitOutDelay(decision);
      const mayRun = !response.headersSent && !hasClosed(request, response);
      if (!mayRun) earlier.releasers.forEach((releasePermit) => releasePermit());
      return mayRun;
    }
    const refusal = fromNode ? { ...fromNode.json, status: fromNode.status } : { ...decision, status: 503 };
    if (!onRefusal) return refuse(response, refusal);
    // eslint-disable-next-line require-atomic-updates
    response.statusCode = refusal.status;
    if (!response.headersSent) response.setHeader('cache-control', 'no-store');
    await onRefusal(request, response, decision);
    return false;
  }

  /**
   * The names of this limiter's limits that earlier limiters have applied to the request, separated by spaces.
   * @param {object} request
   * @param {{ limiter: Limiter, request: object, decision: import('..').Decision }[]} admissions
   */
  #charged(request, admissions) {
    const scope = this.#scope();
    const alike = admissions.filter((one) => one.request === request && one.limiter.#scope() === scope);
    return alike.flatMap(({ decision }) => decision.limits.map(({ name }) => name)).join(' ');
  }

  /** A text that is the same for limiters that apply the same limits. */
  #scope() {
    const { policy = 'default', limit } = this.#options;
    return `${this.#client[internals].urls} ${limitIdentity(limit) ?? policy}`;
  }

  /** @type {(error: { status: number, detail: string }) => object} Logs an invalid request, and returns its refusal. */
  #invalid({ status, detail }) {
    this.#client[internals].invalid.add(detail);
    return status === 400 ? INVALID : TOO_LARGE;
  }

  /** Resolves to a refusal without a `decision` if the request is invalid, and to null if it was abandoned in a wait. */
  async #check(request, peer, charged, isAbandoned) {
    const { policy, limit, cost, trustedProxies, attributes } = this.#options;
    const described = describe(request);
    // Spreading and rest properties take a slow path in V8.
    const body = {
      policy,
      limit: limitFields(limit),
      peer,
      method: described.method,
      trusted_proxies: trustedProxies,
      attributes: attributes && sendable((await attributes(request)) ?? {}, limit !== undefined),
      cost: typeof cost === 'function' ? validCost(await cost(request)) : cost,
    };
    let result;
    try {
      result = await this.#client[checkRequest](body, described, this.#known, charged, isAbandoned);
    } catch (error) {
      if (error instanceof RequestError) return this.#invalid(error);
      throw error;
    }
    if (!result) return null;
    const warning = result.response && warningOf(result.response.head);
    if (warning) this.#warnOnce(warning);
    const { decision, response, hasWaited } = result;
    const wanted = response ? wantedReports(response.head) : undefined;
    const report = response && this.#reporter(decision, wanted, body, described, charged);
    return { decision, response, hasWaited, report, refunds: wanted?.filter((entry) => entry.startsWith('refund ')) };
  }

  /** Holds a permit until the response ends. Returns false if its end user has left during the check. */
  #hold(request, response, decision, admission) {
    const release = this.#client[holdPermit](decision, admission);
    let releasing;
    const end = holdUntilEnd(request, response, () => {
      releasing = release().catch((error) => {
        this.#warnOnce(`the release of a permit was rejected: ${error.message}`, `release ${error.status}`);
      });
    });
    response[checks].releasers.push(() => {
      end();
      return releasing;
    });
    const isClosed = hasClosed(request, response);
    if (isClosed || response.headersSent) end();
    return !isClosed;
  }

  /**
   * Refunds the limits that list the response's status in `refund_statuses`, once. Only a redirect waits for that.
   * @param {import('node:http').IncomingMessage} request
   * @param {any} response
   * @param {import('..').Decision} decision
   * @param {string[]} entries
   * @param {(() => boolean) | null} isSlow
   */
  #refundByStatus({ socket }, response, decision, entries, isSlow) {
    const refund = (/** @type {number} */ status, /** @type {number | string} */ redirect = status) => {
      // An end user must not get a refund by disconnecting, which makes many handlers fail.
      const hasLeft = (socket.destroyed || response.stream?.destroyed) && !response.errored;
      if (hasLeft && entries.splice(0).length > 0) this.#client[internals].forfeited.add();
      return this.#refund(decision, entries, isSlow, status, redirect);
    };
    response[checks].refunders.push(refund);
    /** @type {Promise<void> | undefined} */
    let refunding;
    onStatus(response, (status, redirect) => {
      const isFree = redirect !== status && entries.some((entry) => entry.split(' ').includes(`${redirect}`));
      const refunded = refund(status, redirect);
      if (isFree) refunding = refunded;
    });
    if (entries.some((entry) => entry.includes('/'))) delayRedirect(response, () => refunding);
    // The server's own listener comes first, and closes the connection unless the application handles the event.
    const onTimeout = () => socket.destroyed && this.#refund(decision, entries, isSlow, ...TIMEOUT_STATUSES);
    socket.on?.('timeout', onTimeout);
    response.on('close', () => {
      socket.off?.('timeout', onTimeout);
      // The connection has closed, or `pipeline` has destroyed the response with its source's error.
      if (entries.length > 0) refund(500);
    });
  }

  /**
   * Empties `entries`, because an ID has one use.
   * @param {import('..').Decision} decision
   * @param {string[]} entries
   * @param {(() => boolean) | null} isSlow Whether the end user's upload explains a timeout.
   * @param {(number | string)[]} statuses These may include a redirect.
   */
  async #refund(decision, entries, isSlow, ...statuses) {
    const isListed = (/** @type {string} */ text) =>
      statuses.some((status) => text === `${status}` || text === `${Math.floor(Number(status) / 100)}xx`);
    const limits = entries.splice(0).flatMap((entry) => {
      const [, name, ...listed] = entry.split(' ');
      return listed.some(isListed) ? [name] : [];
    });
    if (limits.length === 0) return;
    if (TIMEOUT_SIGNS.some((status) => statuses.includes(status)) && isSlow?.()) {
      this.#client[internals].stalled.add();
      return;
    }
    await this.#client[refundLimits](decision, limits).catch((error) => {
      this.#warnOnce(`a refund for refund_statuses was rejected: ${error.message}`, `refund ${error.status}`);
    });
  }

  /**
   * Returns the function that takes the response's status, or null if no limit waits for it.
   * @param {import('..').Decision} decision
   * @param {string[] | undefined} wanted
   * @param {object} body
   * @param {object} described
   * @param {string} charged
   */
  #reporter(decision, wanted, body, described, charged) {
    const awaitsOutcome = this.#failureStatuses.size > 0 && (wanted?.includes('outcome') ?? true);
    if (!awaitsOutcome && !wanted?.some(Number)) return null;
    return (/** @type {number} */ status, /** @type {number | string} */ redirect) => {
      const isFree = redirect !== status && wanted?.some((entry) => entry.split(' ').includes(`${redirect}`));
      if (awaitsOutcome && !isFree) this.#report(decision, status);
      if (!wanted?.includes(String(status))) return;
      this.#client[checkRequest]({ ...body, status }, described, this.#known, charged).catch((error) => {
        this.#warnOnce(`the report of a response was rejected: ${error.message}`, `response ${error.status}`);
      });
    };
  }

  /**
   * Reports the outcome that the response's status stands for, if any. The response does not wait for that.
   * @param {import('..').Decision} decision
   * @param {number} status
   */
  #report(decision, status) {
    const isFailure = this.#failureStatuses.has(status);
    // A guesser may be able to provoke any other error, so that request stays charged.
    if (decision.limits.length === 0 || (status >= 400 && !isFailure)) return;
    this.#client.report(decision, !isFailure).catch((error) => {
      const advice = error.status === 400 ? '; use the option only where a limit with count = "failures" applies' : '';
      this.#warnOnce(`a report for failureStatuses was rejected: ${error.message}${advice}`, `report ${error.status}`);
    });
  }

  #warnOnce(text, key = text) {
    if (this.#warned.has(key) || this.#warned.size === MAX_WARNINGS) return;
    this.#warned.add(key);
    const { logger } = this.#client[internals];
    logger.warn(text);
    if (this.#warned.size < MAX_WARNINGS) return;
    logger.warn(`this limiter has logged ${MAX_WARNINGS} different warnings, and logs no more`);
  }
}

/** With stacked limiters, the response has the headers of a refusal, or else of the decision with the least room. */
function setHeadersIfStrictest(response, earlier, decision) {
  const previous = earlier.strictest;
  if (previous) {
    const [left, leftBefore] = [decision, previous].map(({ remaining }) => remaining ?? Infinity);
    const isLooser = left === leftBefore ? decision.resetAfterMs < previous.resetAfterMs : left > leftBefore;
    if (decision.allowed && isLooser) return;
    for (const name in previous.headers) response.removeHeader(name);
  }
  earlier.strictest = decision;
  for (const name in decision.headers) response.setHeader(name, decision.headers[name]);
}

/**
 * Calls `listener` once, when the handler responds. Events would not do: after an end user has disconnected, Node.js
 * emits none, and may skip `writeHead`.
 * @param {import('node:http').ServerResponse} response
 * @param {(status: number, redirect: number | string) => void} listener
 */
function onStatus(response, listener) {
  let isKnown = false;
  for (const name of ['writeHead', 'write', 'end']) {
    const original = response[name];
    response[name] = function (...values) {
      const result = original.apply(this, values);
      // On a closed HTTP/2 stream, `writeHead` leaves `statusCode` as it is.
      if (!isKnown) {
        const [status, headers] = name === 'writeHead' ? [Number(values[0]), values.at(-1)] : [Number(response.statusCode)];
        const path = LOCATION_PATH.exec(response.getHeader('location') ?? headers?.location ?? headers?.Location)?.[1];
        // The node lists a redirect that it refunds as in `307/reset`.
        listener(status, path ? `${status}${path}` : status);
      }
      isKnown = true;
      return result;
    };
  }
}

/**
 * Ends a redirect only after its refund, which the client's next request would otherwise overtake.
 * @param {import('node:http').ServerResponse} response
 * @param {() => Promise<void> | undefined} refunding
 */
function delayRedirect(response, refunding) {
  const { end } = response;
  response.end = function (...values) {
    if (!this.headersSent && this.hasHeader('location')) this.writeHead(this.statusCode);
    const refunded = refunding();
    if (!refunded) return end.apply(this, values);
    refunded.then(() => end.apply(this, values)).catch((error) => this.destroy(error));
    return this;
  };
}

function refuse(response, { status, error, message, page }) {
  if (response.headersSent) return false;
  // The node's body was parsed byte by byte, and a policy's message can hold more than ASCII.
  const body = page ?? Buffer.from(JSON.stringify({ allowed: false, error, message }), 'latin1').toString();
  response.writeHead(status, { ...(page ? PAGE_HEADERS : JSON_HEADERS), 'content-length': Buffer.byteLength(body) });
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

function hasClosed(request, response) {
  return request.socket.destroyed || response.stream?.destroyed;
}

/** An inline limit also counts by the address if an attribute is empty, so it gets the absent ones too. */
function sendable(given, isInline) {
  const attributes = presentAttributes(given);
  for (const name of Object.keys(isInline ? given : attributes)) {
    const value = attributes[name] ?? '';
    // A parsed JSON body can contain unpaired surrogates, which the node rejects.
    if (typeof value === 'string') attributes[name] = value.replace(/\p{Surrogate}/gu, '\ufffd');
  }
  return attributes;
}

/** Finds the usual mistake at start-up. The node checks the other fields with each request. */
function checkPeriod({ algorithm, window, ttl, calendar }) {
  const period = window ?? ttl;
  const needsNone = calendar !== undefined || algorithm === 'concurrency';
  if (period === undefined ? needsNone : /^(\d+(ms|[smhdw]))+$/.test(period)) return;
  throw new TypeError(`limit needs a window such as '10s', '1m' or '1d', not ${JSON.stringify(period)}`);
}

/** @type {(statuses: unknown) => Set<number>} */
function validStatuses(statuses) {
  const isValid = (status) => Number.isInteger(status) && status >= 200 && status <= 599;
  if (Array.isArray(statuses) && statuses.every(isValid)) return new Set(statuses);
  throw new TypeError('failureStatuses must list statuses from 200 to 599, such as [401, 403]');
}

/** JSON would turn NaN into null, which the node would not charge as intended. */
function validCost(cost) {
  if (cost === undefined || (Number.isSafeInteger(cost) && cost >= 0)) return cost;
  throw new TypeError('cost must be a whole number that is not negative');
}

module.exports = { rateLimit, requestCheck, withRateLimit };
