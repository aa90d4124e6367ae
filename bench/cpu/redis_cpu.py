#!/usr/bin/env python3
"""Compares the server CPU time of CL.THROTTLE with that of Redis running a token-bucket script.

Both servers get the same load from redis-benchmark, in alternating rounds. Requires Linux and .ci/install.
"""

import argparse
import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from harness import servers
from harness.servers import redis_client as client

# The same arguments and reply as CL.THROTTLE. The state is one number, the time at which the bucket is full,
# which makes this cheaper than the usual script with a hash of tokens and a timestamp.
SCRIPT = """
local capacity, interval = ARGV[1] + 1, ARGV[3] * 1e6 / ARGV[2]
local time = redis.call('TIME')
local now = time[1] * 1e6 + time[2]
local debt = math.max(0, (redis.call('GET', KEYS[1]) or 0) - now)
local wait = debt + interval - capacity * interval
if wait > 0 then return {1, capacity, 0, math.ceil(wait / 1e6), math.ceil(debt / 1e6)} end
debt = debt + interval
redis.call('SET', KEYS[1], now + debt, 'PX', math.ceil(debt / 1e3))
return {0, capacity, math.floor(capacity - debt / interval), -1, math.ceil(debt / 1e6)}
"""


@dataclass
class Server:
    pid: int
    port: int
    command: list[str]

    def nanos_per_check(self, checks: int) -> float:
        load = f"-q -P 16 -c 16 -r 100000 -n {checks}".split()
        before = servers.cpu_nanos(self.pid)
        # redis-benchmark fails on an error reply.
        client("redis-benchmark", self.port, *load, *self.command, "key:__rand_int__", "9999", "1", "60")
        return (servers.cpu_nanos(self.pid) - before) / checks


@contextmanager
def tollgate(binary: str) -> Iterator[Server]:
    with servers.dev(binary, "--nodes=1") as cluster:
        [node] = cluster["nodes"]
        yield Server(node["pid"], int(node["redis"].split(":")[1]), ["CL.THROTTLE"])


@contextmanager
def redis() -> Iterator[Server]:
    with servers.redis() as (pid, port):
        yield Server(pid, port, ["EVALSHA", *client("redis-cli", port, "SCRIPT", "LOAD", SCRIPT), "1"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--checks", type=int, default=320_000, help="checks per round and server")
    options = parser.parse_args()
    with tollgate(options.binary) as ours, redis() as baseline:
        replies = [client("redis-cli", it.port, *it.command, "k", "5", "20", "60") for it in (ours, baseline)]
        if replies[0] != replies[1]:
            raise SystemExit(f"the servers disagree: {replies}")
        _warm_up, *rounds = (
            (ours.nanos_per_check(options.checks), baseline.nanos_per_check(options.checks))
            for _ in range(options.rounds + 1)
        )
    for name, times in zip(("Tollgate", "Redis"), zip(*rounds, strict=True), strict=True):
        print(f"{name}: {statistics.median(times):.0f} ns of CPU per check")
    ratios = [first / second for first, second in rounds]
    ratio = statistics.median(ratios)
    print(f"ratio: {ratio:.2f} (rounds {min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
