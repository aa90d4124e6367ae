"""The application's trusted proxies, and a peer that the server has taken from `X-Forwarded-For`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from typing import Any

MAX_TRUSTED_PROXIES = 256
_PRIVATE = [ip_network(network) for network in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")]
"""Without a list, uvicorn is taken to have skipped such entries as proxies that it trusts."""


class TrustedProxies:
    """The networks whose `X-Forwarded-For` the node reads."""

    def __init__(self, proxies: Sequence[str] | None) -> None:
        self._is_listed = proxies is not None
        proxies = [proxies] if isinstance(proxies, str) else proxies or ()
        if len(proxies) > MAX_TRUSTED_PROXIES:
            raise ValueError(f"trusted_proxies holds at most {MAX_TRUSTED_PROXIES} networks")
        self._networks = [ip_network(proxy) for proxy in proxies]
        if any(network.prefixlen == 0 for network in self._networks):
            raise ValueError("trusted_proxies: /0 lets each visitor choose their own address; list only your proxies")
        self.names = [str(network) for network in self._networks]

    def restore_peer(self, description: dict[str, Any], port: int) -> None:
        """Undoes uvicorn's `--forwarded-allow-ips '*'`, which makes the end user's own first entry the peer."""
        if not (self._networks if self._is_listed else "uvicorn" in sys.modules):
            return
        peer, headers = description["peer"], description["headers"]
        values = [headers[at + 1] for at in range(0, len(headers), 2) if headers[at] == "x-forwarded-for"]
        first, *others = map(str.strip, ",".join(values).split(","))
        if peer not in first or all(map(self._is_trusted, others)):
            return
        # Without a list, the node takes the last entry from any private peer.
        proxy = str(self._networks[0].network_address) if self._networks else "127.0.0.1"
        if not port:
            description["peer"] = proxy
        elif first.endswith(f":{port}"):
            # An end user without a proxy can also name their own address and port, so no entry is credible.
            description["peer"] = proxy
            description["headers"] = [*headers, "x-forwarded-for", "unknown"]

    def _is_trusted(self, entry: str) -> bool:
        try:
            address = ip_address(entry)
        except ValueError:
            return False
        return any(address in network for network in self._networks or _PRIVATE)
