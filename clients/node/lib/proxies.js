'use strict';
// Validates the application's trusted proxies at start-up.

const net = require('node:net');

const MAX_TRUSTED_PROXIES = 256;

function checkProxies(networks = []) {
  if (!Array.isArray(networks) || networks.length > MAX_TRUSTED_PROXIES) {
    throw new TypeError(`trustedProxies must be an array of at most ${MAX_TRUSTED_PROXIES} addresses or networks`);
  }
  for (const network of networks) {
    const [, address = '', prefix] = /^([^/%]+)(?:\/(\d{1,3}))?$/.exec(network) ?? [];
    const version = net.isIP(address);
    const bits = version === 4 ? 32 : 128;
    if (version === 0 || Number(prefix) > bits) {
      throw new TypeError(`invalid trusted proxy "${network}"; expected an address or a network such as 10.0.0.0/8`);
    }
    if (Number(prefix) === 0) {
      throw new TypeError(`trusted proxy "${network}" lets each visitor choose their own address; list only your proxies`);
    }
  }
}

module.exports = { checkProxies };
