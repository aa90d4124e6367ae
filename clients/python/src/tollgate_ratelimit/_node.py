"""One node's connections and health.

Invariant: a node is marked down only on evidence. It fails a probe, or it lets a check time out without a backlog. A
delay or a shortage in this process is no evidence.
"""

from __future__ import annotations

import errno
import math
import random
import re
import threading
import time
import weakref
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack, closing
from time import monotonic

from ._connection import POLL, POLL_SECONDS, Connection, Deadline, Operation, Shortage, Steps, pause, run
from ._descriptors import has_all_spares
from ._endpoint import Endpoint
from ._response import Response
from ._tally import logger
from ._tls import TlsFiles
from ._version import __version__

MAX_IDLE_CONNECTIONS = 64
PROBE_INTERVAL_SECONDS = 0.1
SILENCE_BEFORE_PROBE, _PROBE_PATIENCE, _REST, _SLOW = 0.2, 0.75, 2, 10
"""Multiples of the timeout."""
_PROBE_CONNECTIONS, _PROBE_STAGGER_SECONDS = 10, 0.025
_CLEAR_PROBES = 4
"""A late call is lost once this many later probes in a row have reported no backlog."""
_HELD_WAKES_PER_SECOND = 1000
"""How often the calls that wait for a turn may look at their node's health, all together."""
_BACKLOG = re.compile(rb"\ntollgate-backlog: *[1-9]", re.IGNORECASE)


class Expired(TimeoutError):
    """A call has waited as long as it may for a node that is busy."""


