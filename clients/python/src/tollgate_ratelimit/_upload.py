"""Measures how long a handler waits for its request's body.

An end user controls that time. They could make a timeout strike while the handler works, and get the work refunded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from functools import partial
from time import monotonic
from typing import Any

_MIN_WAIT_SECONDS = 0.1
"""A shorter wait is a network's usual delay."""
_KEY = "tollgate.upload"
_READS = ("read", "read1", "readall", "readinto", "readinto1", "readline", "readlines")


class Upload:
    """Enter it for each read of the body."""

    def __init__(self) -> None:
        self.has_timed_out = False
        """A read has met the server's timeout."""
        self._served_at = monotonic()
        self._since: float | None = None
        self._waited = 0.0

    def __enter__(self) -> None:
        if self._since is None:
            self._since = monotonic()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._waited, self._since = self._total(monotonic()), None
        self.has_timed_out |= isinstance(error, TimeoutError)

    def is_slow(self) -> bool:
        now = monotonic()
        return self._total(now) >= max(_MIN_WAIT_SECONDS, (now - self._served_at) / 10)

    def _total(self, now: float) -> float:
        return self._waited + (0 if self._since is None else now - self._since)


class _MeteredInput:
    """Has exactly the methods of the server's stream, because frameworks test for them."""

    def __init__(self, stream: Any, upload: Upload) -> None:
        self._stream = stream
        self._upload = upload

    def __getattr__(self, name: str) -> Any:
        member = getattr(object.__getattribute__(self, "_stream"), name)
        return partial(self._read, member) if name in _READS else member

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.readline, b"")

    def _read(self, read: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        with self._upload:
            return read(*arguments, **keywords)


def meter_environ(environ: MutableMapping[str, Any]) -> Upload | None:
    return meter_input(environ, environ, "wsgi.input")


def meter_input(environ: MutableMapping[str, Any], holder: MutableMapping[str, Any], name: str) -> Upload | None:
    """Meters the stream `holder[name]` of a WSGI request that has a body, once."""
    has_body = environ.get("CONTENT_LENGTH", "") not in ("", "0") or "HTTP_TRANSFER_ENCODING" in environ
    if has_body and name in holder and _KEY not in environ:
        environ[_KEY] = Upload()
        holder[name] = _MeteredInput(holder[name], environ[_KEY])
    return environ.get(_KEY)


def upload_of(scope: Mapping[str, Any]) -> Upload | None:
    """A new meter, if an ASGI request may have a body."""
    if scope["type"] != "http":
        return None
    for name, value in scope["headers"]:
        if name in (b"content-length", b"transfer-encoding") and value != b"0":
            return Upload()
    # HTTP/2 has no header for a body without a length.
    return Upload() if scope.get("http_version") in ("2", "3") else None
