"""Runs operations on an asyncio event loop.

Adding and removing a reader and a timer for each call would be a third of its CPU time. Each loop therefore has one
timer for all calls, and on Linux watches one epoll object that holds their sockets. A registration fires once, so any
loop or thread can use the connection next, and it ends when the socket is closed.
"""

from __future__ import annotations

import asyncio
import math
import select
import threading
from collections.abc import Callable
from contextvars import Context, copy_context
from time import monotonic
from typing import Any
from weakref import WeakValueDictionary

from ._connection import READABLE, Operation, T
from ._transport import MAX_IDLE_CONNECTIONS

_watchers: WeakValueDictionary[int, _Watcher] = WeakValueDictionary()
"""By the id of their loop, which keeps its watcher alive until it closes."""


class Driver:
    """Runs one client's operations on the current event loop."""

    def __init__(self) -> None:
        self._local = threading.local()

    async def run(self, operation: Operation[T], is_limited: bool = True) -> T:
        """Limited operations take turns at 64 connections, so that a burst cannot use up the process's files."""
        loop = asyncio.get_running_loop()
        state: tuple[_Watcher, asyncio.Semaphore] | None = getattr(self._local, "state", None)
        if state is None or state[0].loop is not loop:
            state = self._local.state = _watcher_of(loop), asyncio.Semaphore(MAX_IDLE_CONNECTIONS)
        watcher, slots = state
        if is_limited:
            await slots.acquire()
        try:
            while True:
                connection, event, until = next(operation)
                if connection is None:
                    # A pause is an operation's last step, and needs no connection.
                    if is_limited:
                        slots.release()
                        is_limited = False
                    await asyncio.sleep(until - monotonic())
                    continue
                descriptor = connection.socket.fileno()
                ready = watcher.watch(descriptor, event, until)
                try:
                    await ready
                finally:
                    watcher.forget(descriptor, event)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            # After a cancellation this closes the connection, so no other call reads its response.
            operation.close()
            if is_limited:
                slots.release()


class _Wakeup(asyncio.Future[None]):
    """A future for one task, which `resume` runs at once. A plain future would cost another turn of the loop."""

    __slots__ = ("_task_context", "_task_step")

    def add_done_callback(self, callback: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        self._task_step = callback
        self._task_context = copy_context() if context is None else context

    def cancel(self, msg: Any = None) -> bool:
        if is_cancelled := super().cancel(msg):
            self.get_loop().call_soon(self._task_step, self, context=self._task_context)
        return is_cancelled

    def resume(self) -> None:
        """Must be called from a callback of the loop, because tasks cannot nest."""
        if not self.done():
            self.set_result(None)
            self._task_context.run(self._task_step, self)


class _Watcher:
    """Wakes the operations of one loop when their socket is ready or their time has come."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._waiting: dict[int, tuple[_Wakeup, float]] = {}
        self._timer_due = math.inf
        self._epoll = select.epoll() if hasattr(select, "epoll") else None
        if self._epoll:
            loop.add_reader(self._epoll.fileno(), self._wake_ready, self._epoll)

    def watch(self, descriptor: int, event: int, until: float) -> _Wakeup:
        if self._epoll:
            try:
                self._epoll.modify(descriptor, event | select.EPOLLONESHOT)
            except FileNotFoundError:
                self._epoll.register(descriptor, event | select.EPOLLONESHOT)
        else:
            (self.loop.add_reader if event == READABLE else self.loop.add_writer)(descriptor, self._wake, descriptor)
        ready = _Wakeup(loop=self.loop)
        self._waiting[descriptor] = ready, until
        if until < self._timer_due:
            self._set_timer(until)
        return ready

    def forget(self, descriptor: int, event: int) -> None:
        del self._waiting[descriptor]
        if not self._epoll:
            (self.loop.remove_reader if event == READABLE else self.loop.remove_writer)(descriptor)

    def _wake(self, descriptor: int) -> None:
        if entry := self._waiting.get(descriptor):
            entry[0].resume()

    def _wake_ready(self, epoll: select.epoll) -> None:
        for descriptor, _ in epoll.poll(0, MAX_IDLE_CONNECTIONS):
            self._wake(descriptor)

    def _wake_overdue(self, due: float) -> None:
        # Superseded timers are left to fire. Keeping a handle would form a cycle, and so keep the epoll object open.
        if due != self._timer_due:
            return
        now, self._timer_due = monotonic(), math.inf
        if later := [until for _, until in self._waiting.values() if until > now]:
            self._set_timer(min(later))
        for ready in [ready for ready, until in self._waiting.values() if until <= now]:
            ready.resume()

    def _set_timer(self, due: float) -> None:
        self._timer_due = due
        self.loop.call_later(due - monotonic(), self._wake_overdue, due)


def _watcher_of(loop: asyncio.AbstractEventLoop) -> _Watcher:
    watcher = _watchers.get(id(loop))
    if watcher is None:
        watcher = _watchers[id(loop)] = _Watcher(loop)
    return watcher