class Node:
    """Safe to share between threads and event loops."""

    def __init__(self, url: str, timeout: float, files: TlsFiles) -> None:
        self.url = url
        self.endpoint = Endpoint(url, files)
        self._timeout = timeout
        self.reset()

    def authorize(self, token: str | None) -> None:
        """Sets the headers of the next calls."""
        authorization = f"authorization: Bearer {token}\r\n" if token else ""
        self.headers = (
            f"host: {self.endpoint.host}\r\n{authorization}content-type: application/json\r\n"
            f"user-agent: tollgate-python/{__version__}\r\ntollgate-withdraw: if-direct\r\n"
            # An HTTP proxy changes this header, which shows the node that a close may not reach it.
            "connection: keep-alive, tollgate\r\n"
        ).encode()

    def reset(self) -> None:
        self.idle: deque[Connection] = deque(maxlen=MAX_IDLE_CONNECTIONS)
        self.active: set[object] = set()
        """The calls that are expected to return a connection to `idle` soon."""
        self._held: set[Connection] = set()
        """The connections of the calls that wait for a turn and could move to another node."""
        self.withdraws: bool | None = None
        """Whether the last response confirmed that a close cancels a check."""
        self.is_down = self.has_backlog = self._is_watched = self._is_ready = False
        self.fault = ""
        """Why the node was last marked down."""
        self.responded_at = self._answered_at = self.decided_at = 0.0
        """The last response of any kind, to a call, and with a decision."""
        self.slow_until = self._late_at = 0.0
        """Until when other nodes are preferred, and when the last late call ended."""
        self._probed_at = self._examined_at = self._rests_until = 0.0
        self._clear_probes = deque([0.0] * _CLEAR_PROBES, _CLEAR_PROBES)
        """When the last probes began, if they reported no backlog."""
        self._lock = threading.Lock()
        self._probing = threading.Lock()

    def refresh(self) -> Operation[None]:
        """After a failure, finds out whether the node has moved, or a certificate has been renewed."""
        version = self.endpoint.version
        yield from self.endpoint.refresh(self._timeout * SILENCE_BEFORE_PROBE)
        if self.endpoint.version != version:
            self.close_idle()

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
        self, connection: Connection, request: bytes, hold: float, give_up_at: float, nodes: Sequence[Node]
    ) -> Operation[Response]:
        """The node may hold the response for `hold` seconds. After an error, the connection is closed.

        A held call times out early if this node is down and another of `nodes` can take it.
        """
        steps = connection.exchange(request)
        response: Response
        try:
            event = next(steps)
            if hold and len(nodes) > 1:
                with closing(self._watch_while_held(connection, hold, nodes)) as watch:
                    for _, _, until in watch:
                        yield connection, event, until
                        event = next(steps)
            yield connection, event, connection.sent_at + hold + self._timeout * SILENCE_BEFORE_PROBE
            next(steps)
            response = yield from self._keep_waiting(connection, steps, hold, give_up_at)
            self._record_delay(connection.sent_at + hold)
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
                status, head, _ = yield from self.probe()
                self._is_ready, self.has_backlog = status < 500, bool(_BACKLOG.search(head))
                self._clear_probes.extend([0.0] * _CLEAR_PROBES if self.has_backlog else [start])
            except OSError as error:
                self._is_ready, self.has_backlog = True, False
                # A server at its limit drops new connections, and serves those that it has.
                is_alive = self.responded_at > start and not isinstance(error, ConnectionRefusedError)
                if not (is_alive or isinstance(error, Shortage)):
                    self._mark_down(str(error))
            finally:
                lock.release()
            self._examined_at = start
        if must_be_ready and not self._is_ready:
            self._mark_down("it is not ready")

    def probe(self, connections: int = _PROBE_CONNECTIONS) -> Operation[Response]:
        """Returns the first good response, and pools its connection. Each one may reach another balanced node."""
        attempts: list[Operation[Response]] = []
        start_at = 0.0
        with ExitStack() as stack:
            while True:
                if connections and monotonic() >= start_at:
                    attempts.append(stack.enter_context(closing(self._ask())))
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
                    except OSError as error:
                        attempts.remove(attempt)
                        if isinstance(error, TimeoutError) or not (attempts or connections):
                            raise
                        if not isinstance(error, ConnectionResetError | BrokenPipeError):
                            start_at = 0.0
                yield connection, event, min(monotonic() + POLL_SECONDS, start_at if connections else math.inf)

    def rest(self, since: float) -> None:
        """Marks the node down for a while if it has answered no call since then. Probes alone would bring it back."""
        if self._answered_at <= since:
            self._mark_down("a check timed out, and it has no backlog", self._timeout * _REST)

    def _ask(self) -> Operation[Response]:
        seconds, request = self._timeout * _PROBE_PATIENCE, b"GET /readyz HTTP/1.1\r\n%b\r\n" % self.headers
        connection = self.take_idle(monotonic()) or (yield from self.endpoint.connect(seconds, is_probe=True))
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
            self.withdraws = b"\ntollgate-withdraw:" in response[1].lower()
        return now

    def _record_delay(self, due_at: float) -> None:
        """Two late calls in a row make the node slow, because a synchronous worker serves nobody during them."""
        now, patience = monotonic(), self._timeout * SILENCE_BEFORE_PROBE
        if self._late_at <= due_at <= now - patience and not self.has_backlog:
            if due_at < self._late_at + patience:
                self.slow_until = now + self._timeout * _SLOW
            self._late_at = now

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
        return self.withdraws is not False and any(node is not self and not node.is_down for node in nodes)

    def _keep_waiting(
        self, connection: Connection, steps: Steps[Response], hold: float, give_up_at: float
    ) -> Operation[Response]:
        due_at = connection.sent_at + hold
        # Even a call that has spent its time in the queue waits long enough to find a hung node.
        give_up_at = max(give_up_at, due_at + 2 * self._timeout)
        overdue = Deadline(self._timeout)
        probes = self._probe_while_late(due_at)
        try:
            while True:
                now = monotonic()
                event = next(steps)
                _, _, until = next(probes)
                # A node that is leaving is marked down, but still answers the calls that it has.
                if overdue.has_passed(due_at, now) and (self.is_down or due_at < self._clear_probes[0]):
                    raise TimeoutError("timed out")
                if now >= give_up_at:
                    raise Expired("timed out")
                yield connection, event, min(until, overdue.end if now < overdue.end else give_up_at)
        except StopIteration as stop:
            response: Response = stop.value
            return response
        finally:
            probes.close()

    def _probe_while_late(self, due_at: float) -> Operation[None]:
        """The waiting call polls this beside its own connection, so it needs no thread."""
        while True:
            since = max(due_at, self._probed_at) + self._timeout * SILENCE_BEFORE_PROBE
            yield from pause(since - monotonic())
            yield from self.examine(since, must_be_ready=False)
            yield None, POLL, monotonic() + POLL_SECONDS

    def _mark_down(self, fault: str, rest_seconds: float = 0) -> None:
        with self._lock:
            if self.is_down:
                return
            self.fault, self._rests_until = fault, monotonic() + rest_seconds
            self.is_down = True
            was_watched, self._is_watched = self._is_watched, True
        self.close_idle()
        logger.warning("Tollgate node %s is down: %s", self.url, fault)
        if not was_watched:
            try:
                threading.Thread(target=_watch, args=(weakref.ref(self),), name="tollgate-probe", daemon=True).start()
            except RuntimeError:
                self._is_watched = False

    def clear_unless_watched(self) -> None:
        """Without a thread for probes, only further calls can find out that the node is back."""
        with self._lock:
            if not self._is_watched:
                self.is_down = False

    def recheck(self) -> bool:
        """Probes a node that is down. Returns whether it still is."""
        run(self.refresh())
        try:
            status, head, _ = run(self.probe(1))
            # A flood must not use a node's rest.
            if status < 500 and self.is_down and (monotonic() >= self._rests_until or _BACKLOG.search(head)):
                logger.warning("Tollgate node %s is back", self.url)
                self.is_down = False
        except OSError as error:
            self.fault = str(error)
            # The probes themselves fill the queue of a hung node's unix socket.
            if isinstance(error, Shortage) and error.errno != errno.EAGAIN:
                logger.warning("Tollgate node %s cannot be probed, so it no longer counts as down: %s", self.url, error)
                self.is_down = False
        with self._lock:
            self._is_watched = self.is_down
            return self._is_watched


def _watch(reference: weakref.ref[Node]) -> None:
    """Runs until the node is back, or its client is closed or collected."""
    while (node := reference()) and node.recheck():
        del node
        # Without jitter, the probes could keep pace with a CPU quota.
        time.sleep(PROBE_INTERVAL_SECONDS * random.uniform(0.5, 1.5))
