"""Chooses a node for each call, pools connections, and probes nodes that are marked down.

Invariants: a request is written to at most one connection, so it is never counted twice. No call waits for a probe
or for DNS. A forked child uses none of its parent's connections, locks or threads.
"""

from __future__ import annotations

import logging
import math
import os
import re
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from urllib.parse import urlsplit

from ._connection import Address, Connection, Operation, Response, connect, run
from ._errors import RequestError
from ._tls import TlsConnection, TlsFiles

logger = logging.getLogger("tollgate_ratelimit")

MAX_IDLE_CONNECTIONS = 64
PROBE_INTERVAL_SECONDS = 0.1
WARNING_INTERVAL_SECONDS = 1
SMALL_BODY_BYTES = 4 << 10
"""A larger body needs room in the node's request budget."""


class InvalidUrl(ValueError):
    """A node's URL is malformed. The message omits the parts that may hold a token."""

    @classmethod
    def of(cls, url: str) -> InvalidUrl:
        shown = re.sub(r"(?s)^([\w+]+://)?.*@.*|([?#]).*", r"\1\2***", url)
        return cls(f"invalid node URL {shown!r}; expected http://HOST:PORT, https://HOST:PORT or unix:///PATH")


class Node:
    """One node's address, idle connections and health."""

    def __init__(self, url: str, token: str | None, tls: ssl.SSLContext | None) -> None:
        self.url = url
        self.addresses: list[Address] = []
        self.wrap: Callable[[socket.socket], Connection] = Connection
        self._host_and_port: tuple[str, int] | None = None
        if url.startswith("unix:///"):
            if not hasattr(socket, "AF_UNIX"):
                raise ValueError("this system has no unix sockets; use http://HOST:PORT")
            self.addresses, host = [(socket.AF_UNIX, url.removeprefix("unix://"))], "localhost"
        else:
            try:
                parts = urlsplit(url)
                port = parts.port or (443 if parts.scheme == "https" else 80)
            except ValueError:
                raise InvalidUrl.of(url) from None
            if not (parts.hostname and re.fullmatch(r"https?://[\w.:\[\]-]+/?", url, re.ASCII)):
                raise InvalidUrl.of(url)
            self._host_and_port, host = (parts.hostname, port), parts.netloc
            if tls and parts.scheme == "https":
                self.wrap = partial(TlsConnection, context=tls, host=parts.hostname, url=url)
        authorization = f"authorization: Bearer {token}\r\n" if token else ""
        self.headers = f"host: {host}\r\n{authorization}content-type: application/json\r\n".encode()
        self.resolve()
        self.reset()

    def reset(self) -> None:
        self.idle: deque[Connection] = deque(maxlen=MAX_IDLE_CONNECTIONS)
        self.is_down = False
        self._lock = threading.Lock()

    def resolve(self) -> None:
        """Looks up the host name. Keeps the previous addresses if that fails."""
        if self._host_and_port:
            with suppress(OSError):
                found = socket.getaddrinfo(*self._host_and_port, type=socket.SOCK_STREAM)
                self.addresses = [(family, address) for family, _, _, _, address in found]

    def take_idle(self, now: float) -> Connection | None:
        while True:
            try:
                connection = self.idle.pop()
            except IndexError:
                return None
            if connection.is_reusable(now):
                return connection
            connection.close()

    def mark_down(self, cause: object, timeout: float) -> None:
        with self._lock:
            if self.is_down:
                return
            self.is_down = True
        self.idle.clear()
        logger.warning("Tollgate node %s is marked down: %s", self.url, cause)
        probe = threading.Thread(target=_probe, args=(weakref.ref(self), timeout), name="tollgate-probe", daemon=True)
        try:
            probe.start()
        except RuntimeError:
            # Without a probe, only further calls can find out that the node is back.
            self.is_down = False

    def is_ready(self, timeout: float) -> bool:
        self.resolve()
        deadline = monotonic() + timeout
        try:
            connection = run(connect(self.addresses, self.wrap, deadline))
            status, _, _ = run(connection.exchange(b"GET /readyz HTTP/1.1\r\n%b\r\n" % self.headers, deadline))
        except OSError:
            return False
        except RequestError:
            # Another program has the port, or a certificate is wrong. Calls must reach it to raise the mistake.
            return True
        connection.close()
        return status < 500


