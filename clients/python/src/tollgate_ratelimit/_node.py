"""One node's address, connections and health.

Invariant: a node is marked down only on evidence. It fails a probe, or it answers probes but no call. A delay or a
shortage in this process is no evidence.
"""

from __future__ import annotations

import errno
import math
import random
import re
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from time import monotonic
from urllib.parse import urlsplit

from ._connection import (
    MAX_IDLE_SECONDS,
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
    pause,
    run,
)
from ._descriptors import has_all_spares
from ._errors import RequestError
from ._tally import logger
from ._tls import TlsConnection
from ._version import __version__

MAX_IDLE_CONNECTIONS = 64
PROBE_INTERVAL_SECONDS = 0.1
MAX_UNANSWERED_SECONDS = 5
"""How long a node may answer only probes, beyond the timeout."""
LATE, SILENCE_BEFORE_PROBE, PROBE_PATIENCE = 0.1, 0.2, 0.75
"""Fractions of the timeout."""
PROBE_CONNECTIONS, _PROBE_STAGGER_SECONDS = 10, 0.025
_CLEAR_PROBES = 4
"""A call is lost once this many later probes in a row have reported no backlog."""
_SLOW_CALLS, _SLOW_GAP_SECONDS, _QUICK_TRIALS = 5, 2, 20
"""A node is slow after so many late calls without such a gap, and until so many trials in a row are quick."""
_HELD_WAKES_PER_SECOND = 1000
"""How often the calls that wait for a turn may look at their node's health, all together."""
_READINESS = b"GET /readyz HTTP/1.1\r\n%b\r\n"
_TRIAL = b'POST /v1/checks HTTP/1.1\r\n%bcontent-length: 13\r\n\r\n{"checks":[]}'
"""Takes the path of a check, and charges nothing."""
_NO_BACKLOG = re.compile(rb"\ntollgate-backlog: *0\b", re.IGNORECASE)


class InvalidUrl(ValueError):
    """A node's URL is malformed. The message omits the parts that may hold a token."""

    @classmethod
    def of(cls, url: str) -> InvalidUrl:
        shown = re.sub(r"(?s)^([\w+]+://)?.*@.*|([?#]).*", r"\1\2***", url)
        return cls(f"invalid node URL {shown!r}; expected http://HOST:PORT, https://HOST:PORT or unix:///PATH")


class Overtaken(TimeoutError):
    """A call is lost while its URL answers others, as when a balancer has sent it to a stalled node."""


