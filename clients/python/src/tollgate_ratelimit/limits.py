"""A storage for the `limits` library, and so for Flask-Limiter and slowapi. Importing it registers `tollgate://`.

Each rate limit item becomes an inline limit. Tollgate cannot list keys, so `reset` cannot delete them. It advances a
generation instead, which is itself a counter in the cluster and is part of every key.
"""

from __future__ import annotations

import hashlib
import time
from typing import Any

from limits.errors import ConfigurationError
from limits.limits import GRANULARITIES
from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

from ._calls import DEFAULT_TIMEOUT, DEFAULT_URL, check_body
from ._client import Client
from ._connection import run
from ._decision import Decision
from ._errors import TollgateError, Unavailable

__all__ = ["TollgateStorage"]

_FIXED, _MOVING, _SLIDING = "fixed", "moving", "sliding"
_MAX_SLIDING_LOG = 10_000
_MAX_PLAIN_KEY_LENGTH = 256
_GENERATION = {"name": "limits.generation", "algorithm": "fixed-window", "limit": 2**53, "window": "3660d"}
_GENERATION_CACHE_SECONDS = 0.1


class TollgateStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """The storage for `tollgate://HOST:PORT[,HOST:PORT...]` and `tollgate+unix:///PATH`.

    `timeout`, `fail_closed` and `token` are those of `Client`. Storages with the same `key_prefix` share their counts
    and are reset together. With `raise_unavailable`, an outage raises `Unavailable`, for a framework's own fallback.
    """

    STORAGE_SCHEME = ["tollgate", "tollgate+unix"]  # noqa: RUF012

    def __init__(
        self,
        uri: str | None = None,
        wrap_exceptions: bool = False,
        *,
        timeout: float = DEFAULT_TIMEOUT,
        fail_closed: bool = False,
        token: str | None = None,
        key_prefix: str = "LIMITS",
        raise_unavailable: bool = False,
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        scheme, _, location = (uri or "").partition("://")
        if scheme == "tollgate+unix":
            urls = [f"unix://{location}"]
        else:
            urls = [f"http://{node}" for node in location.split(",")] if location else [DEFAULT_URL]
        try:
            # Flask-Limiter's commands expect the client under this name.
            self.storage = Client(urls, timeout=float(timeout), fail_closed=fail_closed, token=token)
        except ValueError as error:
            raise ConfigurationError(str(error)) from error
        self._prefix = key_prefix
        self._raise_unavailable = raise_unavailable
        self._generation = 0
        self._generation_expiry = 0.0

    @property
    def base_exceptions(self) -> type[Exception]:
        return TollgateError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        decision = self._decide(_FIXED, key, amount)
        # A refusal is not counted, but the strategy recognises one only by a count above the limit.
        return _used(decision) if decision.allowed else _parse(key)[0] + amount

    def get(self, key: str) -> int:
        return self._peek(_FIXED, key)[0]

    def get_expiry(self, key: str) -> float:
        return time.time() + self._peek(_FIXED, key)[1]

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return self._decide(_MOVING, key, amount).allowed

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        used, wait = self._peek(_MOVING, key)
        return time.time() + wait - expiry, used

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return self._decide(_SLIDING, key, amount).allowed

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        used, wait = self._peek(_SLIDING, key)
        # The node has weighted the count already. The strategy takes the time modulo the window.
        return 0, 0.0, used, min(wait, expiry - 0.001)

    def clear(self, key: str) -> None:
        # Both strategies call this method, with the same key.
        self._clear(_FIXED, key)
        self._clear(_MOVING, key)

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._clear(_SLIDING, key)

    def check(self) -> bool:
        return not self._read_generation().unavailable

    def reset(self) -> None:
        self._read_generation(advance=True)

    def _peek(self, strategy: str, key: str) -> tuple[int, float]:
        """The count, and the seconds until a hit fits if none does now, or else until the count is zero."""
        decision = self._decide(strategy, key, 0)
        if decision.allowed:
            return _used(decision), decision.reset_after or 0
        return _parse(key)[0], decision.retry_after or 0

    def _decide(self, strategy: str, key: str, cost: int) -> Decision:
        """A cost of 0 charges nothing."""
        is_fresh = time.monotonic() >= self._generation_expiry
        if is_fresh:
            self._read_generation()
        generation, limit = self._generation, _inline_limit(strategy, key)
        decision = self.storage.check(self._key(key, generation), limit=limit, cost=cost)
        if not (decision.allowed or decision.unavailable or is_fresh):
            # Another process may have just reset the storage. The refusal charged nothing.
            self._read_generation()
            if self._generation != generation:
                decision = self.storage.check(self._key(key, self._generation), limit=limit, cost=cost)
        if decision.unavailable and self._raise_unavailable:
            raise Unavailable("no Tollgate node responded")
        return decision

    def _clear(self, strategy: str, key: str) -> None:
        self._read_generation()
        # A refund stops at zero, so the largest one empties the counter.
        body = check_body(self._key(key, self._generation), None, _inline_limit(strategy, key), 2**53)
        if not run(self.storage._calls.adjust(b"/v1/refund", body)):
            raise Unavailable("the limit may not have been cleared: no Tollgate node accepted the call")

    def _read_generation(self, advance: bool = False) -> Decision:
        decision = self.storage.check({"prefix": self._prefix}, limit=_GENERATION, peek=not advance)
        # A fallback counts from zero, and following it would abandon every count.
        if decision.limits and decision.limits[0]["decided_by"] in ("owner", "standby"):
            self._generation = _used(decision)
        elif advance:
            raise Unavailable("the storage may not have been reset: the node that counts resets did not respond")
        self._generation_expiry = time.monotonic() + _GENERATION_CACHE_SECONDS
        return decision

    def _key(self, key: str, generation: int) -> dict[str, Any]:
        # The end user chooses part of the key, and a node rejects long values and control characters.
        if len(key) > _MAX_PLAIN_KEY_LENGTH or not key.isprintable():
            key = hashlib.sha256(key.encode("utf-8", "surrogatepass")).hexdigest()
        return {"prefix": self._prefix, "generation": generation, "item": key}


def _parse(key: str) -> tuple[int, int]:
    """The amount and the window in seconds, with which `RateLimitItem.key_for` ends every key."""
    try:
        _, amount, multiples, granularity = key.rsplit("/", 3)
        return int(amount), int(multiples) * GRANULARITIES[granularity].GRANULARITY.seconds
    except (KeyError, ValueError):
        raise ValueError(f"{key!r} is not the key of a rate limit item") from None


def _inline_limit(strategy: str, key: str) -> dict[str, Any]:
    amount, seconds = _parse(key)
    limit = {"name": f"limits.{strategy}", "limit": amount, "window": f"{seconds}s"}
    if strategy == _FIXED:
        limit["algorithm"] = "fixed-window"
    elif strategy == _MOVING:
        limit.update({"algorithm": "sliding-log"} if amount <= _MAX_SLIDING_LOG else {"hard": True, "slices": 60})
    return limit


def _used(decision: Decision) -> int:
    return decision.limits[0]["used"] if decision.limits else 0
