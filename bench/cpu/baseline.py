#!/usr/bin/env python3
"""Compares the CPU time per check with a baseline: an earlier binary, or a node without one feature.

It uses the method of harness/paired.py. Requires Linux. Files go to TMPDIR.
"""

import argparse
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness import paired, sample_overrides, servers
from harness.servers import Cluster, Node

SHARED_BUCKET = '[[limit]]\nname = "quota"\nalgorithm = "token-bucket"\nlimit = 1000000000\nwindow = "1m"\n'
Side = Callable[[], AbstractContextManager[Cluster]]


@dataclass
class Comparison:
    name: str
    baseline: Side
    measured: Side
    keys: int = 10_000
    # The seconds of each run. Only the last counts; an earlier one is a warm-up.
    runs: tuple[int, ...] = (1, 3)
    # The seconds after the load whose CPU time also counts.
    linger: float = 0

    def report(self, options: argparse.Namespace) -> None:
        for protocol in ("HTTP", "QUIC"):
            measure = partial(self.nanos_per_check, options.binary, protocol)
            runs = (*self.runs[:-1], options.seconds or self.runs[-1])
            result = paired.compare(self.baseline, self.measured, measure, runs, options.rounds)
            print(f"{self.name}, {protocol}: {result} times the baseline of {result.baseline_nanos:.0f} ns")

    def nanos_per_check(self, binary: str, protocol: str, cluster: Cluster, seconds: int) -> float:
        """Loads the first node, and divides the CPU time of all nodes by the checks."""
        node = cluster["nodes"][0]
        target = [f"--to={node['http']}"]
        if protocol == "QUIC":
            target = servers.quic_options(node["quic"], Path(cluster["dir"]))

        def totals() -> tuple[int, float]:
            nanos = sum(servers.cpu_nanos(it["pid"]) for it in cluster["nodes"])
            return nanos, servers.metric(node["http"], "tollgate_limit_checks_total")

        nanos_before, checks_before = totals()
        servers.load(binary, "bench", "--allow-billed", *target, f"--clients={self.keys}", f"--seconds={seconds}")
        time.sleep(self.linger)
        nanos, checks = totals()
        if servers.metric(node["http"], "tollgate_persistence_failures_total"):
            raise SystemExit("the node could not save its counters")
        return (nanos - nanos_before) / (checks - checks_before)


def compare_binaries(options: argparse.Namespace) -> None:
    for nodes in (1, 3):
        sides = [partial(servers.with_quota, it, nodes) for it in (options.baseline, options.binary)]
        Comparison(f"{nodes} node(s)", *sides).report(options)


def compare_refusals(options: argparse.Namespace) -> None:
    """The warm-up exhausts a limit of 1, so that the measured checks are refused."""
    policies = servers.POLICIES.replace("1000000", "1")
    for nodes in (1, 3):
        sides = [partial(servers.with_quota, path, nodes, text=policies) for path in (options.baseline, options.binary)]
        Comparison(f"refusals, {nodes} node(s)", *sides).report(options)


def compare_full_nodes(options: argparse.Namespace) -> None:
    """The keys take many times the memory, so that most checks insert a counter and cause an eviction."""
    with tempfile.TemporaryDirectory() as folder:
        nodes = [Node(getattr(options, name), Path(folder, name)) for name in ("baseline", "binary")]
        for node in nodes:
            config = node.config.read_text().replace("max_memory_mb = 512", "max_memory_mb = 16")
            node.config.write_text(config)
        Comparison("a full node", *(node.running for node in nodes), keys=1_000_000, runs=(14, 3)).report(options)


def compare_fair_share(options: argparse.Namespace) -> None:
    # On several nodes, the owner of the only key would differ between the sides.
    texts = [SHARED_BUCKET, SHARED_BUCKET + 'fair_by = ["ip"]']
    sides = [partial(servers.with_quota, options.binary, 1, text=text) for text in texts]
    for tenants in (100, 10_000):
        Comparison(f"{tenants} tenants", *sides, tenants).report(options)


def compare_tap(options: argparse.Namespace) -> None:
    plain = partial(servers.with_quota, options.binary, 1)

    @contextmanager
    def tapped() -> Iterator[Cluster]:
        with plain() as cluster:
            command = [options.binary, "tap", f"--to={cluster['nodes'][0]['http']}"]
            with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as tap:
                try:
                    yield cluster
                    if tap.poll() is not None:
                        raise SystemExit("the tap ended early")
                finally:
                    tap.terminate()

    Comparison("one tap", plain, tapped).report(options)


