#!/usr/bin/env python3
"""Compares the application's CPU time per check with that of `limits` on Redis, in one run.

Usage: bench.py TOLLGATE_BINARY [--rounds N] [--checks N]

Needs this package, `limits`, `redis` and redis-server. The figure is this process's CPU time, user and system, so it
leaves out both servers.
"""

import argparse
import asyncio
import http.client
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import limits
import limits.aio.strategies
from limits.storage import storage_from_string

import tollgate_ratelimit.limits  # noqa: F401
from tollgate_ratelimit import AsyncClient, Client

sys.path.append(str(Path(__file__).parent / "tests"))
from cluster import free_port, is_listening, process, single_node, wait_until

ITEM = limits.parse("1000000000 per hour")
POLICY = '[[limit]]\nname = "per-ip"\nkey = ["ip"]\nlimit = 1000000000\nwindow = "1h"\n'
IP = "203.0.113.7"


def contenders(port, socket_path, redis):
    """Each contender's name, its baseline's, and a function that makes one check."""
    url, uri = f"http://127.0.0.1:{port}", f"tollgate://127.0.0.1:{port}?timeout=5"
    client, unix, asynchronous = (
        Client(url, timeout=5),
        Client(f"unix://{socket_path}", timeout=5),
        AsyncClient(url, timeout=5),
    )
    on_redis = limits.strategies.FixedWindowRateLimiter(storage_from_string(redis))
    on_tollgate = limits.strategies.FixedWindowRateLimiter(storage_from_string(uri))
    async_storage = storage_from_string(f"async+{redis}", implementation="redispy")
    on_async_redis = limits.aio.strategies.FixedWindowRateLimiter(async_storage)
    on_async_tollgate = limits.aio.strategies.FixedWindowRateLimiter(storage_from_string(f"async+{uri}"))
    standard = http.client.HTTPConnection("127.0.0.1", port)

    def decided(decision):
        return decision.allowed and not decision.unavailable

    def with_http_client():
        standard.request("POST", "/v1/check", json.dumps({"attributes": {"ip": IP}}).encode())
        return json.loads(standard.getresponse().read())["allowed"]

    async def async_redis():
        return await on_async_redis.hit(ITEM, IP)

    async def async_tollgate():
        return await on_async_tollgate.hit(ITEM, IP)

    async def async_client():
        return decided(await asynchronous.check({"ip": IP}))

    baseline = "limits on Redis"
    return [
        (baseline, baseline, lambda: on_redis.hit(ITEM, IP)),
        ("Client", baseline, lambda: decided(client.check({"ip": IP}))),
        ("Client, unix socket", baseline, lambda: decided(unix.check({"ip": IP}))),
        ("Client, reading remaining", baseline, lambda: client.check({"ip": IP}).remaining),
        ("limits on Tollgate", baseline, lambda: on_tollgate.hit(ITEM, IP)),
        ("http.client", baseline, with_http_client),
        ("limits.aio on Redis", baseline, async_redis),
        ("AsyncClient", "limits.aio on Redis", async_client),
        ("limits.aio on Tollgate", "limits.aio on Redis", async_tollgate),
    ]


async def microseconds_per_check(check, count):
    start = time.process_time()
    if asyncio.iscoroutinefunction(check):
        results = [await check() for _ in range(count)]
    else:
        results = [check() for _ in range(count)]
    elapsed = time.process_time() - start
    assert all(results), "a check was not admitted"
    return elapsed / count * 1e6


async def compare(rows, rounds, count):
    samples = {name: [] for name, *_ in rows}
    for size in [100] + [count] * rounds:
        for name, _, check in rows:
            samples[name].append(await microseconds_per_check(check, size))
    medians = {name: statistics.median(values[1:]) for name, values in samples.items()}
    for name, baseline, _ in rows:
        ratio = medians[name] / medians[baseline]
        print(f"{name:26} {medians[name]:6.1f} µs  {ratio:.2f} x {baseline}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--checks", type=int, default=2000)
    arguments = parser.parse_args()
    os.environ["TOLLGATE_BINARY"] = arguments.binary
    port, redis_port = free_port(), free_port()
    redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(redis_port), "--save", ""]
    with (
        tempfile.TemporaryDirectory() as folder,
        single_node(Path(folder), port, f'socket = "{folder}/http"', POLICY),
        process(redis, cwd=folder, stdout=subprocess.DEVNULL),
    ):
        wait_until(lambda: is_listening(redis_port))
        rows = contenders(port, f"{folder}/http", f"redis://127.0.0.1:{redis_port}")
        asyncio.run(compare(rows, arguments.rounds, arguments.checks))


if __name__ == "__main__":
    main()
