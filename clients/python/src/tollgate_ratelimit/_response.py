"""Frames an HTTP/1.1 response, and tells a node's responses from those of other servers.

`http.client` alone costs more CPU than a whole check through Redis.
"""

from __future__ import annotations

import json
import re
from typing import Any

from ._errors import RequestError

Response = tuple[int, bytes, bytes]
"""Status, head and body. The head's names are in lower case."""

MAX_RESPONSE_BYTES = 1 << 20
NOT_HTTP: Response = 0, b"", b""
_OWN_PREFIXES = b'{"id":"', b'{"permit_id":"', b"HTTP/1."
_OWN_MEMBERS = {"allowed", "limits", "renewed", "detail"}
_CAPITALISED_NAME = re.compile(rb"\n[^:A-Z]*[A-Z][^:]*")
_CHUNKED = re.compile(rb"\ntransfer-encoding:[^\r]*chunked")


def parse(received: bytes, is_closed: bool = False) -> tuple[Response, bool] | None:
    """Returns the response and whether its connection can carry another, or None if the response is incomplete."""
    if not b"HTTP/1.".startswith(received[:7]) or len(received) > MAX_RESPONSE_BYTES:
        return NOT_HTTP, False
    head, separator, body = received.partition(b"\r\n\r\n")
    if not separator:
        return None
    # A node writes lower case, but a proxy may not.
    head, lower = _CAPITALISED_NAME.sub(lambda name: name[0].lower(), head), head.lower()
    try:
        status, length = parse_head(head, lower)
        if length >= 0:
            is_exact = length == len(body) and b"\nconnection: close" not in lower
            return ((status, head, body[:length]), is_exact) if length <= len(body) else None
        if _CHUNKED.search(lower):
            joined = _join_chunks(body)
            return None if joined is None else ((status, head, joined), b"\nconnection: close" not in lower)
    except ValueError:
        return NOT_HTTP, False
    # Only its syntax shows whether such a body was cut off.
    is_whole = is_closed and (not body.startswith(b"{") or json_object(body))
    return ((status, head, body), False) if is_whole or status < 200 or status in (204, 304) else None


def parse_head(head: bytes, lower: bytes) -> tuple[int, int]:
    """Returns the status, and the body's length or -1. `lower` is the head with lower-case header names."""
    return int(head[9:12]), int(lower.partition(b"\ncontent-length:")[2].partition(b"\r")[0] or -1)


def _join_chunks(body: bytes) -> bytes | None:
    chunks: list[bytes] = []
    start = 0
    while (end := body.find(b"\r\n", start)) >= 0:
        size = int(body[start:end].partition(b";")[0], 16)
        if size <= 0:
            return b"".join(chunks) if body.find(b"\r\n\r\n", end) >= 0 else None
        chunks.append(body[end + 2 : end + 2 + size])
        start = end + size + 4
    return None


def json_object(body: bytes) -> dict[str, Any]:
    try:
        parsed = json.loads(body)
    except (ValueError, RecursionError):
        return {}
    return parsed if isinstance(parsed, dict) else {}


def is_foreign(response: Response) -> bool:
    """Whether a proxy or another server has responded, and not a node with a result, an error or a batch."""
    body = response[2]
    return not (body.startswith(_OWN_PREFIXES) or json_object(body).keys() & _OWN_MEMBERS)


def rejection(url: str, response: Response) -> RequestError:
    status, _, body = response
    detail = json_object(body).get("detail")
    if detail is None:
        # A proxy's error page names the cause, such as a missing client certificate.
        title = re.search(rb"<title>([ -;=-~]{1,200})</title>", body)
        detail = "the response is not from a Tollgate node" + (f" ({title[1].decode()})" if title else "")
    return RequestError(f"{url} responded with {status or 'no valid HTTP'}: {detail}", status)