def compare_overrides(options: argparse.Namespace) -> None:
    empty = partial(servers.with_quota, options.binary, 1)

    @contextmanager
    def filled(first_key: str) -> Iterator[Cluster]:
        with empty() as cluster:
            sample_overrides.fill(options.binary, cluster, first_key)
            yield cluster

    for name, first_key in (("overrides of other keys", "11.0.0.0"), ("every checked key overridden", "10.0.0.0")):
        Comparison(name, empty, partial(filled, first_key)).report(options)


@contextmanager
def with_empty_disk(node: Node) -> Iterator[Cluster]:
    for folder in (node.state, node.folder / "events"):
        shutil.rmtree(folder, ignore_errors=True)
    with node.running() as cluster:
        yield cluster


def compare_events(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as folder:
        nodes = plain, metering = [Node(options.binary, Path(folder, name)) for name in ("plain", "metering")]
        table = '[events]\nfile = "events/events.jsonl"\nusage_interval = "1m"'
        metering.config.write_text(metering.config.read_text().replace("[persistence]", table))
        policies, keys = metering.folder / "policies.toml", options.keys[0]
        policies.write_text(servers.POLICIES + "meter = true\nnotify_at = [0.8]\n")
        sides = [partial(with_empty_disk, it) for it in nodes]
        Comparison(f"metering {keys} keys", *sides, keys, runs=(3, 10)).report(options)

        policies.write_text(servers.POLICIES + "meter = true\nnotify_at = [0.000001]\n")
        extra = flood(metering, options.keys[-1]) - flood(plain, options.keys[-1])
        print(f"events took {extra:.0f} MiB")


def flood(node: Node, keys: int) -> float:
    """Checks this many distinct keys, and returns the node's peak memory in MiB."""
    with with_empty_disk(node) as cluster:
        target, seconds = servers.quic_options(node.addresses["quic"], node.folder), 4
        while node.metric("tollgate_store_keys ") < keys:
            if seconds > 64:
                raise SystemExit(f"the node does not reach {keys} keys")
            servers.load(node.binary, "bench", "--allow-billed", *target, f"--clients={keys}", f"--seconds={seconds}")
            seconds *= 2
        status = Path(f"/proc/{cluster['nodes'][0]['pid']}/status").read_text()
        peak = int(status.split("VmHWM:")[1].split()[0]) / 1024
        events = node.metric("tollgate_events_total")
        dropped = node.metric('tollgate_events_dropped_total{reason="memory"}')
        print(f"flood of {keys} keys, {node.folder.name}: {peak:.0f} MiB, {events:.0f} events, {dropped:.0f} dropped")
        return peak


def compare_persistence(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as folder:
        plain, saving = (Node(options.binary, Path(folder, name)) for name in ("plain", "saving"))
        plain.config.write_text("persistence = false\n" + plain.config.read_text().replace("[persistence]", ""))
        sides = [partial(with_empty_disk, it) for it in (plain, saving)]
        for keys in options.keys:
            # The first and the last write of each key count too.
            Comparison(f"{keys} keys", *sides, keys, runs=(10,), linger=1.2).report(options)
            report_restore(saving)


def report_restore(node: Node) -> None:
    size = sum(file.stat().st_blocks * 512 for file in node.state.iterdir())
    start = time.monotonic()
    with node.running():
        took = time.monotonic() - start
        keys = node.metric("tollgate_replica_taken_in_series_total")
    print(f"restored {keys:.0f} keys in {took:.2f} s ({took / keys * 1e6:.1f} us each), {size / keys:.0f} bytes each")


def main() -> None:
    features = {"persistence": compare_persistence, "overrides": compare_overrides, "events": compare_events}
    features["fair-share"] = compare_fair_share
    features["tap"] = compare_tap
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    baseline = parser.add_mutually_exclusive_group(required=True)
    baseline.add_argument("baseline", nargs="?", help="path of the earlier binary")
    baseline.add_argument("--without", choices=features, help="the feature that the baseline lacks")
    parser.add_argument("--refused", action="store_true", help="compare two binaries on refused checks")
    parser.add_argument("--full", action="store_true", help="compare two binaries while they evict")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seconds", type=int, help="length of each run (default: 3, or 10 for persistence and events)")
    parser.add_argument("--keys", type=int, nargs="+", default=[100_000, 1_000_000], help="for persistence and events")
    options = parser.parse_args()
    binaries = compare_full_nodes if options.full else compare_refusals if options.refused else compare_binaries
    features.get(options.without, binaries)(options)


if __name__ == "__main__":
    main()
