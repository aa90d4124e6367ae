'use strict';

const { Client } = require('./lib/client');
const { RateLimited, RequestError } = require('./lib/errors');
const { rateLimit, withRateLimit } = require('./lib/middleware');

module.exports = { Client, RateLimited, RequestError, rateLimit, withRateLimit };
