#!/usr/bin/env python3
"""Measures a flood of a million refused addresses, beside a node whose history is off.

One limit refuses them for the CPU, and sixteen for the memory and the disk, which fills the history. A customer is
refused before and after that flood, and must be found after a restart. Requires Linux. Files go to TMPDIR.
"""

import argparse
import json
import subprocess
import tempfile
import time
from functools import partial
from pathlib import Path

from harness import paired, servers
from harness.servers import Cluster, Node

RATE = '[[limit]]\nname = "rate"\nkey = ["customer"]\nlimit = 1000\nwindow = "1m"\n'


def set_policies(node: Node, limits: int) -> None:
    closed = (f'[[limit]]\nname = "address-{at}"\nkey = ["ip"]\nlimit = 0\nwindow = "1m"\n' for at in range(limits))
    (node.folder / "policies.toml").write_text(RATE + "".join(closed))


def flood(options: argparse.Namespace, cluster: Cluster, seconds: int) -> float:
    """Returns the nanoseconds of each limit's refusal."""
    [node] = cluster["nodes"]
    before = servers.cpu_nanos(node["pid"])
    target = servers.quic_options(node["quic"], Path(cluster["dir"]))
    refused = -servers.metric(node["http"], "tollgate_limit_refusals_total")
    servers.load(options.binary, "bench", "--allow-billed", *target, f"--clients={options.addresses}", f"--seconds={seconds}")
    refused += servers.metric(node["http"], "tollgate_limit_refusals_total")
    return (servers.cpu_nanos(node["pid"]) - before) / refused


def peak_mib(options: argparse.Namespace, node: Node) -> float:
    set_policies(node, 16)
    customer = [node.binary, "check", f"--to={node.addresses['http']}", "customer=acme", "ip=192.0.2.1"]
    with node.running() as cluster:
        subprocess.run(customer, capture_output=True, check=False)
        flood(options, cluster, 30)
        subprocess.run(customer, capture_output=True, check=False)
        print(f"{node.metric('tollgate_limit_refusals_total') / 16:.0f} checks were refused")
        return servers.peak_mib(cluster["nodes"][0]["pid"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--addresses", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        plain, node = (Node(options.binary, Path(folder, name)) for name in ("plain", "history"))
        plain.config.write_text('history = "off"\n' + plain.config.read_text())
        for side in (plain, node):
            set_policies(side, 1)
        result = paired.compare(plain.running, node.running, partial(flood, options), (4,), 3)
        print(f"a refusal takes {result} times the {result.baseline_nanos:.0f} ns without a history")
        mib = peak_mib(options, node) - peak_mib(options, plain)
        disk = sum(file.stat().st_size for file in (node.folder / "n1/history").iterdir()) / 2**20
        with node.running():
            start = time.monotonic()
            found = json.loads(servers.get(f"{node.addresses['http']}/v1/usage?attr.customer=acme"))
            look_up_ms = (time.monotonic() - start) * 1000
    if sum(span["count"] for span in found["refusal_history"]["refusals"]) != 2 * 16:
        raise SystemExit(f"the customer's refusals were not found: {found}")
    print(f"a full history takes {mib:.0f} MiB of memory and {disk:.0f} MiB of disk; a look-up takes {look_up_ms:.0f} ms")


if __name__ == "__main__":
    main()
