"""The application's trusted proxies, and the detection of one that is missing from the list."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Any

MAX_TRUSTED_PROXIES = 256

# `is_private` also covers documentation ranges, and omits the shared range that container networks use.
_PRIVATE = [
    *map(ip_network, ("127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16")),
    *map(ip_network, ("100.64.0.0/10", "::1", "fc00::/7", "fe80::/10")),
]


class TrustedProxies:
    """The networks whose `X-Forwarded-For` the node reads."""

    def __init__(self, proxies: Sequence[str]) -> None:
        proxies = [proxies] if isinstance(proxies, str) else proxies
        if len(proxies) > MAX_TRUSTED_PROXIES:
            raise ValueError(f"trusted_proxies holds at most {MAX_TRUSTED_PROXIES} networks")
        self._networks = [ip_network(proxy) for proxy in proxies]
        if any(network.prefixlen == 0 for network in self._networks):
            raise ValueError("trusted_proxies: /0 lets each visitor choose their own address; list only your proxies")
        self.names = [str(network) for network in self._networks]
        self._last_harmless_peer = ""

    def unlisted(self, description: Mapping[str, Any]) -> IPv4Address | IPv6Address | None:
        """The peer of a described request, if it is private, is not trusted, and sent `X-Forwarded-For`."""
        peer, headers = description["peer"], description["headers"]
        if peer == self._last_harmless_peer:
            return None
        values = [headers[at + 1] for at in range(0, len(headers), 2) if headers[at].lower() == "x-forwarded-for"]
        # A peer that the header names was taken from it by the server, or by middleware such as ProxyFix.
        if not values or peer in (entry.strip() for entry in ",".join(values).split(",")):
            return None
        try:
            written = ip_address(peer.partition("%")[0])
        except ValueError:
            return None
        address = getattr(written, "ipv4_mapped", None) or written
        if any(address in it for it in _PRIVATE) and not any(address in it or written in it for it in self._networks):
            return address
        self._last_harmless_peer = peer
        return None
