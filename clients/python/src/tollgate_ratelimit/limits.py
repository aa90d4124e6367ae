"""Storages for the `limits` library, and so for Flask-Limiter and slowapi.

Importing this module registers `tollgate://` and `async+tollgate://`. Running it clears one user's counters.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from dataclasses import replace
from typing import Any, NoReturn, get_args

try:
    from limits import parse_many
    from limits.aio import storage as aio
    from limits.errors import ConfigurationError
    from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
except ImportError as error:
    raise ImportError("the Tollgate storage needs limits 5 or later: pip install 'limits>=5'") from error

from ._async_client import AsyncClient
from ._client import Client
from ._connection import run
from ._counters import Counters, Strategy, Usage
from ._errors import TollgateError
from ._storage_settings import SCHEMES, StorageSettings

__all__ = ["AsyncTollgateStorage", "TollgateStorage"]


class TollgateStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """The storage for `tollgate://[:TOKEN@]HOST:PORT[,HOST:PORT...]`, `tollgate+https://` and `tollgate+unix:///PATH`.

    It takes the options of `Client`, also in the URI's query. Storages with the same `key_prefix` share their counts
    and are reset together. During an outage it counts in this process, unless `fail_closed` is set, or
    `raise_unavailable`, which raises `Unavailable` for a framework's own fallback. The process keeps the 100,000 most
    recently hit counters, and does not pass them to the nodes afterwards.

    `moving-window` above 10,000 is a sliding window of 60 slices. With the sliding strategies, the reset time is when
    the count reaches zero, or at the limit, when the next hit fits. Redis's connection options are ignored.
    """

    STORAGE_SCHEME = list(SCHEMES)  # noqa: RUF012

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
        settings = StorageSettings.parse(uri, {"wrap_exceptions": wrap_exceptions, **options})
        super().__init__(uri, wrap_exceptions=settings.wrap_exceptions)
        # Flask-Limiter's commands expect the client under this name.
        self.storage = settings.new_client(Client)
        self._counters = Counters(self.storage._calls, settings)

    @property
    def base_exceptions(self) -> type[Exception]:
        return TollgateError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return run(self._counters.hit("fixed", key, amount)).used

    def get(self, key: str) -> int:
        return run(self._counters.hit("fixed", key, 0)).used

    def get_expiry(self, key: str) -> float:
        return time.time() + run(self._counters.hit("fixed", key, 0)).wait

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return run(self._counters.hit("moving", key, amount)).allowed

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return _moving_window(run(self._counters.hit("moving", key, 0)), expiry)

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return run(self._counters.hit("sliding", key, amount)).allowed

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return _sliding_window(run(self._counters.hit("sliding", key, 0)), expiry)

    def clear(self, key: str) -> None:
        # Applications call this with any strategy, although `limits` itself has another method for the third.
        run(self._counters.clear(key, *get_args(Strategy)))

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        run(self._counters.clear(key, "sliding"))

    def check(self) -> bool:
        return run(self._counters.is_available())

    def reset(self) -> None:
        run(self._counters.reset())


class AsyncTollgateStorage(aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport):
    """`TollgateStorage` for `limits.aio`, with `async+` before the scheme. Both use the same counters."""

    STORAGE_SCHEME = [f"async+{scheme}" for scheme in SCHEMES]  # noqa: RUF012

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
        settings = StorageSettings.parse(uri, {"wrap_exceptions": wrap_exceptions, **options})
        super().__init__(uri, wrap_exceptions=settings.wrap_exceptions)
        self.storage = settings.new_client(AsyncClient)
        self._counters = Counters(self.storage._calls, settings)
        self._run = self.storage._driver.run

    @property
    def base_exceptions(self) -> type[Exception]:
        return TollgateError

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return (await self._run(self._counters.hit("fixed", key, amount))).used

    async def get(self, key: str) -> int:
        return (await self._run(self._counters.hit("fixed", key, 0))).used

    async def get_expiry(self, key: str) -> float:
        return time.time() + (await self._run(self._counters.hit("fixed", key, 0))).wait

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return (await self._run(self._counters.hit("moving", key, amount))).allowed

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return _moving_window(await self._run(self._counters.hit("moving", key, 0)), expiry)

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return (await self._run(self._counters.hit("sliding", key, amount))).allowed

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return _sliding_window(await self._run(self._counters.hit("sliding", key, 0)), expiry)

    async def clear(self, key: str) -> None:
        await self._run(self._counters.clear(key, *get_args(Strategy)))

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await self._run(self._counters.clear(key, "sliding"))

    async def check(self) -> bool:
        return await self._run(self._counters.is_available())

    async def reset(self) -> None:
        await self._run(self._counters.reset())


def _moving_window(usage: Usage, expiry: int) -> tuple[float, int]:
    return time.time() + usage.wait - expiry, usage.used


def _sliding_window(usage: Usage, expiry: int) -> tuple[int, float, int, float]:
    # The node has weighted the count already. The strategy takes the time modulo the window.
    return 0, 0.0, usage.used, min(usage.wait, expiry - 0.001)


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        # The message may repeat a misplaced URI, which can hold the token.
        super().error(re.sub(r"://\S+", "://...", message))


def _main() -> int:
    parser = _Parser(prog="python -m tollgate_ratelimit.limits")
    summary = "Unlock one user. Exits with 1 if the user has no hits or the call fails."
    clear = parser.add_subparsers(required=True, dest="command").add_parser("clear", help=summary, description=summary)
    clear.add_argument("uri", help="the application's storage URI, with its token and key_prefix")
    clear.add_argument("limits", type=parse_many, help="the limits as in the application, such as '3/minute;40/day'")
    clear.add_argument("identifiers", nargs="+", help="the limiter's key prefix if any, the user's key, and the scope")
    arguments = parser.parse_args()
    try:
        settings = StorageSettings.parse(arguments.uri, {"timeout": 5})
        settings = replace(settings, in_memory_fallback=False, raise_unavailable=True)
        counters, total = Counters(settings.new_client(Client)._calls, settings), 0
        for item in arguments.limits:
            key = item.key_for(*arguments.identifiers)
            used = sum(run(counters.hit(strategy, key, 0)).used for strategy in get_args(Strategy))
            run(counters.clear(key, *get_args(Strategy)))
            print(f"{key!r}: {used} cleared")
            total += used
    except (ConfigurationError, TollgateError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    if not total:
        print("error: no hits were counted; check the limits, the identifiers and key_prefix", file=sys.stderr)
    return 0 if total else 1


if __name__ == "__main__":
    sys.exit(_main())
