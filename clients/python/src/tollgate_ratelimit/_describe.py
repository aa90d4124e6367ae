"""Describes a request to the node.

The node derives the attributes, so nothing is normalised here. Strings hold one byte in each character, as in WSGI.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote_to_bytes

UNIX_PEER = "127.0.0.1"
_LOOPBACK = ("127.", "::1", "::ffff:127.")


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


def describe_django(request: Any) -> dict[str, Any]:
    if scope := getattr(request, "scope", None):
        return describe_scope(scope, request.path_info)
    # Django replaces the environ's path with decoded text.
    return describe_environ(request.META, request.path_info.encode("utf-8", "replace"))
