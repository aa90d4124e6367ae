"""What all middleware shares: describing a request to the node, and the response to a refusal.

The node derives the attributes, so nothing is normalised here. Strings hold one byte in each character, as in WSGI.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from ipaddress import ip_network
from typing import Any
from urllib.parse import quote, unquote_to_bytes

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
UNIX_PEER = "127.0.0.1"
_LOOPBACK = ("127.", "::1", "::ffff:127.")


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


def describe_environ(environ: Mapping[str, Any], path: bytes | None = None) -> dict[str, Any]:
    """Describes a WSGI request. `path` replaces `PATH_INFO`.

    The path excludes `SCRIPT_NAME`, which an end user can choose with a header if gunicorn is behind a local proxy.
    """
    headers: list[str] = []
    for name, value in environ.items():
        if name.startswith("HTTP_") or name in ("CONTENT_TYPE", "CONTENT_LENGTH"):
            headers += (name.removeprefix("HTTP_").replace("_", "-"), value)
    if path is None:
        path = environ.get("PATH_INFO", "").encode("latin-1")
    # Only the raw path tells `%2F` from `/`. But servers also drop fragments, tabs and odd schemes, so it is used
    # only if it is a spelling of the path that the router gets.
    raw = (environ.get("RAW_URI") or environ.get("REQUEST_URI") or "").partition("?")[0]
    if not raw.startswith("/") or unquote_to_bytes(raw.encode("latin-1")) != path:
        raw = _spell(path)
    target = f"{raw}?{environ.get('QUERY_STRING', '')}"
    peer = environ.get("REMOTE_ADDR") or UNIX_PEER
    return {"peer": peer, "method": environ["REQUEST_METHOD"], "target": target, "headers": headers}


def describe_scope(scope: Mapping[str, Any], path: str | None = None) -> dict[str, Any]:
    """Describes an ASGI request or WebSocket handshake. `path` is what the router gets, if the framework says so.

    The path excludes the application's root path, because routers accept a request both with and without it.
    """
    if path is None:
        # Below a Starlette mount, `root_path` includes the mount's own path.
        path, root = scope["path"], scope.get("app_root_path", scope.get("root_path"))
        if root and f"{path}/".startswith(f"{root}/"):
            path = path[len(root) :]
    if path == scope["path"] and (raw := scope.get("raw_path")):
        target = raw.decode("latin-1")
    else:
        target = _spell(path.encode("utf-8", "replace"))
    if (query := scope.get("query_string")) and "?" not in target:
        target += "?" + query.decode("latin-1")
    headers = [part.decode("latin-1") for header in scope["headers"] for part in header]
    return {"peer": _peer(scope), "method": scope.get("method", "GET"), "target": target, "headers": headers}


def _spell(path: bytes) -> str:
    """A request target for a decoded path."""
    return "/" + quote(path.removeprefix(b"/"), safe="/:@!$&'()*+,;=")


def _peer(scope: Mapping[str, Any]) -> str:
    """The connection's peer.

    By default uvicorn replaces the client of a loopback connection with an entry of `X-Forwarded-For`, which would
    bypass `trusted_proxies`. A connection to a loopback address comes from loopback, so the replacement is undone.
    """
    client, server = scope.get("client"), scope.get("server")
    if not client or not client[0]:
        return UNIX_PEER
    if server and server[0].startswith(_LOOPBACK):
        is_replaced = not client[1] or not client[0].startswith(_LOOPBACK)
        for name, value in scope["headers"]:
            if name == b"x-forwarded-for" and (is_replaced or client[0].encode("latin-1") in value):
                return str(server[0])
    return str(client[0])


def refusal(decision: Decision) -> tuple[dict[str, str], bytes]:
    """The headers and body of the response to a refused request."""
    body = json.dumps({"error": decision.error, "message": decision.message}, separators=(",", ":")).encode()
    return {**decision.headers, "content-type": "application/json", "content-length": str(len(body))}, body
