#!/usr/bin/env python3
"""Compares an MCP server's CPU time per tool call with and without the adapter, in interleaved rounds.

Usage: bench_mcp.py TOLLGATE_BINARY [--rounds N] [--calls N]

Needs this package, `mcp` and `fastmcp`. The tool does nothing, and calls arrive one at a time over HTTP. The figure is
the CPU time of the server's process, user and system, so it leaves out the MCP client and the node.
"""

import argparse
import asyncio
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

sys.path += [str(Path(__file__).parent / folder) for folder in ("tests", "mcp_tests")]
from cluster import free_port, single_node
from libraries import LIBRARIES, REVISIONS, serving, text

from tollgate_ratelimit import AsyncClient, Client

POLICIES = """limit = [
  { policy = "rate", name = "rate", key = ["user"], limit = 1000000000, window = "1d" },
  { policy = "permit", name = "rate", key = ["user"], limit = 1000000000, window = "1d" },
  { policy = "permit", name = "running", key = ["user"], algorithm = "concurrency", limit = 2, ttl = "1m" },
]"""
CASES = {"no adapter": None, "a rate": "rate", "a rate and a permit": "permit"}
WARM_UP_CALLS = 50


async def search() -> str:
    return "found"


async def cpu_seconds() -> str:
    return str(time.process_time())


def serve(node: str, pipe: Connection) -> None:
    """Sends the URL of a server for each library and case, and serves them until the process is ended."""

    async def run() -> None:
        async with AsyncExitStack() as stack:
            urls = {}
            for library in LIBRARIES:
                for case, policy in CASES.items():
                    client = AsyncClient(node, timeout=5)
                    app = library.app([search, cpu_seconds], client, policy=policy, is_limited=bool(policy))
                    urls[library.name, case] = await stack.enter_async_context(serving(app))
            pipe.send(urls)
            await asyncio.Event().wait()

    asyncio.run(run())


async def milliseconds_per_call(library: Any, client: Any, count: int) -> float:
    start = float(text(await library.call(client, "cpu_seconds")))
    for _ in range(count - 1):
        assert text(await library.call(client, "search")) == "found"
    return (float(text(await library.call(client, "cpu_seconds"))) - start) / count * 1000


async def compare(library: Any, revision: str, urls: dict[tuple[str, str], str], rounds: int, count: int) -> None:
    samples: dict[str, list[float]] = {case: [] for case in CASES}
    async with AsyncExitStack() as stack:
        connections = {case: library.connect(urls[library.name, case], "claims.ada.app", revision) for case in CASES}
        clients = {case: await stack.enter_async_context(connection) for case, connection in connections.items()}
        for size in [WARM_UP_CALLS] + [count] * rounds:
            for case, client in clients.items():
                samples[case].append(await milliseconds_per_call(library, client, size))
    for case, values in samples.items():
        ratios = [value / baseline for value, baseline in zip(values[1:], samples["no adapter"][1:], strict=True)]
        figures = f"{statistics.median(values[1:]):5.2f} ms  {statistics.median(ratios):.2f} x"
        print(f"{library.name:8} {revision}  {case:20} {figures} ({min(ratios):.2f}-{max(ratios):.2f})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--calls", type=int, default=50)
    arguments = parser.parse_args()
    os.environ["TOLLGATE_BINARY"] = arguments.binary
    port = free_port()
    node = f"http://127.0.0.1:{port}"
    with tempfile.TemporaryDirectory() as folder, single_node(Path(folder), port, policies=POLICIES):
        receiver, sender = multiprocessing.Pipe(duplex=False)
        multiprocessing.Process(target=serve, args=(node, sender), daemon=True).start()
        sender.close()
        urls = receiver.recv()
        for library in LIBRARIES:
            for revision in REVISIONS:
                asyncio.run(compare(library, revision, urls, arguments.rounds, arguments.calls))
        calls = len(LIBRARIES) * len(REVISIONS) * (WARM_UP_CALLS + 1 + arguments.rounds * (arguments.calls + 1))
        for policy in filter(None, CASES.values()):
            decision = Client(node, timeout=5).check({"user": "ada"}, policy=policy, peek=True)
            assert decision.limits[0]["used"] == calls, "a call was not counted"


if __name__ == "__main__":
    main()
