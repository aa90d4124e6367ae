"""The asyncio client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import asynccontextmanager
from typing import Any

from ._calls import DEFAULT_TIMEOUT, DEFAULT_URL, Attributes, Calls, InlineLimit, check_body
from ._connection import Operation, T
from ._decision import Decision
from ._driver import Driver
from ._errors import RateLimited

_background: set[asyncio.Task[Any]] = set()


def _spawn(coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task that outlives a cancelled caller. The loop itself keeps only a weak reference."""
    task = asyncio.create_task(coroutine)
    _background.add(task)
    task.add_done_callback(_background.discard)
    return task


class AsyncClient:
    """`Client` for asyncio. It is safe with cancellation, and may be created before the loop or used on several."""

    def __init__(
        self,
        urls: str | Sequence[str] = DEFAULT_URL,
        *,
        timeout: float = DEFAULT_TIMEOUT,
        fail_closed: bool = False,
        token: str | None = None,
    ) -> None:
        self._calls = Calls(urls, timeout, fail_closed, token)
        self._run = Driver().run

    async def check(
        self,
        attributes: Attributes | None = None,
        *,
        policy: str | None = None,
        limit: InlineLimit | None = None,
        cost: int = 1,
        peek: bool = False,
        max_wait: float | None = None,
    ) -> Decision:
        """Decides a check against a policy, or against an inline `limit` whose key is `attributes`.

        With `max_wait`, waits up to that many seconds for a turn. With `peek`, charges nothing and never waits.
        """
        max_wait = None if peek else max_wait
        body = check_body(attributes, policy, limit, cost, peek)
        return await self._run(self._calls.decide(b"/v1/check", body, max_wait), max_wait is None)

    @asynccontextmanager
    async def reserve(
        self,
        attributes: Attributes | None = None,
        *,
        policy: str | None = None,
        limit: InlineLimit | None = None,
        cost: int = 1,
        max_wait: float | None = None,
    ) -> AsyncIterator[AsyncReservation]:
        """Charges an estimate, which stays unless the block settles or refunds it. Raises `RateLimited` if refused."""
        decision = await self._admit(b"/v1/reserve", check_body(attributes, policy, limit, cost), max_wait)
        if not decision.allowed:
            raise RateLimited(decision)
        yield AsyncReservation(self, decision)

    @asynccontextmanager
    async def permit(
        self,
        attributes: Attributes | None = None,
        *,
        policy: str | None = None,
        limit: InlineLimit | None = None,
        cost: int = 1,
        max_wait: float | None = None,
    ) -> AsyncIterator[Decision]:
        """Holds a concurrency permit until the block ends or the task is cancelled. Raises `RateLimited` if refused."""
        acquiring = _spawn(self._admit(b"/v1/acquire", check_body(attributes, policy, limit, cost), max_wait))
        try:
            decision = await asyncio.shield(acquiring)
        except asyncio.CancelledError:
            _spawn(self._release_when_acquired(acquiring))
            raise
        if not decision.allowed:
            raise RateLimited(decision)
        try:
            yield decision
        finally:
            await self._adjust(self._calls.release(decision))

    async def report(self, decision: Decision, success: bool) -> bool:
        """Reports an outcome to the limits that count failures. Returns whether a node accepted it."""
        return await self._adjust(self._calls.report(decision, success))

    async def refund(self, decision: Decision) -> bool:
        """Returns a check's charge. Returns whether a node accepted the refund."""
        return await self._adjust(self._calls.refund(decision))

    async def aclose(self) -> None:
        """Closes idle connections and stops probes. A later call connects again."""
        self._calls.transport.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def _admit(self, path: bytes, body: bytes, max_wait: float | None) -> Coroutine[Any, Any, Decision]:
        # Calls that wait for a turn must not occupy the slots of the calls that would end their wait.
        return self._run(self._calls.admit(path, body, max_wait), max_wait is None)

    async def _adjust(self, operation: Operation[bool]) -> bool:
        """An adjustment that has begun completes even if its caller is cancelled."""
        return await asyncio.shield(_spawn(self._run(operation)))

    async def _release_when_acquired(self, acquiring: asyncio.Task[Decision]) -> None:
        await self._run(self._calls.release(await acquiring))


class AsyncReservation:
    """An admitted estimate. It can be settled or refunded once."""

    def __init__(self, client: AsyncClient, decision: Decision) -> None:
        self._client = client
        self.decision = decision

    async def settle(self, attributes: Attributes | None = None, *, cost: int | None = None) -> bool:
        """Replaces the estimate with the actual cost. Returns whether a node accepted it."""
        return await self._client._adjust(self._client._calls.settle(self.decision, attributes, cost))

    async def refund(self) -> bool:
        """Returns the estimate. Returns whether a node accepted the refund."""
        return await self._client.refund(self.decision)
