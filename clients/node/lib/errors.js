'use strict';
// The errors that the package exports.

/** A mistake in the program or its configuration, such as an unknown policy. It is never treated as an outage. */
class RequestError extends Error {
  name = 'RequestError';

  constructor(status, detail) {
    super(status === undefined ? `Tollgate: ${detail}` : `Tollgate responded with ${status}: ${detail}`);
    this.status = status;
    this.detail = detail;
  }
}

/** `reserve` or `permit` was refused, so its callback did not run. */
class RateLimited extends Error {
  name = 'RateLimited';

  constructor(decision) {
    super(`refused by Tollgate: ${decision.reason}`);
    this.decision = decision;
  }
}

module.exports = { RateLimited, RequestError };
