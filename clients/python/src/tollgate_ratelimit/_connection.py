"""One HTTP/1.1 connection to a node, on a non-blocking socket.

Operations are generators that yield a `Wait` instead of blocking. `run` drives one in the calling thread, and the
async client drives the same generator on its event loop. A connection belongs to no thread or loop.

`http.client` alone costs more CPU than a whole check through Redis, so responses are framed here. A node always sends
`Content-Length`; a response without it is not from a node, and its body is not read.

Whatever blocks is looked up in its module at each use, because eventlet and gevent may patch it after this import.
"""

from __future__ import annotations

import errno
import os
import select
import socket
import time
from collections.abc import Callable, Generator
from time import monotonic
from typing import Any, TypeVar

from ._errors import RequestError

T = TypeVar("T")
Wait = tuple["Connection | None", int, float]
"""Resume when the connection has this poll event, or else at this monotonic time. Resuming earlier is harmless."""
Operation = Generator[Wait, None, T]
Address = tuple[int, Any]
"""An address family and a socket address."""
Response = tuple[int, bytes, bytes]
"""Status, head and body."""

READABLE: int = getattr(select, "POLLIN", 1)
WRITABLE: int = getattr(select, "POLLOUT", 4)
MAX_RESPONSE_BYTES = 1 << 20
MAX_IDLE_SECONDS = 60
"""A node closes an idle connection after 75 seconds, which must not race with a request."""
_CONNECTING = {errno.EINPROGRESS, errno.EALREADY} | {
    getattr(errno, name) for name in ("WSAEWOULDBLOCK", "WSAEINVAL") if hasattr(errno, name)
}


class Connection:
    """Carries one call at a time."""

    __slots__ = ("_poller", "_reusable_until", "socket")

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        # Windows and eventlet have no `poll`. Elsewhere `select` fails for descriptors from 1024.
        self._poller = select.poll() if hasattr(select, "poll") else None
        if self._poller:
            self._poller.register(sock, READABLE)
        self._reusable_until = 0.0

    def __del__(self) -> None:
        self.socket.close()

    def close(self) -> None:
        self.socket.close()

    def is_reusable(self, now: float) -> bool:
        """An idle connection that is readable has been closed by the node."""
        return now < self._reusable_until and not (self._poller.poll(0) if self._poller else self.block(READABLE, 0))

    def block(self, event: int, seconds: float) -> bool:
        """Waits for the event, and returns whether it occurred."""
        poller, seconds = self._poller, min(seconds, 3600)
        if not poller:
            readers, writers = ([self.socket], []) if event == READABLE else ([], [self.socket])
            return any(select.select(readers, writers, writers, seconds))
        if event != READABLE:
            poller = select.poll()
            poller.register(self.socket, event)
        return bool(poller.poll(seconds * 1000))

    def handshake(self, deadline: float) -> Operation[None]:
        """Prepares a connected socket for its first request."""
        yield from ()

    def exchange(self, request: bytes, deadline: float) -> Operation[Response]:
        """Sends a request and reads its response. Closes the connection unless it can carry another."""
        self._reusable_until = 0.0
        try:
            received = yield from self._transfer(request, deadline)
            while not (response := self._parse(received)):
                received += yield from self._transfer(b"", deadline)
            return response
        finally:
            if not self._reusable_until:
                self.socket.close()

    def _transfer(self, data: bytes, deadline: float) -> Operation[bytes]:
        """Sends all of `data`, and returns the next bytes that arrive."""
        sock = self.socket
        while data:
            try:
                data = data[sock.send(data) :]
            except BlockingIOError:
                _check_deadline(deadline)
                yield self, WRITABLE, deadline
        while True:
            yield self, READABLE, deadline
            # Read before looking at the clock: a stalled process must not mistake a response for a timeout.
            try:
                chunk = sock.recv(65536)
            except BlockingIOError:
                _check_deadline(deadline)
                continue
            if not chunk:
                raise ConnectionResetError("the connection closed before the response was complete")
            return chunk

    def _parse(self, received: bytes) -> Response | None:
        """Returns None if the response is incomplete."""
        if not b"HTTP/1.".startswith(received[:7]):
            raise RequestError(f"the server does not speak HTTP/1.1; it sent {received[:40]!r}")
        if len(received) > MAX_RESPONSE_BYTES:
            raise RequestError("the response exceeds 1 MiB")
        head, separator, body = received.partition(b"\r\n\r\n")
        if not separator:
            return None
        lower = head.lower()
        length = lower.partition(b"\ncontent-length:")[2].partition(b"\r")[0]
        try:
            status, missing = int(head[9:12]), int(length or -1) - len(body)
        except ValueError:
            raise RequestError(f"the server sent an invalid HTTP response: {head[:80]!r}") from None
        if missing > 0:
            return None
        if missing == 0 and b"\nconnection: close" not in lower:
            self._reusable_until = monotonic() + MAX_IDLE_SECONDS
        return status, head, body if length else b""


def connect(
    addresses: list[Address], wrap: Callable[[socket.socket], Connection], deadline: float
) -> Operation[Connection]:
    """Connects to the first address that accepts. Each gets an equal share of the remaining time."""
    failure = OSError("the host name does not resolve")
    for index, address in enumerate(addresses):
        now = monotonic()
        try:
            return (yield from _connect(address, wrap, now + (deadline - now) / (len(addresses) - index)))
        except OSError as error:
            failure = error
    raise failure


def _connect(address: Address, wrap: Callable[[socket.socket], Connection], deadline: float) -> Operation[Connection]:
    family, target = address
    allowance = deadline - monotonic()
    sock = socket.socket(family, socket.SOCK_STREAM)
    connection = wrap(sock)
    try:
        sock.setblocking(False)
        if family in (socket.AF_INET, socket.AF_INET6):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        code = sock.connect_ex(target)
        while code in _CONNECTING:
            yield connection, WRITABLE, deadline
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) or sock.connect_ex(target)
            if code in _CONNECTING:
                _check_deadline(deadline)
        if code not in (0, errno.EISCONN):
            raise OSError(code, os.strerror(code))
        # A blocked event loop may have used up the deadline, which says nothing about the node.
        yield from connection.handshake(max(deadline, monotonic() + allowance / 2))
    except BaseException:
        connection.close()
        raise
    return connection


def _check_deadline(deadline: float) -> None:
    if monotonic() >= deadline:
        raise TimeoutError("timed out")


def pause(seconds: float) -> Operation[None]:
    until = monotonic() + seconds
    while monotonic() < until:
        yield None, 0, until


def run(operation: Operation[T]) -> T:
    """Runs an operation to its end, blocking the calling thread."""
    try:
        while True:
            connection, event, until = next(operation)
            seconds = max(until - monotonic(), 0)
            if connection is None:
                time.sleep(seconds)
            else:
                connection.block(event, seconds)
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        operation.close()
