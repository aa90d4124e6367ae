"""How each framework reads a request.

The `tollgate-reading` header tells the node about routing and repeated values. Syntax that only the framework can read,
such as an escaped cookie, is parsed here with the framework's own function and sent in its plain spelling.
"""

from __future__ import annotations

import base64
import re
import sys
from collections.abc import Callable, Iterable
from importlib import import_module
from typing import NamedTuple
from urllib.parse import quote

_PLAIN_COOKIES = re.compile(r"(?:[!#-+\--:<>-\[\]-~]+=[!#-:<-\[\]-~]*(?:; ?|\Z))*")
_COOKIE_CHARACTERS = "!#$%&'()*+,/:<=>?@[]^`{|}"
_CONTROL = re.compile(rb"[\x00-\x1f\x7f]")
_ROUTER = "encoded-slash=decode, head=get"


class Reading(NamedTuple):
    header: str
    parse_cookies: Callable[[str], Iterable[tuple[str, bytes]]] | None = None

    def respell(self, name: str, value: str) -> str:
        """Gives unusual cookies and Basic credentials their plain spelling. `name` is in lower case."""
        if name == "cookie" and self.parse_cookies and not _PLAIN_COOKIES.fullmatch(value):
            return "; ".join(f"{_quote(key.encode())}={_quote(it)}" for key, it in self.parse_cookies(value))
        if name == "authorization" and value[:5].lower() == "basic":
            return _canonical_basic(value)
        return value


def _quote(value: bytes) -> str:
    return quote(value, safe=_COOKIE_CHARACTERS)


def _canonical_basic(value: str) -> str:
    """Which stray characters `b64decode` skips depends on Python's version. A plain token stays as it is."""
    try:
        _, encoded = value.split(None, 1)
        decoded = base64.b64decode(encoded.encode("ascii", "ignore"))
        if _CONTROL.search(decoded):
            decoded.decode()
    except ValueError:
        return value
    return f"Basic {base64.b64encode(decoded).decode()}" if b":" in decoded else value


def _as_utf8(line: str) -> str:
    return line.encode("latin-1", "replace").decode("utf-8", "replace")


def _werkzeug_cookies(line: str) -> Iterable[tuple[str, bytes]]:
    try:
        cookies = import_module("werkzeug.http").parse_cookie(line)
    except UnicodeError:
        cookies = import_module("werkzeug.http").parse_cookie(_as_utf8(line).encode().decode("latin-1"))
    return [(name, value.encode()) for name, value in cookies.items(multi=True)]


def _starlette_cookies(line: str) -> Iterable[tuple[str, bytes]]:
    request = import_module("starlette.requests").HTTPConnection
    # Parsing one at a time keeps repeated names, which a policy may choose among.
    scopes = ({"type": "http", "headers": [(b"cookie", it)]} for it in line.encode("latin-1").split(b";"))
    return [(name, value.encode("latin-1")) for it in scopes for name, value in request(it).cookies.items()]


def _django_cookies(line: str) -> Iterable[tuple[str, bytes]]:
    parse = import_module("django.http").parse_cookie
    return [(name, value.encode()) for it in line.split(";") for name, value in parse(it).items()]


UNKNOWN = Reading(_ROUTER)
WERKZEUG = Reading(f"{_ROUTER}, query=first, cookie=first", _werkzeug_cookies)
STARLETTE = Reading(f"{_ROUTER}, query=last, cookie=last", _starlette_cookies)
DJANGO_ASGI = Reading(STARLETTE.header, _django_cookies)
DJANGO_WSGI = Reading(STARLETTE.header, lambda line: _django_cookies(_as_utf8(line)))


def of_wsgi() -> Reading:
    """Other middleware can hide the application, so its framework is recognised by the modules that are loaded."""
    if "flask" in sys.modules:
        return WERKZEUG
    return DJANGO_WSGI if "django.core.handlers.wsgi" in sys.modules else UNKNOWN


def of_asgi() -> Reading:
    if "starlette" in sys.modules:
        return STARLETTE
    return DJANGO_ASGI if "django.core.handlers.asgi" in sys.modules else UNKNOWN
