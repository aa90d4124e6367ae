"""Queues each call, chooses its node and connection, and decides whether a lost check is repeated.

Invariants: a check is repeated only after its connection was closed, which withdraws it. No call waits for a node
that is marked down. A forked child uses none of its parent's connections, locks, threads or counts.
"""

from __future__ import annotations

import math
import os
import random
from dataclasses import dataclass
from time import monotonic

from ._connection import POLL, POLL_SECONDS, TURN, Connection, Operation, Shortage
from ._descriptors import refill_spares
from ._node import SILENCE_BEFORE_PROBE, Expired, Node
from ._response import Response, is_foreign
from ._tally import Tally
from ._tls import TlsError, TlsFiles
from ._token import Token
from ._withdrawal import Withdrawal

DEFAULT_URL = "http://127.0.0.1:7600"
RENEW_PATH = b"/v1/renew"
"""It carries no counts of the tally, because a node of 0.11.0 would drop them."""
MAX_QUEUED_CALLS = 10_000
MAX_WAIT_SECONDS = 8
"""How long a call waits for a live node, beyond the timeout."""
_MAX_SHARED_BYTES = 4 << 10
"""A larger check goes alone, because it needs room in the node's request budget."""
_MAX_SENDS = 4
"""In one attempt: the first, and one each after a stall, with a new token, and with a new address or certificate."""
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
    skipped: tuple[Node, ...] = ()
    """The nodes that have responded without a decision."""
    started_at: float = 0
    """When the last attempt began."""
    checks: int = 1
    """More than one makes it a batch."""
    result: Result | None = None
    """From the batch that has carried this call."""
    withdrawal: Withdrawal | None = None

    def may_share(self) -> bool:
        """Whether a batch may carry this attempt."""
        is_plain = self.path in (b"/v1/check", b"/v1/check-request") and self.wait_until is None
        return is_plain and not (self.lost_at or self.skipped) and len(self.body) <= _MAX_SHARED_BYTES


