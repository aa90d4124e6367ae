'use strict';
// Resolves a node's host name without making calls wait. Lookups share two threads with the application's own, so
// two slow ones would otherwise make a healthy node look unreachable.

const dns = require('node:dns');

class CachingLookup {
  #addresses = null;
  #pending = null;

  /** Whether connections are waiting for the first addresses. */
  get isBlocking() {
    return this.#addresses === null && this.#pending !== null;
  }

  /** The option `lookup` of `net.connect`. Gives the last known addresses, and refreshes them in the background. */
  lookup = (host, options, done) => {
    this.#pending ??= new Promise((resolve) => {
      dns.lookup(host, { ...options, all: true }, (error, addresses) => {
        this.#pending = null;
        if (!error) this.#addresses = addresses;
        resolve(error);
      });
    });
    (this.#addresses ? Promise.resolve() : this.#pending).then((error) => {
      if (error) done(error);
      else if (options.all) done(null, this.#addresses);
      else done(null, this.#addresses[0].address, this.#addresses[0].family);
    });
  };
}

module.exports = { CachingLookup };
