#!/usr/bin/env python3
"""Measures a flood of a million refused addresses, beside a node whose history is off.

A customer is refused before and after the flood, and must be found after a restart. Requires Linux. Files go to TMPDIR.
"""

import argparse
import json
import subprocess
import tempfile
import time
from pathlib import Path

from harness import servers
from harness.servers import Node

POLICIES = """limit = [
    { name = "address", key = ["ip"], limit = 0, window = "1m" },
    { name = "rate", key = ["customer"], limit = 1000, window = "1m" },
]"""


def measure(node: Node, addresses: int) -> tuple[float, float]:
    """Returns the nanoseconds of a refusal, and the node's peak MiB."""
    (node.folder / "policies.toml").write_text(POLICIES)
    url = node.addresses["http"]
    customer = [node.binary, "check", f"--to={url}", "customer=acme", "ip=192.0.2.1"]
    with node.running() as cluster:
        pid = cluster["nodes"][0]["pid"]
        subprocess.run(customer, capture_output=True, check=False)
        before = servers.cpu_nanos(pid)
        target = servers.quic_options(node.addresses["quic"], node.folder)
        while (refusals := node.metric("tollgate_limit_refusals_total")) < 5 * addresses:
            servers.load(node.binary, "bench", "--allow-billed", *target, f"--clients={addresses}", "--seconds=5")
        nanos = servers.cpu_nanos(pid) - before
        subprocess.run(customer, capture_output=True, check=False)
        return nanos / refusals, servers.peak_mib(pid)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--addresses", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        plain, node = (Node(options.binary, Path(folder, name)) for name in ("plain", "history"))
        plain.config.write_text('history = "off"\n' + plain.config.read_text())
        base_nanos, base_mib = measure(plain, options.addresses)
        nanos, mib = measure(node, options.addresses)
        disk = sum(file.stat().st_size for file in (node.folder / "n1/history").iterdir()) / 2**20
        with node.running():
            start = time.monotonic()
            found = json.loads(servers.get(f"{node.addresses['http']}/v1/usage?attr.customer=acme"))
            look_up_ms = (time.monotonic() - start) * 1000
    if sum(span["count"] for span in found["refusal_history"]["refusals"]) != 2:
        raise SystemExit(f"the customer's two refusals were not found: {found}")
    print(f"a refusal takes {nanos / base_nanos:.2f} times the {base_nanos:.0f} ns without a history")
    print(f"the history takes {mib - base_mib:.0f} MiB of memory and {disk:.1f} MiB of disk; a look-up {look_up_ms:.0f} ms")


if __name__ == "__main__":
    main()
