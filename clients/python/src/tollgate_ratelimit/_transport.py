"""Queues each call, and chooses its node and connection.

Invariants: `post` writes a request to at most one connection, so a check is never counted twice. No call waits for DNS,
or for a node that is marked down. A forked child uses none of its parent's connections, locks, threads or counts.
"""

from __future__ import annotations

import math
import os
import random
import re
from collections.abc import Sequence
from time import monotonic

from ._connection import POLL, TURN, Connection, Operation, Response, Shortage, connect, is_broken
from ._descriptors import refill_spares
from ._node import Node, Overloaded
from ._tally import Tally
from ._tls import TlsFiles

MAX_QUEUED_CALLS = 10_000
MAX_WAIT_SECONDS = 30
"""How long a call waits for a live node, beyond the timeout."""
SMALL_BODY_BYTES = 4 << 10
"""A larger body needs room in the node's request budget."""
_POLLS_PER_SECOND = 2000
"""How often the calls that lack a connection look for one, all together."""


class Lost(Exception):
    """A request was sent and got no response, so it may have taken effect."""

    def __init__(self, node: Node, cause: OSError | Overloaded) -> None:
        super().__init__(cause)
        self.node = node
        self.cause = cause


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
        self.nodes = [Node(url, timeout, token, tls) for url in self.urls]
        if not self.nodes:
            raise ValueError("a client needs at least one node URL")
        if files and not tls:
            raise ValueError("ca_file, cert_file and key_file need a node with an https URL")
        self._timeout = timeout
        self._start_process()

    def post(
        self,
        path: bytes,
        body: bytes,
        hold: float = 0,
        headers: bytes = b"",
        only: Node | None = None,
        is_patient: bool = True,
    ) -> Operation[tuple[Node, Response] | None]:
        """Returns None if the nodes are down. Raises `Overloaded` if nothing was sent, and otherwise `Lost`.

        `hold` is how long the node may hold the response. An adjustment goes to `only` one node. It may join a full
        queue, because it belongs to a check that was admitted. Unless it `is_patient`, it is lost two timeouts after
        it was sent, even if the node is alive.
        """
        # Some servers fork without running Python's fork hooks.
        if self._process != os.getpid():
            self.close()
            self._start_process()
        nodes = self.nodes if only is None else [only]
        if len(self._queued) >= MAX_QUEUED_CALLS and only is None:
            if all(node.is_down for node in nodes):
                return None
            raise Overloaded
        give_up_at = monotonic() + self._timeout + MAX_WAIT_SECONDS
        call = object()
        self._queued.add(call)
        try:
            yield TURN
            now = monotonic()
            for node in nodes:
                if node.is_down:
                    continue
                if now > give_up_at:
                    raise Overloaded
                if connection := node.take_idle(now) or (yield from self._connect(node, now, give_up_at)):
                    break
            else:
                return None
        finally:
            self._queued.discard(call)

        if unchecked := self.tally.unchecked and self.tally.take_unchecked():
            headers += b"tollgate-unchecked: %d\r\n" % unchecked
        request = b"POST %b HTTP/1.1\r\n%b%bcontent-length: %d\r\n\r\n%b" % (
            path,
            node.headers,
            headers,
            len(body),
            body,
        )
        if not hold:
            node.active.add(call)
        try:
            response = yield from node.exchange(connection, request, hold, give_up_at if is_patient else now)
            if unchecked and _has_counted(response):
                unchecked = 0
            if response[0] == 503 and len(body) > SMALL_BODY_BYTES:
                # A node whose request budget is exhausted closes the connection unannounced.
                connection.close()
            else:
                node.idle.append(connection)
            return node, response
        except (OSError, Overloaded) as error:
            if isinstance(error, TimeoutError):
                node.mark_down(error)
            raise Lost(node, error) from None
        finally:
            node.active.discard(call)
            if unchecked:
                self.tally.add_unchecked(unchecked)

    def close(self) -> None:
        self.tally.flush()
        for node in self.nodes:
            node.reset()

    def _start_process(self) -> None:
        self._process = os.getpid()
        self.tally = Tally()
        self._queued: set[object] = set()
        self._polling: set[object] = set()
        refill_spares()

    def _connect(self, node: Node, start: float, give_up_at: float) -> Operation[Connection | None]:
        """Opens a connection, or waits for another call's if that fails on a live node. None if the node is down."""
        candidates = sum(not later.is_down for later in self.nodes[self.nodes.index(node) + 1 :]) + 1
        share = max((start + self._timeout - monotonic()) / candidates, self._timeout / len(self.nodes))
        call = object()
        while not node.is_down:
            if (attempted_at := monotonic()) > give_up_at:
                raise Overloaded
            node.active.add(call)
            try:
                return node.take_idle(attempted_at) or (yield from connect(node.addresses, node.wrap, share))
            except OSError as error:
                failure = error
            finally:
                node.active.discard(call)
            if isinstance(failure, Shortage):
                may_wait = bool(node.idle or node.active) or node.responded_at > attempted_at - share
            elif isinstance(failure, TimeoutError) or is_broken(failure):
                may_wait = bool(node.idle) or node.responded_at > attempted_at
            else:
                may_wait = False
            if not may_wait:
                if isinstance(failure, Shortage) or is_broken(failure):
                    yield from node.confirm_down(failure)
                else:
                    node.mark_down(failure)
                break
            self._polling.add(call)
            try:
                yield None, POLL, monotonic() + 2 * random.random() * len(self._polling) / _POLLS_PER_SECOND
            finally:
                self._polling.discard(call)
        return None


def _has_counted(response: Response) -> bool:
    """Whether a node has read the request's count of unchecked requests. A proxy's error is not JSON."""
    status, _, body = response
    return status not in (401, 403) and (status < 500 or (status == 503 and body.startswith(b"{")))