class Transport:
    """Sends calls to the first node that is up. Safe to share between threads and event loops.

    It has no nodes if the library is off.
    """

    def __init__(self, urls: list[str], timeout: float, token: Token | None, files: TlsFiles) -> None:
        if not 0 < timeout < math.inf:
            raise ValueError(f"timeout must be a positive number of seconds, not {timeout!r}")
        self.urls = urls
        self.nodes = [Node(url, timeout, files) for url in urls]
        if any(url.startswith("https://") for url in urls):
            files.load()
        # A management command has the service's settings, but often not its `TOLLGATE_URL`.
        elif files.paths and urls not in ([], [DEFAULT_URL]):
            raise ValueError("ca_file, cert_file and key_file need a node with an https URL")
        self.batches = True
        self.timeout = timeout
        self._token = token
        self._max_stall = b"tollgate-max-stall-ms: %d\r\n" % math.ceil(_MAX_STALL * timeout * 1000)
        self._start_process()
        self._read_token()

    def expiry(self) -> float:
        """When a call that starts now gives up on a live node."""
        return monotonic() + self.timeout + MAX_WAIT_SECONDS

    def candidates(self, call: Call) -> list[Node]:
        """The nodes that could take the call, best first."""
        nodes = (node for node in self.nodes if not node.is_down and node not in call.skipped)
        now = monotonic()
        return sorted(nodes, key=lambda node: (node is call.lost_at, now < node.slow_until))

    def node_for_batches(self) -> Node | None:
        """The first node that is up, if it withdraws checks. Such a node also takes batches."""
        for node in self.nodes:
            if not node.is_down:
                return node if self.batches and node.withdraws else None
        return None

    def post(
        self, call: Call, only: Node | None = None, sends: int = 1, has_stalled: bool = False
    ) -> Operation[Result | None]:
        """Makes one attempt. Returns None if no node is left, and raises `Overloaded` if nothing could be sent.

        An adjustment or a batch goes to `only` one node. It may join a full queue, because its checks have passed that.
        A call that is sent again, such as after a stall or with a new token, gets its connection in the same way.
        """
        # Some servers fork without running Python's fork hooks.
        if self._process != os.getpid():
            self.close()
            self._start_process()
        if len(self._queued) >= MAX_QUEUED_CALLS and only is None and self.candidates(call):
            raise Overloaded
        self._queued.add(call)
        try:
            yield call, TURN, 0
            if result := call.result:
                call.result = None
                return result
            node = only or self.nodes[0]
            now = monotonic()
            if now > self._token_due_at:
                self._read_token(is_urgent=False)
            is_usual = not (node.is_down or call.lost_at or call.skipped) and node.slow_until <= now < call.expires_at
            connection = node.take_idle(now) if is_usual else None
            for other in () if connection or call.lost_at or call.skipped else self.nodes:
                other.clear_unless_watched()
            while not connection:
                if not (nodes := [it for it in self.candidates(call) if only in (None, it)]):
                    return None
                node = nodes[0]
                connection = yield from self._connect(call, node)
                now = monotonic()
        finally:
            self._queued.discard(call)

        path, headers, body, hold = call.path, call.headers, call.body, 0.0
        if call.wait_until is not None:
            hold = max(call.wait_until - monotonic(), 0)
            path += b"?max_wait_ms=%d" % math.ceil(hold * 1000)
        if not has_stalled:
            headers += self._max_stall
        tally, head = self.tally, node.headers
        if unchecked := tally.unchecked.value and path != RENEW_PATH and tally.unchecked.take():
            headers += b"tollgate-unchecked: %d\r\n" % unchecked
        if undelivered := tally.undelivered.value and path != RENEW_PATH and tally.undelivered.take():
            headers += b"tollgate-undelivered: %d\r\n" % undelivered
        typed_head = head if call.checks == 1 else head.replace(b": application/json", b": application/http")
        request = b"POST %b HTTP/1.1\r\n%b%bcontent-length: %d\r\n\r\n%b" % (path, typed_head, headers, len(body), body)
        if not hold:
            node.active.add(call)
        call.started_at, may_succeed = now, False
        try:
            exchange = node.exchange(connection, request, hold, call.expires_at, self.nodes)
            response = yield from call.withdrawal.guard(connection, exchange) if call.withdrawal else exchange
            status = response[0]
            if response[2].startswith(b'{"id":"'):
                unchecked = undelivered = 0
            elif status == 408:
                may_succeed, has_stalled = not has_stalled, True
            elif is_foreign(response):
                connection.close()
                yield from node.refresh()
                may_succeed = status < 500 and connection.version != node.endpoint.version
            elif status == 401:
                self._read_token()
                may_succeed = head != node.headers
            elif status != 403:
                unchecked = undelivered = 0
                if status == 503:
                    # A node whose request budget is exhausted closes the connection unannounced.
                    connection.close()
            if call.withdrawal and call.withdrawal.is_requested:
                connection.close()
            else:
                node.idle.append(connection)
        except OSError as error:
            return node, error
        finally:
            node.active.discard(call)
            if unchecked:
                tally.unchecked.add(unchecked)
            if undelivered:
                tally.undelivered.add(undelivered)
        if may_succeed and sends < _MAX_SENDS:
            return (yield from self.post(call, only, sends + 1, has_stalled))
        return node, response

    def recover(self, call: Call, node: Node, cause: OSError) -> Operation[bool]:
        """Returns whether to repeat a lost check. Raises `Overloaded` if requests may have caused the loss."""
        if isinstance(cause, Expired):
            raise Overloaded
        is_broken = not isinstance(cause, TimeoutError)
        if is_broken:
            yield from node.refresh()
            yield from node.examine(monotonic(), must_be_ready=True)
        if isinstance(cause, TlsError):
            # The node has read nothing, so the check is not lost. It goes on as after a failed connection.
            return True
        is_first, call.lost_at = call.lost_at is None, node
        is_waiting = node.is_down and monotonic() < (call.wait_until or 0)
        repeats = (is_first or is_waiting) and node.withdraws is not False
        if not is_broken and not (repeats and self.candidates(call) == [node]):
            node.rest(call.started_at)
        if is_broken and not (repeats or node.is_down):
            raise Overloaded
        return repeats

    def close(self) -> None:
        self.tally.flush()
        for node in self.nodes:
            node.reset()

    def _start_process(self) -> None:
        self._process = os.getpid()
        self.tally = Tally()
        self._queued: set[Call] = set()
        self._polling: set[Call] = set()
        self.waiting: set[Withdrawal] = set()
        """The requests that middleware holds until their turn."""
        refill_spares()

    def _read_token(self, is_urgent: bool = True) -> None:
        """An unusable file is no error while the last good token works."""
        has_file = self._token and self._token.file
        self._token_due_at = monotonic() + 2 * self.timeout if has_file else math.inf
        if self._token:
            self._token.reload(self.tally if is_urgent else None)
            for node in self.nodes:
                node.authorize(self._token.value)

    def _connect(self, call: Call, node: Node) -> Operation[Connection | None]:
        """Opens a connection, or waits for another call's if that fails on a live node. None if the node is down."""
        if call.lost_at is node and monotonic() < call.expires_at:
            # Behind a balancer, only a response shows that a connection does not lead to the same stalled node.
            try:
                yield from node.probe()
            except OSError:
                yield from node.examine(monotonic(), must_be_ready=False)
        patience = self.timeout * SILENCE_BEFORE_PROBE
        while not node.is_down:
            if (start := monotonic()) > call.expires_at:
                raise Overloaded
            node.active.add(call)
            try:
                return node.take_idle(start) or (yield from node.endpoint.connect(patience))
            except OSError as error:
                is_shortage, patience = isinstance(error, Shortage), self.timeout
                is_silent = isinstance(error, TimeoutError)
            finally:
                node.active.discard(call)
            if not is_shortage:
                yield from node.refresh()
                start = start if is_silent else monotonic()
            if is_silent:
                yield from self._examine_all(node, start)
            if not (is_shortage and (node.idle or node.active or node.responded_at > start - self.timeout)):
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
