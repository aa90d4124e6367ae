"""Calls a URL without a node while the clock stands still, as in an application's tests under freezegun."""

import asyncio
import importlib
import sys
import time


async def main(url: str) -> None:
    package = importlib.import_module("tollgate_ratelimit")
    assert package.Client(url).check().unavailable
    for count in (1, 100):
        client = package.AsyncClient([url, url])
        assert all(decision.unavailable for decision in await asyncio.gather(*(client.check() for _ in range(count))))
        assert not await client.pause(seconds=1)


time.monotonic = lambda: 1e9
asyncio.run(main(sys.argv[1]))
