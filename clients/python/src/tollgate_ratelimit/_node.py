"""One node's address, connections and health.

Invariant: a node is marked down only on evidence. It cannot be connected to, or a probe confirms a failed call, or it
responds to neither calls nor a probe for the timeout. A delay or a shortage in this process is no evidence.
"""

from __future__ import annotations

import errno
import re
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from functools import partial
from time import monotonic
from urllib.parse import urlsplit

from ._connection import (
    POLL,
    POLL_SECONDS,
    Address,
    Connection,
    Deadline,
    Operation,
    Response,
    Shortage,
    Steps,
    connect,
    run,
)
from ._errors import RequestError
from ._tally import logger
from ._tls import TlsConnection

MAX_IDLE_CONNECTIONS = 64
PROBE_INTERVAL_SECONDS = 0.1
_MAX_CONFIRMATION_SECONDS = 2
"""How long a probe may take after a call has failed, if the timeout is longer."""
_SILENCE_BEFORE_PROBE, _PROBE_PATIENCE = 0.2, 0.75
"""Fractions of the timeout. Their sum leaves time to connect."""


class Overloaded(Exception):
    """A call got no response, although no evidence says that its node is down."""


class InvalidUrl(ValueError):
    """A node's URL is malformed. The message omits the parts that may hold a token."""

    @classmethod
    def of(cls, url: str) -> InvalidUrl:
        shown = re.sub(r"(?s)^([\w+]+://)?.*@.*|([?#]).*", r"\1\2***", url)
        return cls(f"invalid node URL {shown!r}; expected http://HOST:PORT, https://HOST:PORT or unix:///PATH")


