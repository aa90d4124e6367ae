'use strict';
// The application's trusted proxies, and the detection of one that is missing from the list.

const net = require('node:net');

const MAX_TRUSTED_PROXIES = 256;
const PRIVATE = parseNetworks([
  ...['127.0.0.0/8', '10.0.0.0/8', '172.16.0.0/12', '192.168.0.0/16', '169.254.0.0/16', '100.64.0.0/10'],
  ...['::1', 'fc00::/7', 'fe80::/10'],
]);

class TrustedProxies {
  #networks;
  #lastHarmlessPeer;

  constructor(networks = []) {
    this.#networks = parseNetworks(networks);
  }

  /** Whether `peer` is private, is not trusted, and sent `X-Forwarded-For`. */
  isUnlisted(peer, forwardedFor) {
    if (!forwardedFor || peer === this.#lastHarmlessPeer) return false;
    // A peer that the header names was taken from it, as serverless adapters do.
    if (String(forwardedFor).split(',').some((entry) => entry.trim() === peer)) return false;
    const family = net.isIPv4(peer) ? 'ipv4' : 'ipv6';
    if (PRIVATE.check(peer, family) && !this.#networks.check(peer, family)) return true;
    this.#lastHarmlessPeer = peer;
    return false;
  }
}

function parseNetworks(networks) {
  if (!Array.isArray(networks) || networks.length > MAX_TRUSTED_PROXIES) {
    throw new TypeError(`trustedProxies must be an array of at most ${MAX_TRUSTED_PROXIES} addresses or networks`);
  }
  const list = new net.BlockList();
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
    list.addSubnet(address, Number(prefix ?? bits), `ipv${version}`);
  }
  return list;
}

module.exports = { TrustedProxies };
