#!/usr/bin/env python3
"""Compares the CPU time of a check under an ordinary policy with that of a Redis that does the same job.

Both sides are loaded at once, because the host's speed drifts by more than they differ. One client calls each node in
turn. The figures include a server's idle cost, and the rate 0 shows that cost for each second. Requires Linux and
`.ci/install --benchmarks`.
"""

import argparse
import random
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from typing import NamedTuple

import ordinary
from compare import Server
from harness import paired, servers

Side = Callable[[], AbstractContextManager[list[Server]]]
WARM_UP_SECONDS = 2


class Cost(NamedTuple):
    """Of one check. Times are in microseconds."""

    cpu: float
    wakeups: float
    packets: float
    p50: float
    p99: float


def totals(group: list[Server]) -> tuple[float, int, int]:
    """The microseconds of CPU time, the wakeups, and the UDP packets of the whole network namespace."""
    pids = [pid for server in group for pid in server.pids]
    statuses = "".join(thread.read_text() for pid in pids for thread in Path(f"/proc/{pid}/task").glob("*/status"))
    wakeups = sum(map(int, re.findall(r"\bvoluntary_ctxt_switches:\s*(\d+)", statuses)))
    [packets] = re.findall(r"Udp: \d+ \d+ \d+ (\d+)", Path("/proc/net/snmp").read_text())
    return sum(map(servers.cpu_nanos, pids)) / 1e3, wakeups, int(packets)


def send(group: list[Server], rate: int, seconds: int) -> list[float]:
    """Returns each check's latency in microseconds."""
    latencies, start = [], time.perf_counter()
    with ExitStack() as stack:
        connections = [stack.enter_context(server.connect()) for server in group]
        for number in range(rate * seconds):
            server, connection = group[number % len(group)], connections[number % len(group)]
            request = server.request_for(random.randrange(server.keys))
            time.sleep(max(0, start + number / rate - time.perf_counter()))
            sent = time.perf_counter()
            connection.sendall(request)
            response = server.receive(connection)
            latencies.append((time.perf_counter() - sent) * 1e6)
            if not server.is_admission(response):
                raise SystemExit(f"unexpected response: {response!r}")
        time.sleep(max(0, start + seconds - time.perf_counter()))
    return latencies


def measure(group: list[Server], rate: int, seconds: int) -> Cost:
    send(group, rate, WARM_UP_SECONDS)
    before = totals(group)
    percentiles = quantiles(send(group, rate, seconds) or [0, 0], n=100, method="inclusive")
    cpu, wakeups, packets = ((new - old) / (rate or 1) / seconds for old, new in zip(before, totals(group), strict=True))
    return Cost(cpu, wakeups, packets, percentiles[49], percentiles[98])


def sides(options: argparse.Namespace, count: int, cpus: int) -> tuple[Side, Side]:
    """The baseline, and the measured nodes. Redis has a replica beside a cluster."""
    earlier = partial(ordinary.nodes, options.earlier, count, options.limits, cpus)
    baseline = earlier if options.earlier else partial(ordinary.redis, min(count - 1, 1), options.limits)
    return baseline, partial(ordinary.nodes, options.binary, count, options.limits, cpus)


def compare_at_rates(options: argparse.Namespace, count: int) -> None:
    results: dict[int, list[tuple[Cost, Cost]]] = {rate: [] for rate in sorted(options.rates, reverse=True)}
    baseline, measured = sides(options, count, options.cpus)
    for _ in range(options.rounds if results else 0):
        with baseline() as old, measured() as new, ThreadPoolExecutor(1) as pool:
            for rate, pairs in results.items():
                first = pool.submit(measure, new, rate, options.seconds)
                time.sleep(0.5 / (rate or 1))  # The checks of the two sides alternate.
                second = measure(old, rate, options.seconds)
                pairs.append((second, first.result()))
    for rate, pairs in reversed(results.items()):
        before, after = (Cost(*map(median, zip(*costs, strict=True))) for costs in zip(*pairs, strict=True))
        ratio = paired.Result(before.cpu * 1e3, [new.cpu / old.cpu for old, new in pairs])
        # The count of packets covers both sides, and Redis sends none.
        packets = "" if options.earlier else f"{after.packets:.1f}"
        print(
            f"| {count} | {rate} | {ratio} | {after.cpu:,.0f}, {before.cpu:,.0f} | {after.wakeups:.1f}, {before.wakeups:.1f} "
            f"| {packets} | {after.p50:,.0f}, {before.p50:,.0f} | {after.p99:,.0f}, {before.p99:,.0f} |",
            flush=True,
        )


@contextmanager
def through_first(side: Side) -> Iterator[Server]:
    with side() as group:
        yield replace(group[0], pids=[pid for server in group for pid in server.pids])


def compare_saturated(options: argparse.Namespace, count: int) -> None:
    """A longer run would spend the limit by address."""
    baseline, measured = (partial(through_first, side) for side in sides(options, count, 1))
    result = paired.compare(baseline, measured, Server.nanos_per_check, (1, 4), options.rounds)
    before = result.baseline_nanos / 1e3
    print(f"| {count} | Saturated | {result} | {before * result.ratio:.1f}, {before:.1f} | | | | |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--earlier", help="path of an earlier binary, which replaces Redis as the baseline")
    parser.add_argument("--limits", nargs="+", choices=ordinary.LIMITS, default=ordinary.POLICY, help="of the policy")
    parser.add_argument("--rates", type=int, nargs="*", default=[0, 20, 200, 2000], help="checks per second")
    parser.add_argument("--saturated", action="store_true", help="also load the first node as fast as it responds")
    parser.add_argument("--cpus", type=int, default=1, help="CPUs of each node; Redis has one")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3], help="the sizes of the clusters")
    parser.add_argument("--rounds", type=int, default=3, help="each starts new processes")
    parser.add_argument("--seconds", type=int, default=10, help="length of each measurement, after its warm-up")
    options = parser.parse_args()
    random.seed(1)
    print("Each pair of figures is that of the nodes, and that of the baseline.\n")
    print("| Nodes | Checks/s | Relative CPU (range) | CPU, µs | Wakeups | UDP packets | p50, µs | p99, µs |\n" + "| --- " * 8 + "|")
    for count in options.nodes:
        compare_at_rates(options, count)
        if options.saturated:
            compare_saturated(options, count)


if __name__ == "__main__":
    main()
