"""Runs operations on asyncio or trio, whichever runs the calling task."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from time import monotonic
from typing import Any

from ._batch import MAX_BATCH, Batch
from ._calls import Calls
from ._connection import PAUSE, READABLE, Connection, Operation, T
from ._errors import MustWait
from ._node import MAX_IDLE_CONNECTIONS
from ._tally import logger
from ._transport import Call
from ._withdrawal import Withdrawal, Withdrawn

Job = Callable[[], Coroutine[Any, Any, None]]

_THREAD_WAIT_SECONDS = 0.05
"""The longest time for which a cancelled call occupies a thread, on a loop that cannot watch sockets."""

_MAX_SHARING = 192
"""The most checks in batches at once."""

_FAILURES_PER_TURN = 8
"""While all nodes are down. A flood would otherwise make each turn long, and a new connection takes several."""

_background: set[asyncio.Task[None]] = set()
"""A loop keeps only weak references to its tasks."""


class Driver:
    """Runs one client's operations on the current event loop."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._local = threading.local()

    async def run(self, operation: Operation[T], is_limited: bool = True) -> T:
        """Limited operations take turns at 64 connections, so that a burst cannot use up the process's files."""
        runtime = self._runtime()
        has_turn = False
        runtime.operations += 1
        try:
            while True:
                subject, event, until = next(operation)
                if isinstance(subject, Connection):
                    await runtime.wait(subject, event, max(until - monotonic(), 0))
                elif subject is None:
                    if has_turn and event == PAUSE:
                        runtime.slots.release()
                        has_turn = False
                    await runtime.library.sleep(max(until - monotonic(), 0))
                elif is_limited and not has_turn:
                    transport = self._calls.transport
                    if runtime.operations > 1 and subject.may_share() and transport.node_for_batches():
                        await self._share(runtime, subject)
                    elif transport.nodes[0].is_down and not transport.candidates(subject):
                        async with runtime.failing:
                            await runtime.library.sleep(0)
                    if not subject.result:
                        await runtime.slots.acquire()
                        has_turn = True
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            # After a cancellation this closes the connection, so no other call reads its response.
            operation.close()
            runtime.operations -= 1
            if has_turn:
                runtime.slots.release()

    async def _share(self, runtime: _Asyncio | _Trio, call: Call) -> None:
        """Adds the call to this turn's batch, and waits for the end of that."""
        await runtime.sharing.acquire()
        batch = runtime.gathering
        if batch is None or len(batch.members) == MAX_BATCH:
            batch = runtime.gathering = Batch(self._calls, runtime.library.Event())
        is_first = not batch.members
        batch.members.append(call)
        try:
            if is_first:
                try:
                    await runtime.library.sleep(0)
                finally:
                    self._start_batch(runtime, batch)
            await batch.done.wait()
        except runtime.cancelled:
            batch.members.remove(call)
            runtime.spawn(partial(self._withdraw, batch, call), False)
            raise
        finally:
            runtime.sharing.release()

    def _start_batch(self, runtime: _Asyncio | _Trio, batch: Batch) -> None:
        """A batch has a task of its own, because any of its callers may be cancelled."""

        async def send() -> None:
            try:
                await self.run(batch.send())
            finally:
                batch.done.set()

        if runtime.gathering is batch:
            runtime.gathering = None
        if len(batch.members) > 1:
            runtime.spawn(send, False)
        else:
            batch.done.set()

    async def _withdraw(self, batch: Batch, call: Call) -> None:
        await batch.done.wait()
        await self.run(batch.withdraw(call))

    async def run_shielded(
        self,
        operation: Operation[T],
        is_limited: bool = True,
        undo: Callable[[T], Operation[Any]] | None = None,
        withdrawal: Withdrawal | None = None,
    ) -> T:
        """Outlives a cancelled caller. `withdrawal` then ends the operation's wait, and `undo` receives any result."""
        runtime = self._runtime()
        done = runtime.library.Event()
        results: list[T] = []
        errors: list[BaseException] = []

        async def complete() -> None:
            try:
                results.append(await self.run(operation, is_limited))
            except Exception as error:  # noqa: BLE001
                errors.append(error)
            except BaseException as error:
                errors.append(error)
                raise
            finally:
                done.set()

        async def clean_up() -> None:
            await done.wait()
            if undo and results:
                try:
                    await self.run(undo(results[0]))
                except Exception as error:  # noqa: BLE001
                    errors.append(error)
            if errors and isinstance(errors[0], Exception) and not isinstance(errors[0], Withdrawn | MustWait):
                logger.error("A call to Tollgate failed after its caller was cancelled: %s", errors[0])

        runtime.spawn(complete, is_limited)
        try:
            await done.wait()
        except runtime.cancelled:
            if withdrawal:
                withdrawal.request()
            runtime.spawn(clean_up, is_limited)
            raise
        if errors:
            raise errors[0]
        return results[0]

    async def run_briefly(self, operation: Operation[None], seconds: float) -> None:
        """Waits at most `seconds` for an operation that raises no error, and which outlives that and its caller."""
        await self.wait_for(self.start(operation), seconds)

    def start(self, operation: Operation[None]) -> Any:
        """Runs an operation that raises no error in a task of its own. Returns an event that is set at its end."""
        runtime = self._runtime()
        done = runtime.library.Event()

        async def complete() -> None:
            try:
                await self.run(operation)
            finally:
                done.set()

        runtime.spawn(complete, True)
        return done

    def start_cancellable(self, job: Job) -> tuple[Any, Callable[[], object]]:
        """Returns an event that is set at the job's end, and a function that cancels the job."""
        return self._runtime().spawn_cancellable(job)

    async def wait_for(self, event: Any, seconds: float) -> None:
        if not event.is_set():
            await self._runtime().wait_for(event, seconds)

    def _runtime(self) -> _Asyncio | _Trio:
        kind: type[_Asyncio | _Trio]
        try:
            kind, loop = _Asyncio, asyncio.get_running_loop()
        except RuntimeError:
            if "trio" not in sys.modules:
                raise
            kind, loop = _Trio, sys.modules["trio"].lowlevel.current_trio_token()
        runtime: _Asyncio | _Trio | None = getattr(self._local, "runtime", None)
        if runtime is None or runtime.loop is not loop:
            runtime = self._local.runtime = kind(loop)
        return runtime


