'use strict';
// The client's calls. index.d.ts documents them.

const { Adjuster } = require('./adjuster');
const { OFF, toDecision, waitOutDelay } = require('./decision');
const { RateLimited } = require('./errors');
const { Fields } = require('./fields');
const { Handle, checkUntil } = require('./handle');
const { Renewer } = require('./renewer');
const { wantedFields, wantedWait } = require('./response');
const { Tally } = require('./tally');
const { Credentials } = require('./tls');
const { Token } = require('./token');
const { Transport } = require('./transport');
const { checkMilliseconds, checkOptions, fitValues, limitFields, presentAttributes } = require('./validate');

const CHARGE_OPTIONS = ['policy', 'limit', 'cost', 'maxWaitMs'];
const CHECK_OPTIONS = [...CHARGE_OPTIONS, 'peek'];
const RESERVE_OPTIONS = [...CHARGE_OPTIONS, 'ttlMs'];
const TLS_OPTIONS = ['caFile', 'certFile', 'keyFile'];
const NEEDS_NO_ESCAPE = /^[ !#-[\]-~]*$/;
// A check is repeated with more fields, and to wait. Only a reload, or nodes whose policies differ, cause more repeats.
const MAX_REPEATS = 4;
// Each waiting request has a connection of its own.
const MAX_WAITING = 1000;
const SUPPORTS_LEASE = 'tollgate-supports: lease\r\n';
const SUPPORTS_WAIT = 'tollgate-supports: lease, wait\r\n';

// The keys of the methods that the middleware calls. They are not part of the package's API.
const checkRequest = Symbol('checkRequest');
const holdPermit = Symbol('holdPermit');
const internals = Symbol('internals');
const isOff = Symbol('isOff');
const refundLimits = Symbol('refundLimits');

// The key of testing.js's state in `globalThis`, where every copy of the package finds it, as after `jest.resetModules()`.
const TEST_STATE = Symbol.for('tollgate-ratelimit.testing');

/** Takes the place of a client's connections while the library is off. */
const NO_SENDER = { transport: { post: async () => OFF, close() {} }, adjuster: { adjust: async () => false } };
let hasWarnedOfOff = false;

class Client {
  #own;
  #waiting = 0;

  constructor(urls = defaultUrls(), options = {}) {
    checkOptions(options, ['timeoutMs', 'failClosed', 'token', 'tokenFile', 'logger', 'batch', ...TLS_OPTIONS]);
    const { timeoutMs = 500, failClosed = false, logger: sink = console, batch = true } = options;
    const list = Array.isArray(urls) ? urls : [urls];
    checkMilliseconds('timeoutMs', timeoutMs, 1);
    if (typeof failClosed !== 'boolean') throw new TypeError('failClosed must be true or false');
    if (typeof batch !== 'boolean') throw new TypeError('batch must be true or false');
    if (typeof sink?.warn !== 'function') throw new TypeError('logger must have a warn method');
    const logger = {
      warn: (text) => sink.warn(`tollgate: ${text}`),
      error: (text) => sink[typeof sink.error === 'function' ? 'error' : 'warn'](`tollgate: ${text}`),
    };
    const invalid = new Tally((calls, cause) => logger.warn(`refused ${calls} as invalid: ${cause}`));
    const forfeited = new Tally((calls) =>
      logger.warn(`no refund for ${calls} abandoned before the response; time handlers out before a proxy gives up`));
    const stalled = new Tally((calls) => logger.warn(`no refund for ${calls} that timed out after a slow upload`));
    Object.defineProperty(this, internals, { value: { urls: list.join(), timeoutMs, logger, invalid, forfeited, stalled } });
    // The client of a test's node ignores the application's variables.
    const env = options[TEST_STATE] ? {} : process.env;
    if ([env.TOLLGATE_URL, list.join()].some((url) => /^\s*off\s*$/i.test(url))) {
      if (!hasWarnedOfOff) logger.warn('the URL is "off", so every check is admitted');
      hasWarnedOfOff = true;
      this.#own = NO_SENDER;
      return;
    }
    if (list.length === 0) throw new TypeError('a Tollgate client needs at least one URL');
    const usesTls = list.some((url) => /^\s*https:/i.test(url));
    const unused = !usesTls && TLS_OPTIONS.find((name) => options[name] !== undefined);
    if (unused) throw new TypeError(`${unused} needs an https:// URL`);
    const credentials = usesTls ? new Credentials(options, logger) : undefined;
    const settings = { timeoutMs, failClosed, token: new Token(options, logger, env), credentials, logger, batch };
    const transport = new Transport(list, settings);
    const adjuster = new Adjuster(transport, settings);
    this.#own = { transport, adjuster, renewer: new Renewer((permitIds) => adjuster.renew(permitIds)), failClosed };
  }

  async check(attributes = {}, options = {}) {
    checkOptions(options, CHECK_OPTIONS);
    return toDecision(await this.#ask('/v1/check', attributes, options), this.#sender().failClosed);
  }

  async reserve(attributes, ...rest) {
    const [options, block] = withBlock(rest, RESERVE_OPTIONS);
    const reservation = await this.openReservation(attributes, options);
    try {
      return await block(reservation);
    } finally {
      await reservation.close();
    }
  }

  async openReservation(attributes, options = {}) {
    const { decision, handle } = await this.#admit('/v1/reserve', attributes, options, RESERVE_OPTIONS);
    const settlement = (actual, settleOptions = {}) => {
      checkOptions(settleOptions, ['cost']);
      const { cost } = settleOptions;
      const costs = typeof actual === 'number' ? { cost: actual } : { attributes: presentAttributes(actual), cost };
      return () => this.#adjust('settle', decision, { id: decision.id, ...costs });
    };
    const endNow = (ending) => {
      handle.cancel();
      return ending();
    };
    return handle.expose({
      decision,
      update: (...actual) => handle.endWith(settlement(...actual)),
      settle: async (...actual) => endNow(settlement(...actual)),
      refund: () => endNow(() => this.refund(decision)),
    });
  }

  async permit(attributes, ...rest) {
    const [options, block] = withBlock(rest, CHARGE_OPTIONS);
    const permit = await this.openPermit(attributes, options);
    try {
      return await block(permit.decision);
    } finally {
      await permit.close();
    }
  }

  async openPermit(attributes, options = {}) {
    const { decision, handle } = await this.#admit('/v1/acquire', attributes, options, CHARGE_OPTIONS);
    return handle.expose({ decision });
  }

  /**
   * @param {import('..').Attributes} attributes
   * @param {import('..').PauseOptions} options
   * @returns {Promise<boolean>}
   */
  async pause(attributes, options) {
    checkOptions(options, ['forMs', 'policy', 'limit']);
    const { forMs, policy, limit } = options;
    if (!Number.isFinite(forMs)) throw new TypeError('forMs must be a number of milliseconds');
    const values = fitValues(presentAttributes(attributes));
    const isInline = limit && typeof limit === 'object';
    const subject = isInline ? { limit: limitFields(limit), key: values } : { limit, attributes: values };
    // A `Retry-After` date may have passed already.
    return this.#sender().adjuster.adjust('pause', { policy, ...subject, for_ms: Math.max(0, Math.ceil(forMs)) });
  }

  async report(decision, success) {
    if (typeof success !== 'boolean') throw new TypeError('success must be true or false');
    return this.#adjust('report', decision, { id: decision.id, outcome: success ? 'success' : 'failure' });
  }

  async refund(decision) {
    return this.#adjust('refund', decision, { id: decision.id });
  }

  close() {
    const { transport, adjuster, renewer } = this.#own;
    renewer?.clear();
    transport.close();
    this[internals].invalid.flush();
    this[internals].forfeited.flush();
    this[internals].stalled.flush();
    if (adjuster.hasUnfinished) adjuster.close().then(() => transport.close());
  }

  /**
   * Decides an HTTP request. It adds to `body` the fields of `described` that the node reads, and keeps their list in
   * `known`. Also returns the node's response, which is null if there was none. `charged` names the limits to skip.
   * Rejects with a `RequestError` only if the request is invalid.
   *
   * `isAbandoned` is absent for the report of a response. If it returns true during a wait, and the node has not
   * admitted the request, the result is null.
   */
  async [checkRequest](body, described, known, charged, isAbandoned) {
    const { reading } = described;
    let lines = `${reading ? `tollgate-reading: ${reading}\r\n` : ''}tollgate-report: refund\r\n`;
    if (charged) lines += `tollgate-charged: ${charged}\r\n`;
    // Like a peek, the report of a response admits no request, so a lost one does not count as unchecked.
    const peek = body.status !== undefined;
    for (let { fields } = known, waitMs = 0, repeats = 0; ; repeats += 1) {
      body.fields = fields.list;
      body.target = fields.target(described.target);
      body.headers = fields.headers(described.headers, described.respellCookies);
      const takes428 = repeats < MAX_REPEATS;
      const waits = waitMs > 0 && this.#waiting < MAX_WAITING;
      const mayWait = waits || (waitMs === 0 && takes428);
      const options = { headers: peek ? lines : lines + (mayWait ? SUPPORTS_WAIT : SUPPORTS_LEASE), peek, takes428 };
      const text = JSON.stringify(body);
      const response = await (waits
        ? this.#wait(text, { ...options, maxWaitMs: waitMs, isAbandoned })
        : this.#sender().transport.post('/v1/check-request', text, options));
      const list = response ? wantedFields(response.head) : undefined;
      // eslint-disable-next-line require-atomic-updates
      if (list !== undefined) known.fields = fields = new Fields(list);
      const hasWaited = waitMs > 0;
      const isFinal = response?.isResult !== false;
      waitMs = isFinal ? 0 : wantedWait(response.head);
      if ((hasWaited || waitMs > 0) && !response?.json.allowed && isAbandoned?.()) return null;
      if (isFinal) return { decision: toDecision(response, this.#sender().failClosed), response, hasWaited };
    }
  }

  /**
   * Renews an admission's permit if it is leased, and returns the function that releases it.
   * @param {import('..').Decision} decision
   * @param {{ permit_id: string, renew_ms?: number }} admission
   * @param {object} [holder] Renewal also ends when this has been garbage collected.
   * @returns {() => Promise<boolean>}
   */
  [holdPermit](decision, { permit_id: permitId, renew_ms: renewMs }, holder) {
    const { renewer } = this.#sender();
    const lease = renewMs > 0 && renewer?.add(permitId, renewMs, holder);
    return () => {
      if (lease) renewer.delete(lease);
      return this.#adjust('release', decision, { permit_id: permitId });
    };
  }

  [refundLimits](decision, limits) {
    return this.#adjust('refund', decision, { id: decision.id, limits });
  }

  [isOff]() {
    return this.#sender() === NO_SENDER;
  }

  #sender() {
    return (globalThis[TEST_STATE]?.standIn?.(Client) ?? this).#own;
  }

  /** @type {(body: string, options: object) => Promise<any>} */
  #wait(body, options) {
    this.#waiting += 1;
    return this.#sender().transport.post('/v1/check-request', body, options).finally(() => (this.#waiting -= 1));
  }

  #ask(path, attributes, options) {
    const body = checkBody(fitValues(presentAttributes(attributes)), options);
    const { maxWaitMs, peek } = options;
    if (maxWaitMs !== undefined) checkMilliseconds('maxWaitMs', maxWaitMs, 0);
    const headers = path === '/v1/acquire' ? SUPPORTS_LEASE : '';
    const waitMs = maxWaitMs && Math.ceil(maxWaitMs);
    return this.#sender().transport.post(path, body, { maxWaitMs: waitMs, peek, headers, raises: true });
  }

  /** Opens a reservation or a permit. */
  async #admit(path, attributes, options, optionNames) {
    checkOptions(options, [...optionNames, 'until']);
    checkUntil(options.until);
    if (options.ttlMs !== undefined) checkMilliseconds('ttlMs', options.ttlMs, 1);
    const response = await this.#ask(path, attributes, options);
    const decision = toDecision(response, this.#sender().failClosed);
    if (!decision.allowed) throw new RateLimited(decision);
    const handle = new Handle();
    // Whatever can still close the permit, such as `until` or a block, refers to the handle.
    if (response?.json.permit_id) handle.endWith(this[holdPermit](decision, response.json, handle));
    if (decision.delayMs > 0) await waitOutDelay(decision);
    const { logger } = this[internals];
    const onError = (error) => logger.warn(`a reservation or permit could not be closed: ${error.message}`);
    handle.closeAfter(options.until, onError);
    return { decision, handle };
  }

  async #adjust(name, decision, fields) {
    if (typeof decision.allowed !== 'boolean') throw new TypeError(`${name} needs a decision`);
    if (!decision.id) return false;
    return this.#sender().adjuster.adjust(name, fields);
  }
}

/** The last arguments of `reserve` and `permit` are `[block]` or `[options, block]`. */
function withBlock(rest, optionNames) {
  const [options, block] = rest.length === 1 ? [{}, rest[0]] : rest;
  if (typeof block !== 'function') throw new TypeError('the last argument must be a function');
  checkOptions(options, optionNames);
  return [options, block];
}

/** The JSON text of a check. The usual one is concatenated, because `JSON.stringify` is slow to start. */
function checkBody(attributes, { policy, limit, cost, peek, ttlMs }) {
  const ttl = ttlMs && Math.ceil(ttlMs);
  if (limit) return JSON.stringify({ policy, limit: limitFields(limit), key: attributes, cost, peek, ttl_ms: ttl });
  if (cost !== undefined || peek !== undefined || ttl || (policy !== undefined && typeof policy !== 'string')) {
    return JSON.stringify({ policy, attributes, cost, peek, ttl_ms: ttl });
  }
  let members = '';
  for (const name of Object.keys(attributes)) members += `${members && ','}${toJson(name)}:${toJson(attributes[name])}`;
  return `{${policy === undefined ? '' : `"policy":${toJson(policy)},`}"attributes":{${members}}}`;
}

/** `value` is a string, a finite number or a boolean. */
function toJson(value) {
  if (typeof value !== 'string') return `${value}`;
  return NEEDS_NO_ESCAPE.test(value) ? `"${value}"` : JSON.stringify(value);
}

function defaultUrls() {
  return process.env.TOLLGATE_URL?.match(/[^\s,]+/g) ?? 'http://127.0.0.1:7600';
}

module.exports = { Client, TEST_STATE, checkRequest, holdPermit, internals, isOff, refundLimits };
