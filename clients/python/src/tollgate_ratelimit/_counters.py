"""The counters of the `limits` storage as operations, shared by its blocking and its async form.

Each rate limit item becomes an inline limit. Tollgate cannot list keys, so `reset` cannot delete them. It advances a
generation instead, which is itself a counter in the cluster and is part of every key. If that counter is lost, or its
ten-year window ends, the prefix returns to its first counters, which acts as one more reset.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections import OrderedDict
from typing import Any, Literal, NamedTuple

from limits.limits import GRANULARITIES

from ._calls import Calls, check_body
from ._connection import Operation
from ._decision import Decision
from ._errors import RequestError, Unavailable
from ._storage_settings import StorageSettings

Strategy = Literal["fixed", "moving", "sliding"]

MAX_MEMORY_COUNTERS = 100_000
_MAX_CLOSING_ATTEMPTS = 8
_MAX_SLIDING_LOG = 10_000
_MAX_PLAIN_KEY_LENGTH = 256
_GENERATION = {"name": "limits.generation", "algorithm": "fixed-window", "limit": 2**53, "window": "3660d"}
_GENERATION_CACHE_SECONDS = 0.1


class Usage(NamedTuple):
    """The result of a hit."""

    allowed: bool
    used: int
    """After a refusal, the limit plus the cost: `limits` recognises a refusal by a count above the limit."""
    wait: float
    """The seconds until a refused hit fits, or else until the count is zero."""


class Counters:
    """The counters of one key prefix."""

    def __init__(self, calls: Calls, settings: StorageSettings) -> None:
        self._calls = calls
        # A node treats an empty attribute as absent.
        self._prefix = settings.key_prefix or "(none)"
        self._raise_unavailable = settings.raise_unavailable
        self._memory = MemoryCounters() if settings.in_memory_fallback else None
        if self._memory:
            calls.outage_behaviour = "counting in this process's memory"
        self._generation = 0
        self._generation_expiry = 0.0

    def hit(self, strategy: Strategy, key: str, cost: int) -> Operation[Usage]:
        """A cost of 0 charges nothing, and tests whether a cost of 1 fits."""
        decision = yield from self._decide(strategy, key, cost)
        if decision.unavailable or _is_overloaded(decision):
            usage = self._memory.hit(strategy, key, cost) if self._memory and decision.unavailable else None
            if cost:
                self._calls.record_undecided(decision, (usage or decision).allowed)
            if usage:
                return usage
            # An overload is a refusal. A framework may swallow an exception, or start counting from zero.
            if self._raise_unavailable and decision.unavailable:
                raise Unavailable("no Tollgate node decided")
        if decision.allowed:
            return Usage(True, _used(decision), decision.reset_after or 0)
        if strategy == "fixed" and cost > 1:
            yield from self._use_up(key, decision)
        return Usage(False, _parse(key)[0] + cost, decision.retry_after or 0)

    def clear(self, key: str, *strategies: Strategy) -> Operation[None]:
        yield from self._read_generation()
        for strategy in strategies:
            if self._memory:
                self._memory.clear(strategy, key)
            # A refund stops at zero, so the largest one empties the counter.
            body = check_body(self._key(key), None, _inline_limit(strategy, key), 2**53)
            try:
                is_accepted = yield from self._calls.adjuster.adjust(b"/v1/refund", body)
            except RequestError as error:
                advice = ". The storage takes it as tollgate://:TOKEN@HOST:PORT" * (error.status == 401)
                if self._raise_unavailable:
                    raise RequestError(f"{error}{advice}", error.status) from None
                # Applications clear a limit within a request, such as a login.
                self._calls.transport.tally.error("Tollgate did not clear a limit", f"{error}{advice}")
                continue
            if self._raise_unavailable and not is_accepted and self._calls.transport.nodes:
                raise Unavailable("the limit may not have been cleared: no Tollgate node accepted the call")

    def is_available(self) -> Operation[bool]:
        return not (yield from self._read_generation()).unavailable

    def reset(self) -> Operation[None]:
        if self._memory:
            self._memory = MemoryCounters()
        yield from self._read_generation(advance=True)

    def _decide(self, strategy: Strategy, key: str, cost: int) -> Operation[Decision]:
        is_fresh = time.monotonic() >= self._generation_expiry
        if is_fresh and _is_overloaded(reading := (yield from self._read_generation())):
            # The counters of an old generation would admit an exhausted key.
            return reading
        generation = self._generation
        decision = yield from self._check(strategy, key, cost)
        if not (decision.allowed or decision.unavailable or is_fresh or _is_overloaded(decision)):
            # Another process may have just reset the storage. The refusal charged nothing.
            yield from self._read_generation()
            if self._generation != generation:
                decision = yield from self._check(strategy, key, cost)
        return decision

    def _use_up(self, key: str, refusal: Decision) -> Operation[None]:
        """Charges what remains. Redis counts a refused hit, which a cost deducted after the response relies on."""
        for _ in range(_MAX_CLOSING_ATTEMPTS):
            if not refusal.remaining:
                return
            # This is refused in turn if another hit took part of the remainder.
            refusal = yield from self._check("fixed", key, refusal.remaining)

    def _check(self, strategy: Strategy, key: str, cost: int) -> Operation[Decision]:
        return self._send(check_body(self._key(key), None, _inline_limit(strategy, key), cost))

    def _send(self, body: bytes) -> Operation[Decision]:
        try:
            return (yield from self._calls.decide_once(b"/v1/check", body, is_recorded=False))
        except RequestError as error:
            return self._calls.instead_of(error, is_recorded=False)

    def _read_generation(self, advance: bool = False) -> Operation[Decision]:
        body = check_body({"prefix": self._prefix}, None, _GENERATION, 1, peek=not advance)
        decision = yield from self._send(body)
        # A fallback counts from zero, and following it would abandon every count.
        if decision.limits and decision.limits[0]["decided_by"] in ("owner", "standby"):
            self._generation = _used(decision)
        elif advance and self._calls.transport.nodes:
            raise Unavailable("the storage may not have been reset: the node that counts resets did not respond")
        if not (decision.unavailable or _is_overloaded(decision)):
            self._generation_expiry = time.monotonic() + _GENERATION_CACHE_SECONDS
        return decision

    def _key(self, key: str) -> dict[str, Any]:
        return {"prefix": self._prefix, "generation": self._generation, "item": _bounded(key)}


class MemoryCounters:
    """Counts during an outage, in windows that start at a key's first hit. Evicts the least recently hit counter.

    The `MemoryStorage` of `limits` has no bound, and scans all its keys in a thread up to 100 times a second.
    """

    def __init__(self) -> None:
        self._windows: OrderedDict[tuple[Strategy, str], tuple[int, float]] = OrderedDict()
        self._lock = threading.Lock()

    def hit(self, strategy: Strategy, key: str, cost: int) -> Usage:
        (amount, seconds), name, now = _parse(key), (strategy, _bounded(key)), time.monotonic()
        with self._lock:
            used, end = self._windows.get(name, (0, now))
            if end <= now:
                used, end = 0, now + seconds
            allowed = used + max(cost, 1) <= amount
            if cost:
                self._windows[name] = (used + cost if allowed or strategy == "fixed" else used), end
                self._windows.move_to_end(name)
                if len(self._windows) > MAX_MEMORY_COUNTERS:
                    self._windows.popitem(last=False)
        return Usage(allowed, (used if allowed else amount) + cost, end - now)

    def clear(self, strategy: Strategy, key: str) -> None:
        with self._lock:
            self._windows.pop((strategy, _bounded(key)), None)


def _bounded(key: str) -> str:
    """The end user chooses part of the key, and a node rejects long values and control characters."""
    if len(key) > _MAX_PLAIN_KEY_LENGTH or not key.isprintable():
        return hashlib.sha256(key.encode("utf-8", "surrogatepass")).hexdigest()
    return key


def _parse(key: str) -> tuple[int, int]:
    """The amount and the window in seconds, with which `RateLimitItem.key_for` ends every key."""
    try:
        _, amount, multiples, granularity = key.rsplit("/", 3)
        return int(amount), int(multiples) * GRANULARITIES[granularity].GRANULARITY.seconds
    except (KeyError, ValueError):
        raise ValueError(f"{key!r} is not the key of a rate limit item") from None


def _inline_limit(strategy: Strategy, key: str) -> dict[str, Any]:
    amount, seconds = _parse(key)
    limit = {"name": f"limits.{strategy}", "limit": amount, "window": f"{seconds}s"}
    if strategy == "fixed":
        limit["algorithm"] = "fixed-window"
    elif strategy == "moving":
        limit.update({"algorithm": "sliding-log"} if amount <= _MAX_SLIDING_LOG else {"slices": 60})
    return limit


def _is_overloaded(decision: Decision) -> bool:
    return decision.status == 503 and decision.reason == "overloaded"


def _used(decision: Decision) -> int:
    return decision.limits[0]["used"] if decision.limits else 0
