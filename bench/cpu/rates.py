#!/usr/bin/env python3
"""Measures the CPU time, wakeups, packets and latency of a check at ordinary rates, where nothing batches.

The servers run one at a time, in shuffled rounds. One client calls each node in turn. The figures include a server's idle
cost, and the rate 0 shows that cost for each second. Requires Linux and `.ci/install --benchmarks`.
"""

import argparse
import random
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median, quantiles

import compare
from compare import Server
from harness import fleet, servers

Side = Callable[[], AbstractContextManager[list[Server]]]
# A larger cluster runs as a fleet, in which each node has its own address.
MAX_DEV_NODES = 5


@contextmanager
def nodes(binary: str, count: int, options: argparse.Namespace) -> Iterator[list[Server]]:
    if count <= MAX_DEV_NODES:
        with servers.with_quota(binary, count, options.cpus, compare.policies(options.limit)) as cluster:
            yield [compare.first_node({"nodes": [node]}, compare.check()) for node in cluster["nodes"]]
        return
    with fleet.empty_fleet(binary, options.cpus, "[persistence]\n") as large:
        (large.folder / "policies.toml").write_text(compare.policies(options.limit))
        large.start(range(count))
        large.settle()
        yield [Server([it.process.pid], fleet.PORT, compare.check(), host=it.host) for it in large.members.values()]


@contextmanager
def single(side: compare.Side) -> Iterator[list[Server]]:
    with side() as server:
        yield [server]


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


def measure(group: list[Server], rate: int, seconds: int) -> list[float]:
    send(group, rate, 1)
    before = totals(group)
    percentiles = quantiles(send(group, rate, seconds) or [0, 0], n=100, method="inclusive")
    costs = [(new - old) / (rate or 1) / seconds for old, new in zip(before, totals(group), strict=True)]
    return [*costs, percentiles[49], percentiles[98]]


def sides(options: argparse.Namespace) -> dict[str, Side]:
    found: dict[str, Side] = {
        "throttlecrab": partial(single, compare.throttlecrab),
        "Redis's INCREX": partial(single, compare.increx),
        "Redis's INCREX and a replica": partial(single, partial(compare.increx, 1)),
        "Like-for-like Redis": partial(single, compare.like_for_like),
        "Like-for-like Redis and a replica": partial(single, partial(compare.like_for_like, 1)),
    }
    for name, count in [("One node", 1), ("Three nodes", 3)]:
        found[name] = partial(nodes, options.binary, count, options)
    return {name: side for name, side in found.items() if options.only.search(name)}


def compare_with_earlier(options: argparse.Namespace) -> None:
    """Loads both binaries at once, because the host's speed drifts by more than they differ."""
    for count in options.nodes * options.rounds:
        with (
            nodes(options.binary, count, options) as new,
            nodes(options.earlier, count, options) as old,
            ThreadPoolExecutor(1) as pool,
        ):
            for rate in sorted(options.rates, reverse=True):
                measured = pool.submit(measure, new, rate, options.seconds)
                time.sleep(0.5 / (rate or 1))  # The checks of the two sides alternate.
                old_cpu, old_wakeups, *_, old_p99 = measure(old, rate, options.seconds)
                cpu, wakeups, *_, p99 = measured.result()
                print(
                    f"{count} node(s), {rate}/s: {cpu / old_cpu:.2f} of the CPU; {wakeups:.1f} wakeups against "
                    f"{old_wakeups:.1f}; p99 {p99:.0f} µs against {old_p99:.0f}"
                )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--earlier", help="path of an earlier binary, as the only baseline")
    parser.add_argument("--only", type=re.compile, default="", help="a pattern that selects servers")
    parser.add_argument("--rates", type=int, nargs="+", default=[0, 20, 200, 2000], help="checks per second")
    parser.add_argument("--limit", type=int, default=compare.LIMIT, help="the nodes' limit for each address")
    parser.add_argument("--cpus", type=int, default=2, help="CPUs of each node")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3], help="the sizes to compare with --earlier")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5, help="length of each measurement, after its warm-up")
    options = parser.parse_args()
    random.seed(1)
    if options.earlier:
        compare_with_earlier(options)
        return
    chosen = sides(options)
    results: dict[tuple[int, str], list[list[float]]] = {(rate, name): [] for rate in options.rates for name in chosen}
    for _ in range(options.rounds):
        for name in random.sample(list(chosen), len(chosen)):
            with chosen[name]() as group:
                for rate in sorted(options.rates, reverse=True):
                    results[rate, name].append(measure(group, rate, options.seconds))
    print("| Checks/s | Server | CPU, µs | Wakeups | UDP packets | p50, µs | p99, µs |\n" + "| --- " * 7 + "|")
    for (rate, name), rounds in results.items():
        cpu, wakeups, packets, p50, p99 = zip(*rounds, strict=True)
        cpu_range, p99_range = (f"{median(values):,.0f} ({min(values):,.0f}-{max(values):,.0f})" for values in (cpu, p99))
        counts = f"{median(wakeups):.1f} | {median(packets):.1f}"
        print(f"| {rate} | {name} | {cpu_range} | {counts} | {median(p50):,.0f} | {p99_range} |")


if __name__ == "__main__":
    main()
