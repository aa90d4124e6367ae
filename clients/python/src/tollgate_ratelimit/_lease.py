"""What a reservation or a permit still owes the cluster, and a thread that sends it if the program has not."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue

from ._calls import Attributes, Calls
from ._connection import Operation, run
from ._decision import Decision
from ._tally import logger

Ending = Callable[[], Operation[bool]]

_abandoned: dict[int, SimpleQueue[Ending]] = {}
"""By process. Unlike a lock or a thread's start, this kind of queue is safe to use in a finalizer."""


class Lease:
    """Ends once: when it is closed, or else when it is garbage collected."""

    def __init__(self, calls: Calls, decision: Decision) -> None:
        self.decision = decision
        self._calls = calls
        self._endings: list[Ending] = []
        """At most one. Popping it is atomic, so two threads cannot both send it."""
        self._is_ended = False
        self._process = os.getpid()

    def __del__(self) -> None:
        # A forked child must not end its parent's lease.
        if self._endings and self._process == os.getpid():
            _abandoned[self._process].put(self._endings[0])

    def _end_with(self, ending: Ending) -> None:
        if self._is_ended:
            return
        if self._process not in _abandoned:
            queue = _abandoned.setdefault(self._process, SimpleQueue())
            threading.Thread(target=_send_abandoned, args=(queue,), name="tollgate-leases", daemon=True).start()
        self._endings[:] = [ending]

    def _take_ending(self) -> Ending | None:
        self._is_ended = True
        try:
            return self._endings.pop()
        except IndexError:
            return None


class ReservationLease(Lease):
    def update(self, attributes: Attributes | None = None, *, cost: int | None = None) -> None:
        """Notes the cost so far, which is settled when the reservation ends. Sends nothing."""
        if attributes is None and cost is None:
            raise ValueError("update needs the cost so far, in `attributes` or `cost`")
        self._end_with(partial(self._calls.settle, self.decision, attributes and dict(attributes), cost))


class PermitLease(Lease):
    def _release_at_end(self) -> None:
        if self.decision.permit_id is not None:
            self._end_with(partial(self._calls.release, self.decision))


def _send_abandoned(queue: SimpleQueue[Ending]) -> None:
    while True:
        try:
            run(queue.get()())
        except Exception as error:  # noqa: BLE001
            logger.error("A reservation or permit that was not closed could not be ended: %s", error)