def running_loop() -> asyncio.AbstractEventLoop | None:
    """The loop of asyncio, if one runs the caller. Trio ends its tasks before it returns."""
    return asyncio._get_running_loop()


class _Runtime:
    """A driver's state on one event loop."""

    def __init__(self, library: Any) -> None:
        self.library = library
        self.slots = library.Semaphore(MAX_IDLE_CONNECTIONS)
        self.sharing = library.Semaphore(_MAX_SHARING)
        self.failing = library.Semaphore(_FAILURES_PER_TURN)
        self.operations = 0
        self.gathering: Batch | None = None
        """The batch that still takes checks."""


class _Asyncio(_Runtime):
    cancelled = asyncio.CancelledError

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(asyncio)
        self.loop = loop

    async def wait(self, connection: Connection, event: int, seconds: float) -> None:
        loop, descriptor = self.loop, connection.socket.fileno()
        ready = loop.create_future()
        try:
            (loop.add_reader if event == READABLE else loop.add_writer)(descriptor, _wake, ready)
        except NotImplementedError:
            # The default loop of Windows.
            await asyncio.to_thread(connection.block, event, min(seconds, _THREAD_WAIT_SECONDS))
            return
        timer = loop.call_later(seconds, _wake, ready)
        try:
            await ready
        finally:
            timer.cancel()
            (loop.remove_reader if event == READABLE else loop.remove_writer)(descriptor)

    async def wait_for(self, event: Any, seconds: float) -> None:
        timer = self.loop.call_later(seconds, event.set)
        try:
            await event.wait()
        finally:
            timer.cancel()

    def spawn(self, job: Job, is_brief: bool) -> asyncio.Task[None]:
        task = self.loop.create_task(job())
        _background.add(task)
        task.add_done_callback(_background.discard)
        return task

    def spawn_cancellable(self, job: Job) -> tuple[Any, Callable[[], object]]:
        done, task = asyncio.Event(), self.spawn(job, False)
        task.add_done_callback(lambda _: done.set())
        return done, task.cancel


def _wake(ready: asyncio.Future[None]) -> None:
    if not ready.done():
        ready.set_result(None)


class _Trio(_Runtime):
    """For one `trio.run`. The application has imported trio, which this package does not require."""

    def __init__(self, token: object) -> None:
        super().__init__(sys.modules["trio"])
        self.loop = token
        self.cancelled: type[BaseException] = self.library.Cancelled

    async def wait(self, connection: Connection, event: int, seconds: float) -> None:
        lowlevel = self.library.lowlevel
        with self.library.move_on_after(seconds):
            await (lowlevel.wait_readable if event == READABLE else lowlevel.wait_writable)(connection.socket)

    async def wait_for(self, event: Any, seconds: float) -> None:
        with self.library.move_on_after(seconds):
            await event.wait()

    def spawn(self, job: Job, is_brief: bool) -> None:
        """`trio.run` waits for a brief job before it returns, and cancels any other."""

        async def run_job() -> None:
            with self.library.CancelScope(shield=is_brief):
                await job()

        self.library.lowlevel.spawn_system_task(run_job)

    def spawn_cancellable(self, job: Job) -> tuple[Any, Callable[[], object]]:
        done, scope = self.library.Event(), self.library.CancelScope()

        async def run_job() -> None:
            with scope:
                await job()
            done.set()

        self.spawn(run_job, False)
        return done, scope.cancel
