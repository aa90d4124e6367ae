"""Queues each call, chooses its node and connection, and decides whether a lost check is repeated.

Invariants: a check is repeated only after its connection was closed, which withdraws it. No call waits for DNS, or for
a node that is marked down. A forked child uses none of its parent's connections, locks, threads or counts.
"""

from __future__ import annotations

import math
import os
import random
import re
from collections.abc import Sequence
from dataclasses import dataclass
from time import monotonic

from ._connection import POLL, POLL_SECONDS, TURN, Connection, Operation, Response, Shortage, connect
from ._descriptors import refill_spares
from ._node import PROBE_CONNECTIONS, PROBE_PATIENCE, SILENCE_BEFORE_PROBE, Node, Overtaken
from ._tally import Tally
from ._tls import TlsFiles
from ._withdrawal import Withdrawal

MAX_QUEUED_CALLS = 10_000
MAX_WAIT_SECONDS = 8
"""How long a call waits for a live node, beyond the timeout."""
SMALL_BODY_BYTES = 4 << 10
"""A larger body needs room in the node's request budget."""
_MAX_REPEATS, _REPEATS_PER_CALL = 256, 0.04
"""The budget for repeats after a live node has lost a check."""
_MAX_STALL = 0.8
"""After stalling for this part of the timeout, a node responds with 408, because an admission could cross the close."""
_POLLS_PER_SECOND = 2000
"""How often the calls that lack a connection look for one, all together."""

Result = tuple[Node, Response | OSError]
"""With an error, the request may have arrived."""


class Overloaded(Exception):
    """A call got no response, although no evidence says that its node is down."""


