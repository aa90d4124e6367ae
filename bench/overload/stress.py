#!/usr/bin/env python3
"""Measures three nodes under heavy load: the balance of two workers, large batches, and overload.

Exits with 1 if batches degrade a check, or if the overload degrades over 1% of the checks, gets a member declared down
or takes more memory than the manual allows. Nodes and clients share all CPUs. Requires Linux and at least two CPUs.
"""

import argparse
import json
import os
import re
import resource
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from typing import Any

from harness import servers

# A budget that the overload fills, and the headroom that the manual asks for.
OVERLOAD_MEMORY_MB, HEADROOM_MB = 32, 128
LIMITS = {"default": 1, "two": 2, "wide": 64}
POLICIES = "".join(
    f'[[limit]]\npolicy = "{policy}"\nname = "l{number}"\nkey = ["ip"]\nlimit = 1000000\nwindow = "1m"\n'
    for policy, limits in LIMITS.items()
    for number in range(limits)
)


class Cluster:
    def __init__(self, binary: str, announcement: dict[str, Any]) -> None:
        self.binary, self.folder, self.nodes = binary, Path(announcement["dir"]), announcement["nodes"]

    def bench(self, *options: str) -> dict[str, Any]:
        """Loads the first node, which forwards two thirds of the checks."""
        command = [self.binary, "bench", "--allow-billed", "--json", "--clients=10000", *options]
        return json.loads(subprocess.check_output(command))

    def http(self, *options: str) -> dict[str, Any]:
        return self.bench(f"--to={self.nodes[0]['http']}", *options)

    def peak_mib(self) -> float:
        statuses = "".join(Path(f"/proc/{node['pid']}/status").read_text() for node in self.nodes)
        return max(map(int, re.findall(r"VmHWM:\s*(\d+)", statuses))) / 1024


@contextmanager
def started(binary: str, memory_mb: int) -> Iterator[Cluster]:
    """A cluster on two CPUs, with two workers in each node."""
    os.environ["TOLLGATE_WORKERS"] = "2"
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as policies:
        print(POLICIES, file=policies, flush=True)
        options = (f"--policies={policies.name}", f"--max-memory-mb={memory_mb}")
        with servers.dev(binary, "--nodes=3", *options, cpus=2) as announcement:
            yield Cluster(binary, announcement)


def balance(cluster: Cluster) -> list[str]:
    entry = cluster.nodes[0]
    cluster.bench(*servers.quic_options(entry["quic"], cluster.folder), "--connections=8", "--seconds=5")
    *_, second, first = sorted(servers.thread_nanos(entry["pid"]))
    share = first / (first + second)
    print(f"balance: the busier of the two busiest threads did {share:.0%} of their work")
    return []


def batches(cluster: Cluster) -> list[str]:
    def run(policy: str, limits: int) -> int:
        """Returns the number of degraded results."""
        body = json.dumps({"checks": [{"policy": policy, "attributes": {"ip": f"k{it}"}} for it in range(1000)]})
        connection = HTTPConnection(cluster.nodes[0]["http"].removeprefix("http://"))
        times, degraded = [], 0
        with ThreadPoolExecutor() as pool:
            others = pool.submit(cluster.http, "--rate=200", "--seconds=4")
            while not others.done():
                start = time.monotonic()
                connection.request("POST", "/v1/checks", body)
                response = connection.getresponse().read()
                times.append(time.monotonic() - start)
                degraded += 1000 * limits - response.count(b'"degraded":false')
        slowest = others.result()["latency"]["max_us"] / 1000
        print(
            f"{len(times)} batches of 1,000 checks with {limits} limits: {median(times) * 1000:.0f} ms each, "
            f"{degraded} limits degraded; other checks: slowest {slowest:.0f} ms, {others.result()['degraded']} degraded"
        )
        return degraded + others.result()["degraded"]

    return [f"batches with {limits} limits degraded checks" for policy, limits in LIMITS.items() if run(policy, limits)]


def overload(cluster: Cluster) -> list[str]:
    rate = 2 * int(cluster.http("--connections=256", "--seconds=3")["per_second"])
    peaks, degraded = [], []
    for _ in range(5):
        result = cluster.http(f"--rate={rate}", "--connections=2000", "--seconds=8")
        peaks.append(cluster.peak_mib())
        degraded.append(result["degraded"] / result["answered"])
        print(
            f"overload: {rate} offered and {result['per_second']:.0f} answered per second, "
            f"{degraded[-1]:.2%} degraded, peak memory {peaks[-1]:.0f} MiB"
        )
    down = sum(log.read_text().count("a member is gone") for log in cluster.folder.glob("*.log"))
    print(f"overload: {down} members declared down")
    failures = []
    if down:
        failures.append("the overload got a member declared down")
    if peaks[-1] > OVERLOAD_MEMORY_MB + HEADROOM_MB:
        failures.append("a node exceeded its memory budget and headroom")
    if median(degraded) > 0.01:
        failures.append("the overload degraded over 1% of the checks")
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    scenarios = {scenario.__name__: scenario for scenario in (balance, batches, overload)}
    parser.add_argument("--only", nargs="+", choices=scenarios, default=scenarios)
    options = parser.parse_args()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    failures = []
    for name in options.only:
        with started(options.binary, OVERLOAD_MEMORY_MB if name == "overload" else 256) as cluster:
            failures += scenarios[name](cluster)
    if failures:
        raise SystemExit("\n".join(failures))


if __name__ == "__main__":
    main()