class Node:
    """Safe to share between threads and event loops."""

    def __init__(self, url: str, timeout: float, token: str | None, tls: ssl.SSLContext | None, is_alone: bool) -> None:
        self.url = url
        self._is_alone = is_alone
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
        self.headers = (
            f"host: {host}\r\n{authorization}content-type: application/json\r\n"
            f"user-agent: tollgate-python/{__version__}\r\ntollgate-withdraw: if-direct\r\n"
            # An HTTP proxy changes this header, which shows the node that a close may not reach it.
            "connection: keep-alive, tollgate\r\n"
        ).encode()
        self.batch_headers = self.headers.replace(b"content-type: application/json", b"content-type: application/http")
        self.resolve()
        self.reset()

    def reset(self) -> None:
        self.idle: deque[Connection] = deque(maxlen=MAX_IDLE_CONNECTIONS)
        self.active: set[object] = set()
        """The calls that are expected to return a connection to `idle` soon."""
        self._held: set[Connection] = set()
        """The connections of the calls that wait for a turn and could move to another node."""
        self.is_down = self.is_slow = self.withdraws = self._is_watched = self._is_ready = False
        self.responded_at = self._answered_at = self._probed_at = self._examined_at = self._late_at = 0.0
        self._unconfirmed_at = -math.inf
        self._late_calls = self._quick_trials = 0
        self._clear_probes = deque([0.0] * _CLEAR_PROBES, _CLEAR_PROBES)
        """When the last probes began, if they reported no backlog."""
        self._lock = threading.Lock()
        self._probing = threading.Lock()

    def may_withdraw(self) -> bool:
        """Unlike `withdraws`, this also holds before the node's first response."""
        return self.withdraws or self._unconfirmed_at == -math.inf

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

    def close_idle(self) -> None:
        while connection := self.take_idle(monotonic()):
            connection.close()

    def exchange(
        self,
        connection: Connection,
        request: bytes,
        hold: float,
        give_up_at: float,
        is_repeat: bool,
        nodes: Sequence[Node],
    ) -> Operation[Response]:
        """The node may hold the response for `hold` seconds. After an error, the connection is closed.

        A held call times out early if this node is down and another of `nodes` can take it.
        """
        steps = connection.exchange(request)
        response: Response
        try:
            event = next(steps)
            if hold and not self._is_alone:
                with closing(self._watch_while_held(connection, hold, nodes)) as watch:
                    for _, _, until in watch:
                        yield connection, event, until
                        event = next(steps)
            yield connection, event, connection.sent_at + hold + self._timeout * LATE
            next(steps)
            response = yield from self._keep_waiting(connection, steps, hold, give_up_at, is_repeat)
        except StopIteration as stop:
            response = stop.value
        finally:
            steps.close()
        self._answered_at = self._hear(response)
        return response

    def examine(self, since: float, must_be_ready: bool) -> Operation[None]:
        """Waits for a probe that began after `since`, and marks the node down if it fails. One call probes for all."""
        lock = self._probing
        while not self.is_down and self._examined_at < since:
            if not lock.acquire(blocking=False):
                # On a clock that a test has frozen, an event loop ends only a sleep of zero.
                yield None, POLL, monotonic() + (POLL_SECONDS if monotonic() > since else 0)
                continue
            start = self._probed_at = monotonic()
            try:
                status, head, _ = yield from self.probe(self._timeout * PROBE_PATIENCE, PROBE_CONNECTIONS)
                self._is_ready = status < 500
                self._clear_probes.extend([start] if _NO_BACKLOG.search(head) else [0.0] * _CLEAR_PROBES)
            except OSError as error:
                self._is_ready = True
                # A server at its limit drops new connections, and serves those that it has.
                is_alive = self.responded_at > start and not isinstance(error, ConnectionRefusedError)
                if not (is_alive or isinstance(error, Shortage)):
                    self._avoid(f"is down: {error}", is_down=True)
            finally:
                lock.release()
            self._examined_at = start
        if must_be_ready and not self._is_ready:
            self._avoid("is down: it is not ready", is_down=True)

    def probe(self, seconds: float, connections: int, request: bytes = _READINESS) -> Operation[Response]:
        """Returns the first good response, and pools its connection. Each one may reach another balanced node."""
        attempts: list[Operation[Response]] = []
        start_at = 0.0
        with ExitStack() as stack:
            while True:
                if connections and monotonic() >= start_at:
                    attempts.append(stack.enter_context(closing(self._ask(request % self.headers, seconds))))
                    connections, start_at = connections - 1, monotonic() + _PROBE_STAGGER_SECONDS
                connection, event = None, POLL
                for attempt in list(attempts):
                    try:
                        connection, event, _ = next(attempt)
                    except StopIteration as stop:
                        response: Response = stop.value
                        if response[0] < 500 or not connections:
                            return response
                        attempts.remove(attempt)
                        start_at = 0.0
                    except RequestError:
                        # Another program has the port, or a certificate is wrong. Calls must reach it to raise that.
                        return 200, b"", b""
                    except OSError as error:
                        attempts.remove(attempt)
                        if isinstance(error, TimeoutError) or not (attempts or connections):
                            raise
                        if not isinstance(error, ConnectionResetError | BrokenPipeError):
                            start_at = 0.0
                yield connection, event, min(monotonic() + POLL_SECONDS, start_at if connections else math.inf)

    def skip_turn(self) -> Operation[None]:
        """Spends one turn of a round-robin balancer. Of two nodes, the stalled one is next after each good probe."""
        proven = self.take_idle(monotonic())
        with suppress(OSError):
            yield from self.probe(_PROBE_STAGGER_SECONDS, 1)
        if proven:
            self.idle.append(proven)

    def _ask(self, request: bytes, seconds: float) -> Operation[Response]:
        connection = self.take_idle(monotonic()) or (yield from connect(self.addresses, self.wrap, seconds, True))
        response = yield from connection.within(seconds, connection.exchange(request))
        self._hear(response)
        # The descriptor may be a spare that the next probe needs.
        if has_all_spares() and response[0] < 500:
            self.idle.append(connection)
        else:
            connection.close()
        return response

    def _hear(self, response: Response) -> float:
        now = self.responded_at = monotonic()
        if response[0] < 500:
            if b"\ntollgate-withdraw:" not in response[1].lower():
                self._unconfirmed_at = now
            # Behind an HTTP proxy, some nodes may confirm withdrawal while others do not.
            self.withdraws = now > self._unconfirmed_at + MAX_IDLE_SECONDS
        return now

    def _watch_while_held(self, connection: Connection, hold: float, nodes: Sequence[Node]) -> Operation[None]:
        """A held response looks like a stalled node, so only a probe can tell them apart."""
        due_at = connection.sent_at + hold
        self._held.add(connection)
        try:
            while (start := monotonic()) < due_at:
                end = start + max(self._timeout, len(self._held) / _HELD_WAKES_PER_SECOND)
                yield None, POLL, min(end, due_at)
                # A node that is leaving is marked down, but still responds, and answers the calls that it has.
                if end <= monotonic() < due_at and self.responded_at < start and self._can_hand_over(nodes):
                    if not self._probing.locked():
                        yield from self.examine(start, must_be_ready=False)
                    if self.is_down and self._can_hand_over(nodes):
                        raise TimeoutError("timed out")
        finally:
            self._held.discard(connection)

    def _can_hand_over(self, nodes: Sequence[Node]) -> bool:
        """Otherwise, ending a call's wait would make the call unavailable."""
        return self.may_withdraw() and any(node is not self and not node.is_down for node in nodes)

    def _keep_waiting(
        self, connection: Connection, steps: Steps[Response], hold: float, give_up_at: float, is_repeat: bool
    ) -> Operation[Response]:
        due_at = connection.sent_at + hold
        # Even a call that has spent its time in the queue waits long enough to find a hung node.
        give_up_at = max(give_up_at, due_at + 2 * self._timeout)
        overdue, unanswered = Deadline(self._timeout), Deadline(self._timeout + MAX_UNANSWERED_SECONDS)
        probes = self._probe_while_late(due_at)
        try:
            while True:
                now = monotonic()
                event = next(steps)
                _, _, until = next(probes)
                is_overtaken = self._answered_at > due_at + self._timeout * LATE
                is_lost = self.withdraws and (is_overtaken or not is_repeat) and due_at < self._clear_probes[0]
                if self._answered_at < due_at and now > due_at + 2 * self._timeout:
                    self._mark_slow()
                if self._answered_at < due_at and unanswered.has_passed(due_at, now):
                    self._avoid("is down: it answers only probes", is_down=True, is_slow=True)
                # A node that is leaving is marked down, but still answers the calls that it has.
                if now >= give_up_at or (overdue.has_passed(due_at, now) and (self.is_down or is_lost)):
                    raise (Overtaken if is_lost and is_overtaken else TimeoutError)("timed out")
                yield connection, event, min(until, overdue.end if now < overdue.end else give_up_at)
        except StopIteration as stop:
            response: Response = stop.value
            return response
        finally:
            probes.close()
            self._count_if_late(due_at)

    def _probe_while_late(self, due_at: float) -> Operation[None]:
        """The waiting call polls this beside its own connection, so it needs no thread."""
        while True:
            since = max(due_at, self._probed_at) + self._timeout * SILENCE_BEFORE_PROBE
            yield from pause(since - monotonic())
            yield from self.examine(since, must_be_ready=False)
            yield None, POLL, monotonic() + POLL_SECONDS

    def _count_if_late(self, due_at: float) -> None:
        """The calls of one stall count once."""
        if self._late_at < due_at < monotonic() - self._timeout * LATE:
            self._late_calls = self._late_calls + 1 if due_at < self._late_at + _SLOW_GAP_SECONDS else 1
            self._late_at = monotonic()
            if self._late_calls >= _SLOW_CALLS:
                self._mark_slow()

    def _mark_slow(self) -> None:
        if not (self.is_slow or self._is_alone):
            self._avoid("is slow, so calls prefer the other nodes", is_slow=True)

    def _avoid(self, warning: str, is_down: bool = False, is_slow: bool = False) -> None:
        with self._lock:
            if self.is_down:
                return
            self.is_down, self.is_slow = is_down, is_slow or self.is_slow
            was_watched, self._is_watched, self._quick_trials = self._is_watched, True, 0
        if is_down:
            self.close_idle()
        logger.warning("Tollgate node %s %s", self.url, warning)
        if not was_watched:
            try:
                threading.Thread(target=_watch, args=(weakref.ref(self),), name="tollgate-probe", daemon=True).start()
            except RuntimeError:
                self._is_watched = False

    def clear_unless_watched(self) -> None:
        """Without a thread for probes, only further calls can find out that the node is back."""
        with self._lock:
            if not self._is_watched:
                self.is_down = self.is_slow = False

    def recheck(self) -> bool:
        """Probes a node that calls avoid. Returns whether they still do."""
        self.resolve()
        start, was_down = monotonic(), self.is_down
        try:
            requests = [_READINESS] * was_down + [_TRIAL] * self.is_slow
            is_up = all(run(self.probe(self._timeout, 1, request))[0] < 500 for request in requests)
        except OSError as error:
            # The probes themselves fill the queue of a hung node's unix socket.
            if is_up := was_down and isinstance(error, Shortage) and error.errno != errno.EAGAIN:
                logger.warning("Tollgate node %s cannot be probed, so it no longer counts as down: %s", self.url, error)
                self.is_down = was_down = False
        self._quick_trials = self._quick_trials + 1 if is_up and monotonic() < start + self._timeout * LATE else 0
        if was_down and is_up:
            logger.warning("Tollgate node %s is back", self.url)
            self.is_down = False
        elif self.is_slow and self._quick_trials >= _QUICK_TRIALS:
            logger.warning("Tollgate node %s is quick again", self.url)
            self.is_slow = False
        with self._lock:
            self._is_watched = self.is_down or self.is_slow
            return self._is_watched


def _watch(reference: weakref.ref[Node]) -> None:
    """Runs until the node is back and quick, or its client is closed or collected."""
    while (node := reference()) and node.recheck():
        del node
        # Without jitter, the probes could keep pace with a CPU quota.
        time.sleep(PROBE_INTERVAL_SECONDS * random.uniform(0.5, 1.5))
