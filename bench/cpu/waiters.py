#!/usr/bin/env python3
"""Sends a burst of requests for one key whose permits are taken, beside another user who sends one request at a time.

The baseline is the same limit without `max_wait`. Three nodes and the middleware have their default settings.
Requires Linux and `.ci/install`.
"""

import argparse
import asyncio
import resource
import time
from contextlib import ExitStack
from statistics import median

from harness import servers
from middleware import CHECKOUT, service

PERMITS = 2
MAX_WAIT_SECONDS = 10
POLICIES = f'[[limit]]\nname = "calls"\nkey = ["header.x-user"]\nalgorithm = "concurrency"\nlimit = {PERMITS}\n'
Response = tuple[int, float]
"""A status, and the seconds from the request until then."""


async def send(port: int, user: str, stack: ExitStack, request: str = "GET /", length: int = 0) -> Response:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    stack.callback(writer.close)
    begun = time.monotonic()
    writer.write(f"{request} HTTP/1.1\r\nHost: localhost\r\nX-User: {user}\r\nContent-Length: {length}\r\n\r\n".encode())
    return int((await reader.readline()).split()[1]), time.monotonic() - begun


async def measure(port: int, requests: int) -> tuple[list[Response], list[Response]]:
    """Returns the responses of the burst, and those of the other user meanwhile."""
    with ExitStack() as stack:
        for _ in range(PERMITS):
            # The response lasts until the request's body arrives, which it never does.
            await send(port, "busy", stack, "POST /stream/idle", length=1)
        burst = asyncio.gather(*(send(port, "busy", stack) for _ in range(requests)))
        others = []
        while not burst.done():
            others.append(await send(port, "other", stack))
            await asyncio.sleep(0.01)
        return await burst, others


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--services", nargs="+", default=["Go", "Express", "ASGI"], help="the middleware")
    parser.add_argument("--requests", type=int, default=5000, help="the size of the burst")
    options = parser.parse_args()
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    print("| Service | `max_wait` | Not refused | Waited | Slowest of the rest | Other user: refused | Median | Slowest |")
    print("| --- " * 8 + "|")
    for name in options.services:
        for max_wait in "", f"{MAX_WAIT_SECONDS}s":
            text = POLICIES + (f'max_wait = "{max_wait}"' if max_wait else "")
            with (
                servers.with_quota(options.binary, 3, cpus=len(servers.CPUS), text=text) as cluster,
                service(name, CHECKOUT, None, cluster, settings="") as (_, connection),
            ):
                burst, others = asyncio.run(measure(connection.port, options.requests))
            quick = [seconds for _, seconds in burst if seconds < MAX_WAIT_SECONDS]
            delays = [seconds for _, seconds in others]
            cells = [name, max_wait or "None", sum(status != 429 for status, _ in burst), len(burst) - len(quick)]
            cells += [f"{max(quick):.2f} s", f"{sum(status != 200 for status, _ in others)} of {len(others)}"]
            cells += [f"{median(delays) * 1e3:.1f} ms", f"{max(delays):.2f} s"]
            print(f"| {' | '.join(map(str, cells))} |", flush=True)


if __name__ == "__main__":
    main()
