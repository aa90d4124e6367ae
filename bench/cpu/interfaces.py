#!/usr/bin/env python3
"""Measures the CPU time of a check through each interface of a node, at an ordinary rate and saturated.

Each interface is paired with `/v1/check` on another cluster, or with itself in an earlier binary. The load goes to the
first node. Requires Linux and `.ci/install --benchmarks`.
"""

import argparse
import random
import re
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from os import sched_setaffinity
from pathlib import Path

import compare
import rates
from compare import KEY, Server
from envoy_client import RULES, envoy_port
from harness import paired, servers

ORDINARY_RATE = 200
# wrk varies one key in a request, so the other checks of a batch have fixed keys.
BATCH = compare.post("/v1/checks", {"checks": [{"attributes": {"ip": ip}} for ip in (KEY, "10.0.0.1", "10.0.0.2", "10.0.0.3")]})
Load = Callable[[servers.Cluster, int | None, int], object]


def over_tcp(open_port: Callable[[servers.Cluster], Server]) -> Load:
    def load(cluster: servers.Cluster, rate: int | None, seconds: int) -> object:
        server = open_port(cluster)
        return rates.send([server], rate, seconds) if rate else server.saturate(seconds)

    return load


def over_quic(cluster: servers.Cluster, rate: int | None, seconds: int) -> object:
    target = servers.quic_options(cluster["nodes"][0]["quic"], Path(cluster["dir"]))
    pace = [f"--rate={rate}", "--connections=1"] if rate else []
    return servers.load(cluster["client"], "bench", "--allow-billed", *target, *pace, f"--clients={compare.KEYS}", f"--seconds={seconds}")


INTERFACES: dict[str, Load] = {
    "check": over_tcp(partial(compare.first_node, request=compare.check())),
    "check-request": over_tcp(partial(compare.first_node, request=compare.CHECK_REQUEST)),
    "forward-auth": over_tcp(partial(compare.first_node, request=compare.FORWARD_AUTH)),
    "batch": over_tcp(partial(compare.first_node, request=BATCH)),
    "QUIC": over_quic,
    "gRPC": over_tcp(envoy_port),
    "Redis": over_tcp(compare.redis_port),
}


@dataclass
class Side:
    cluster: servers.Cluster
    load: Load

    def nanos_per_check(self, seconds: int, rate: int | None) -> float:
        nodes = self.cluster["nodes"]
        checks = servers.metric(nodes[0]["http"], "tollgate_limit_checks_total")
        nanos = sum(servers.cpu_nanos(node["pid"]) for node in nodes)
        self.load(self.cluster, rate, seconds)
        nanos = sum(servers.cpu_nanos(node["pid"]) for node in nodes) - nanos
        return nanos / (servers.metric(nodes[0]["http"], "tollgate_limit_checks_total") - checks)


@contextmanager
def side(binary: str, nodes: int, interface: str, client: str) -> Iterator[Side]:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "rules.yaml").write_text(RULES)
        with servers.with_quota(binary, nodes, text=compare.policies(), options=[f"--envoy-config={folder}"]) as cluster:
            yield Side(cluster | {"client": client}, INTERFACES[interface])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--earlier", help="path of an earlier binary, as the baseline")
    parser.add_argument("--only", type=re.compile, default="", help="a pattern that selects interfaces")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=2, help="length of each round, after its warm-up")
    options = parser.parse_args()
    random.seed(1)
    sched_setaffinity(0, servers.CPUS[-1:])
    print("| Interface | Nodes | Checks/s | Relative CPU (range of rounds) | Baseline |\n" + "| --- " * 5 + "|")
    for interface in filter(options.only.search, INTERFACES):
        for nodes in (1, 3):
            baseline = partial(side, options.earlier or options.binary, nodes, interface if options.earlier else "check", options.binary)
            measured = partial(side, options.binary, nodes, interface, options.binary)
            for rate in (ORDINARY_RATE, None):
                measure = partial(Side.nanos_per_check, rate=rate)
                result = paired.compare(baseline, measured, measure, (1, options.seconds), options.rounds)
                print(
                    f"| {interface} | {nodes} | {rate or 'saturated'} | {result} | {result.baseline_nanos / 1e3:.3g} µs |",
                    flush=True,
                )


if __name__ == "__main__":
    main()
