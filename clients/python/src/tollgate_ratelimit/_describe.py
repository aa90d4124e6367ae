"""Describes a request to the node.

The node derives the attributes, and `_reading` says how the framework reads them. Strings hold one byte in each
character, as in WSGI.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from . import _reading
from ._reading import Reading

UNIX_PEER = "127.0.0.1"
GONE = ""
"""In place of the peer of a TCP connection that has none."""
_UPLOADS = ("POST", "PUT", "PATCH")
_LOOPBACK = ("127.", "::1", "::ffff:127.")


def describe_environ(
    environ: Mapping[str, Any], path: bytes | None = None, reading: Reading | None = None
) -> dict[str, Any]:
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
    return _description(peer, environ["REQUEST_METHOD"], target, headers, reading or _reading.of_wsgi())


def describe_scope(
    scope: Mapping[str, Any], path: str | None = None, reading: Reading | None = None, root_path: str = ""
) -> dict[str, Any]:
    """Describes an ASGI request or WebSocket handshake. `path` is what the router gets, if the framework says so.

    The path excludes the application's root path, because routers accept a request both with and without it.
    `root_path` is the one that the application is about to put in the scope.
    """
    if path is None:
        # Below a Starlette mount, `root_path` includes the mount's own path.
        path, root = scope["path"], root_path or scope.get("app_root_path", scope.get("root_path"))
        if root and f"{path}/".startswith(f"{root}/"):
            path = path[len(root) :]
    if path == scope["path"] and (raw := scope.get("raw_path")):
        target = raw.decode("latin-1")
    else:
        target = _spell(path.encode("utf-8", "replace"))
    if (query := scope.get("query_string")) and "?" not in target:
        target += "?" + query.decode("latin-1")
    headers = [part.decode("latin-1") for header in scope["headers"] for part in header]
    method = scope.get("method", "GET")
    # HTTP/2 has no header for a body without a length.
    if method in _UPLOADS and scope.get("http_version") in ("2", "3") and "content-length" not in headers[::2]:
        headers += "transfer-encoding", "chunked"
    return _description(_peer(scope), method, target, headers, reading or _reading.of_asgi())


def _description(peer: str, method: str, target: str, headers: list[str], reading: Reading) -> dict[str, Any]:
    # The server has removed any fragment, so the framework takes a `#` that is left for an ordinary character.
    target = target.replace("#", "%23")
    return {"peer": peer, "method": method, "target": target, "headers": headers, "reading": reading}


def _spell(path: bytes) -> str:
    """A request target for a decoded path."""
    return "/" + quote(path.removeprefix(b"/"), safe="/:@!$&'()*+,;=")


def _peer(scope: Mapping[str, Any]) -> str:
    """The connection's peer.

    By default uvicorn replaces the client of a loopback connection with an entry of `X-Forwarded-For`, which would
    bypass `trusted_proxies`. A connection to a loopback address comes from loopback, so the replacement is undone.
    So is that on a unix socket.
    """
    client, server = scope.get("client"), scope.get("server")
    if not client or not client[0]:
        # A server cannot read the address of a connection that its end user has reset.
        return GONE if server and server[1] and re.fullmatch(r"[\d.]+|.*:.*", server[0]) else UNIX_PEER
    if server and server[0].startswith(_LOOPBACK):
        is_replaced = not client[1] or not client[0].startswith(_LOOPBACK)
        for name, value in scope["headers"]:
            if name == b"x-forwarded-for" and (is_replaced or client[0].encode("latin-1") in value):
                return str(server[0])
    elif server and not server[1]:
        for name, value in scope["headers"]:
            if name == b"x-forwarded-for" and client[0].encode("latin-1") in value:
                return UNIX_PEER
    return str(client[0])


def describe_django(request: Any) -> dict[str, Any]:
    if scope := getattr(request, "scope", None):
        description = describe_scope(scope, request.path_info, _reading.UNKNOWN)
        # Django joins repeated cookie lines in a way of its own.
        pairs = zip(description["headers"][::2], description["headers"][1::2], strict=True)
        headers = [part for pair in pairs if pair[0] != "cookie" for part in pair]
        if "HTTP_COOKIE" in request.META:
            headers += ("cookie", request.META["HTTP_COOKIE"])
        return _description(
            description["peer"], description["method"], description["target"], headers, _reading.DJANGO_ASGI
        )
    # Django replaces the environ's path with decoded text.
    return describe_environ(request.META, request.path_info.encode("utf-8", "replace"), _reading.DJANGO_WSGI)