def _probe(reference: weakref.ref[Node], timeout: float) -> None:
    """Runs until the node is back, or its client is closed or collected."""
    while (node := reference()) and node.is_down:
        if node.is_ready(timeout):
            logger.warning("Tollgate node %s is back", node.url)
            node.is_down = False
            return
        del node
        time.sleep(PROBE_INTERVAL_SECONDS)


class Transport:
    """Sends calls to the first node that is up. Safe to share between threads and event loops."""

    def __init__(self, urls: str | Sequence[str], timeout: float, token: str | None, files: TlsFiles) -> None:
        if not 0 < timeout < math.inf:
            raise ValueError(f"timeout must be a positive number of seconds, not {timeout!r}")
        if token is not None:
            token = token.strip()
            if not re.fullmatch(r"[!-~]+", token):
                raise ValueError("token must consist of visible ASCII characters")
        self.urls = [urls] if isinstance(urls, str) else list(urls)
        tls = files.load() if any(url.startswith("https://") for url in self.urls) else None
        self._nodes = [Node(url, token, tls) for url in self.urls]
        if not self._nodes:
            raise ValueError("a client needs at least one node URL")
        if files and not tls:
            raise ValueError("ca_file, cert_file and key_file need a node with an https URL")
        self._timeout = timeout
        self._process = os.getpid()
        self._unreported = 0
        self._next_warning = 0.0

    def post(
        self, path: bytes, body: bytes, extra_time: float = 0, headers: bytes = b""
    ) -> Operation[tuple[Node, Response] | None]:
        """Returns None if no node responded. `extra_time` is how long the node may hold the response."""
        # Some servers fork without running Python's fork hooks.
        if self._process != os.getpid():
            self.close()
            self._process = os.getpid()
        now = monotonic()
        deadline = now + self._timeout
        for node in self._nodes:
            if node.is_down:
                continue
            connection = node.take_idle(now)
            if connection is None:
                candidates = sum(not it.is_down for it in self._nodes[self._nodes.index(node) + 1 :]) + 1
                try:
                    connection = yield from connect(node.addresses, node.wrap, now + (deadline - now) / candidates)
                except OSError as error:
                    self.mark_down(node, error)
                    now = monotonic()
                    continue
                # A blocked event loop may have used up the deadline, which says nothing about the node.
                deadline = max(deadline, monotonic() + self._timeout / 2)
            request = b"POST %b HTTP/1.1\r\n%bcontent-length: %d\r\n\r\n%b" % (
                path,
                node.headers + headers,
                len(body),
                body,
            )
            try:
                response = yield from connection.exchange(request, deadline + extra_time)
            except OSError as error:
                self.mark_down(node, error)
                return None
            if response[0] == 503 and len(body) > SMALL_BODY_BYTES:
                # A node whose request budget is exhausted closes the connection unannounced.
                connection.close()
            else:
                node.idle.append(connection)
            return node, response
        return None

    def mark_down(self, node: Node, cause: object) -> None:
        node.mark_down(cause, self._timeout)

    def warn_unavailable(self, consequence: str) -> None:
        self._unreported += 1
        if (now := monotonic()) >= self._next_warning:
            count, self._unreported, self._next_warning = self._unreported, 0, now + WARNING_INTERVAL_SECONDS
            logger.warning("Tollgate is unavailable, %s; calls since the last warning: %d", consequence, count)

    def close(self) -> None:
        for node in self._nodes:
            node.reset()
