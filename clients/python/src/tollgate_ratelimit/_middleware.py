"""What all middleware shares: checking a described request, and the response to a refusal."""

from __future__ import annotations

import inspect
import json
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_network
from typing import Any

from ._async_client import AsyncClient
from ._calls import DEFAULT_URL, Attributes, present
from ._client import Client
from ._connection import Operation, run
from ._decision import Decision
from ._driver import Driver

ClientOrUrls = Client | AsyncClient | str | Sequence[str]
AttributesFunction = Callable[[Any], Attributes | None]
AsyncAttributesFunction = Callable[[Any], Attributes | Awaitable[Attributes | None] | None]

MAX_TRUSTED_PROXIES = 256


class RequestChecker:
    """Checks requests against one policy."""

    def __init__(
        self,
        client: ClientOrUrls = DEFAULT_URL,
        policy: str = "default",
        trusted_proxies: Sequence[str] = (),
        attributes: AsyncAttributesFunction | None = None,
    ) -> None:
        proxies = [trusted_proxies] if isinstance(trusted_proxies, str) else trusted_proxies
        if len(proxies) > MAX_TRUSTED_PROXIES:
            raise ValueError(f"trusted_proxies holds at most {MAX_TRUSTED_PROXIES} networks")
        self._calls = (client if isinstance(client, Client | AsyncClient) else Client(client))._calls
        self._settings = {"policy": policy, "trusted_proxies": [str(ip_network(proxy)) for proxy in proxies]}
        self._attributes = attributes
        self._driver = Driver()

    def check(self, description: dict[str, Any], request: object) -> Decision:
        """`request` is passed to the `attributes` function."""
        return run(self._decide(description, self._attributes and self._attributes(request)))

    async def check_async(self, description: dict[str, Any], request: object) -> Decision:
        attributes = self._attributes and self._attributes(request)
        if inspect.isawaitable(attributes):
            attributes = await attributes
        return await self._driver.run(self._decide(description, attributes))

    def _decide(self, description: dict[str, Any], attributes: Any) -> Operation[Decision]:
        description.update(self._settings)
        if attributes:
            description["attributes"] = present(attributes)
        return self._calls.decide_request(description)


def refusal(decision: Decision) -> tuple[dict[str, str], bytes]:
    """The headers and body of the response to a refused request."""
    body = json.dumps({"error": decision.error, "message": decision.message}, separators=(",", ":")).encode()
    return {**decision.headers, "content-type": "application/json", "content-length": str(len(body))}, body