class Node:
    """Safe to share between threads and event loops."""

    def __init__(self, url: str, timeout: float, token: str | None, tls: ssl.SSLContext | None) -> None:
        self.url = url
        self._timeout = timeout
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
        self.active: set[object] = set()
        """The calls that are expected to return a connection to `idle` soon."""
        self.is_down = False
        self.responded_at = 0.0
        self._alive_at = 0.0
        """When the request of the last response was sent. The response itself may be read after the node's end."""
        self._failed_at = 0.0
        self._lock = threading.Lock()
        self._probing = threading.Lock()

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

    def exchange(self, connection: Connection, request: bytes, hold: float, give_up_at: float) -> Operation[Response]:
        """Waits for the response while the node is alive. The node may hold it for `hold` seconds more.

        Raises `TimeoutError` if the node is silent, and `Overloaded` if only this call is.
        """
        steps = connection.exchange(request)
        response: Response
        try:
            event = next(steps)
            yield connection, event, connection.sent_at + hold + self._timeout * _SILENCE_BEFORE_PROBE
            next(steps)
            response = yield from self._keep_waiting(connection, steps, hold, give_up_at)
        except StopIteration as stop:
            response = stop.value
        finally:
            steps.close()
        self.responded_at = monotonic()
        if response[0] < 500:
            self._alive_at = connection.sent_at
        return response

    def confirm_down(self, cause: object) -> Operation[None]:
        """Marks the node down after a failed call, or raises `Overloaded` if the node may be alive."""
        if self.is_down:
            return
        start = monotonic()
        seconds = min(self._timeout, _MAX_CONFIRMATION_SECONDS)
        try:
            is_alive = yield from self.probe(seconds)
        except Shortage:
            is_alive = not self.is_down
        except ConnectionRefusedError:
            is_alive = False
        except OSError:
            # A server at its limit drops new connections, and serves those that it has.
            while self.active and self._alive_at < start and not self.is_down and monotonic() < start + seconds:
                yield None, POLL, monotonic() + POLL_SECONDS
            is_alive = self._alive_at >= start
        if is_alive:
            raise Overloaded
        self.mark_down(cause)

    def mark_down(self, cause: object) -> None:
        with self._lock:
            if self.is_down:
                return
            self.is_down = True
        self._failed_at = monotonic()
        self.close_idle()
        logger.warning("Tollgate node %s is marked down: %s", self.url, cause)
        try:
            threading.Thread(
                target=_await_return, args=(weakref.ref(self), self._timeout), name="tollgate-probe", daemon=True
            ).start()
        except RuntimeError:
            # Without a probe, only further calls can find out that the node is back.
            self.is_down = False

    def close_idle(self) -> None:
        while connection := self.take_idle(monotonic()):
            connection.close()

    def probe(self, seconds: float) -> Operation[bool]:
        """Returns whether the node is ready. Raises `OSError` if it does not respond."""
        try:
            if connection := self.take_idle(monotonic()):
                with suppress(ConnectionError):
                    is_ready = yield from self._ask_readiness(connection, seconds)
                    self.idle.append(connection)
                    return is_ready
            connection = yield from connect(self.addresses, self.wrap, seconds, is_probe=True)
            is_ready = yield from self._ask_readiness(connection, seconds)
        except RequestError:
            # Another program has the port, or a certificate is wrong. Calls must reach it to raise the mistake.
            return True
        # The descriptor may be a spare that the next probe needs.
        connection.close()
        return is_ready

    def _ask_readiness(self, connection: Connection, seconds: float) -> Operation[bool]:
        request = b"GET /readyz HTTP/1.1\r\n%b\r\n" % self.headers
        status, _, _ = yield from connection.within(seconds, connection.exchange(request))
        if status < 500:
            self._alive_at = connection.sent_at
        return status < 500

    def _keep_waiting(
        self, connection: Connection, steps: Steps[Response], hold: float, give_up_at: float
    ) -> Operation[Response]:
        # Even a call that has spent its time in the queue waits long enough to find a hung node.
        give_up_at = max(give_up_at, connection.sent_at + 2 * self._timeout) + hold
        deadline = Deadline(self._timeout)
        silent_since = 0.0
        probe = self._probe_in_silence(silent_since)
        try:
            while True:
                now = monotonic()
                event = next(steps)
                if (latest := max(connection.sent_at + hold, self.responded_at)) > silent_since:
                    silent_since = latest
                    probe.close()
                    probe = self._probe_in_silence(silent_since)
                is_overdue = deadline.has_passed(silent_since, now)
                poll_at = next(probe, None)
                if poll_at is None and is_overdue:
                    raise TimeoutError("timed out")
                if now >= give_up_at:
                    raise Overloaded
                yield connection, event, min(poll_at or deadline.end, give_up_at)
        except StopIteration as stop:
            response: Response = stop.value
            return response
        finally:
            probe.close()

    def _probe_in_silence(self, since: float) -> Generator[float, None, None]:
        """Yields the times at which to resume it, and ends when a probe has failed.

        One of the waiting calls polls the probe beside its own connection, so this needs no thread.
        """
        while monotonic() < (start := since + self._timeout * _SILENCE_BEFORE_PROBE):
            yield start
        lock = self._probing
        while not self.is_down and self._failed_at < since:
            if lock.acquire(blocking=False):
                try:
                    with closing(self.probe(self._timeout * _PROBE_PATIENCE)) as probe:
                        for connection, event, until in probe:
                            if not (connection and connection.block(event, 0)):
                                yield min(until, monotonic() + POLL_SECONDS)
                    self.responded_at = monotonic()
                except Shortage:
                    pass
                except OSError:
                    self._failed_at = monotonic()
                    return
                finally:
                    lock.release()
            yield monotonic() + POLL_SECONDS


def _await_return(reference: weakref.ref[Node], timeout: float) -> None:
    """Runs until the node is back, or its client is closed or collected."""
    while (node := reference()) and node.is_down:
        node.resolve()
        try:
            if run(node.probe(timeout)):
                logger.warning("Tollgate node %s is back", node.url)
                node.responded_at = monotonic()
                node.is_down = False
                return
        except OSError as error:
            # The probes themselves fill the queue of a hung node's unix socket.
            if isinstance(error, Shortage) and error.errno != errno.EAGAIN:
                logger.warning("Tollgate node %s cannot be probed, so it is no longer marked down: %s", node.url, error)
                node.is_down = False
                return
        del node
        time.sleep(PROBE_INTERVAL_SECONDS)