@dataclass(slots=True, eq=False)
class Call:
    path: bytes
    body: bytes
    expires_at: float
    headers: bytes = b""
    wait_until: float | None = None
    """Until when the node may hold the response."""
    lost_at: Node | None = None
    """The node that lost the call's last attempt."""
    checks: int = 1
    """More than one makes it a batch."""
    result: Result | None = None
    """From the batch that has carried this call."""
    withdrawal: Withdrawal | None = None

    def may_share(self) -> bool:
        """Whether a batch may carry this attempt."""
        is_plain = self.path in (b"/v1/check", b"/v1/check-request") and self.wait_until is None
        return is_plain and self.lost_at is None and len(self.body) <= SMALL_BODY_BYTES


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
        self.nodes = [Node(url, timeout, token, tls, len(self.urls) == 1) for url in self.urls]
        if not self.nodes:
            raise ValueError("a client needs at least one node URL")
        if files and not tls:
            raise ValueError("ca_file, cert_file and key_file need a node with an https URL")
        self.batches = True
        self._timeout = timeout
        self._max_stall = b"tollgate-max-stall-ms: %d\r\n" % math.ceil(_MAX_STALL * timeout * 1000)
        self._repeats: float = _MAX_REPEATS
        self._start_process()

    def expiry(self) -> float:
        """When a call that starts now gives up on a live node."""
        return monotonic() + self._timeout + MAX_WAIT_SECONDS

    def candidates(self, lost_at: Node | None = None) -> list[Node]:
        """The nodes that are up, best first."""
        return sorted((node for node in self.nodes if not node.is_down), key=lambda it: (it is lost_at, it.is_slow))

    def node_for_batches(self) -> Node | None:
        """The best node, if it withdraws checks. Such a node also takes batches."""
        node = self.nodes[0]
        if node.is_down or node.is_slow:
            node = next(iter(self.candidates()), node)
        return node if self.batches and node.withdraws and not node.is_down else None

    def post(self, call: Call, only: Node | None = None, is_patient: bool = True) -> Operation[Result | None]:
        """Makes one attempt. Returns None if the nodes are down, and raises `Overloaded` if nothing could be sent.

        An adjustment or a batch goes to `only` one node. It may join a full queue, because its checks have passed that.
        Unless a call `is_patient`, it is lost two timeouts after it was sent, even if the node is alive.
        """
        # Some servers fork without running Python's fork hooks.
        if self._process != os.getpid():
            self.close()
            self._start_process()
        if len(self._queued) >= MAX_QUEUED_CALLS and only is None and self.candidates():
            raise Overloaded
        self._queued.add(call)
        try:
            yield call, TURN, 0
            if result := call.result:
                call.result = None
                return result
            node = only or self.nodes[0]
            now = monotonic()
            is_usual = not (node.is_down or node.is_slow or call.lost_at) and now < call.expires_at
            connection = node.take_idle(now) if is_usual else None
            for other in () if connection or call.lost_at else self.nodes:
                other.clear_unless_watched()
            while not connection:
                if not (nodes := [it for it in self.candidates(call.lost_at) if only in (None, it)]):
                    return None
                node = nodes[0]
                connection = yield from self._connect(call, node)
        finally:
            self._queued.discard(call)

        path, headers, body, hold = call.path, call.headers, call.body, 0.0
        if call.wait_until is not None:
            hold = max(call.wait_until - monotonic(), 0)
            path += b"?max_wait_ms=%d" % math.ceil(hold * 1000)
        if unchecked := self.tally.unchecked and self.tally.take_unchecked():
            headers += b"tollgate-unchecked: %d\r\n" % unchecked
        if undelivered := self.tally.undelivered and self.tally.take_undelivered():
            headers += b"tollgate-undelivered: %d\r\n" % undelivered
        request = b"POST %b HTTP/1.1\r\n%b%b%bcontent-length: %d\r\n\r\n%b" % (
            path,
            node.headers if call.checks == 1 else node.batch_headers,
            self._max_stall,
            headers,
            len(body),
            body,
        )
        if not hold:
            node.active.add(call)
        self._repeats += _REPEATS_PER_CALL * call.checks
        try:
            give_up_at = call.expires_at if is_patient else now
            response = yield from self._exchange(call, node, connection, request, hold, give_up_at)
            if response[0] == 408:
                if not connection.is_reusable(monotonic()):
                    connection.close()
                    connection = yield from connect(node.addresses, node.wrap, self._timeout)
                request = request.replace(self._max_stall, b"", 1)
                response = yield from self._exchange(call, node, connection, request, hold, give_up_at)
            if (unchecked or undelivered) and _has_counted(response):
                unchecked = undelivered = 0
            if response[0] == 503 and len(body) > SMALL_BODY_BYTES:
                # A node whose request budget is exhausted closes the connection unannounced.
                connection.close()
            elif call.withdrawal and call.withdrawal.is_requested:
                connection.close()
            else:
                node.idle.append(connection)
            return node, response
        except OSError as error:
            return node, error
        finally:
            node.active.discard(call)
            if unchecked:
                self.tally.add_unchecked(unchecked)
            if undelivered:
                self.tally.add_undelivered(undelivered)

    def recover(self, call: Call, node: Node, cause: Response | OSError) -> Operation[bool]:
        """Returns whether to repeat a check that failed. If not, and its node is alive, raises `Overloaded`."""
        if not isinstance(cause, TimeoutError):
            yield from node.examine(monotonic(), must_be_ready=True)
        now, is_repeat, call.lost_at = monotonic(), call.lost_at is not None, node
        self._repeats = min(self._repeats, _MAX_REPEATS)
        if node.is_down:
            if now < (call.wait_until or 0):
                return node.may_withdraw()
            return node.withdraws and now < call.expires_at and not is_repeat
        # This needs no budget: it happens once in a timeout, and only while the nodes that answer have no backlog.
        if isinstance(cause, Overtaken):
            return True
        if not node.withdraws or is_repeat or self._repeats < 1:
            raise Overloaded
        self._repeats -= 1
        return True

    def close(self) -> None:
        self.tally.flush()
        for node in self.nodes:
            node.reset()

    def _start_process(self) -> None:
        self._process = os.getpid()
        self.tally = Tally()
        self._queued: set[Call] = set()
        self._polling: set[Call] = set()
        refill_spares()

    def _exchange(
        self, call: Call, node: Node, connection: Connection, request: bytes, hold: float, give_up_at: float
    ) -> Operation[Response]:
        exchange = node.exchange(connection, request, hold, give_up_at, call.lost_at is not None, self.nodes)
        return call.withdrawal.guard(connection, exchange) if call.withdrawal else exchange

    def _connect(self, call: Call, node: Node) -> Operation[Connection | None]:
        """Opens a connection, or waits for another call's if that fails on a live node. None if the node is down."""
        if call.lost_at and monotonic() < call.expires_at:
            # Behind a balancer, only a response shows that a connection does not lead to the same stalled node.
            try:
                yield from node.probe(self._timeout * PROBE_PATIENCE, PROBE_CONNECTIONS)
                if call.lost_at is node:
                    yield from node.skip_turn()
            except OSError:
                yield from node.examine(monotonic(), must_be_ready=False)
        patience = self._timeout * SILENCE_BEFORE_PROBE
        while not node.is_down:
            if (start := monotonic()) > call.expires_at:
                raise Overloaded
            node.active.add(call)
            try:
                return node.take_idle(start) or (yield from connect(node.addresses, node.wrap, patience))
            except OSError as error:
                is_shortage, patience = isinstance(error, Shortage), self._timeout
                is_silent = isinstance(error, TimeoutError)
            finally:
                node.active.discard(call)
            if is_silent:
                yield from self._examine_all(node, start)
            if not (is_shortage and (node.idle or node.active or node.responded_at > start - self._timeout)):
                yield from node.examine(start, must_be_ready=True)
                if node.is_down:
                    break
                if is_shortage:
                    raise Overloaded
            self._polling.add(call)
            try:
                yield None, POLL, monotonic() + 2 * random.random() * len(self._polling) / _POLLS_PER_SECOND
            finally:
                self._polling.discard(call)
        return None

    def _examine_all(self, suspect: Node, since: float) -> Operation[None]:
        """If the network is gone, this finds that out within one timeout. It ends early if `suspect` is alive."""
        probes = {node: node.examine(since, must_be_ready=False) for node in self.nodes}
        try:
            while pending := [node for node, probe in probes.items() if next(probe, None)]:
                if suspect not in pending and not suspect.is_down:
                    return
                yield None, POLL, monotonic() + POLL_SECONDS
        finally:
            for probe in probes.values():
                probe.close()


def _has_counted(response: Response) -> bool:
    """Whether a node has read the counts that the request reports. A proxy's error is not JSON."""
    status, _, body = response
    return status not in (401, 403) and (status < 500 or (status == 503 and body.startswith(b"{")))
