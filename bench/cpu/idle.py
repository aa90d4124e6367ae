#!/usr/bin/env python3
"""Compares the CPU of idle nodes that watch large files with that of a plain node. The three run at the same time.
Then edits a file of each in place, with the same length and modification time, and times the reload. Requires Linux.
"""

import argparse
import os
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from harness import large_policies, servers

LIST_FILES = 4
# A node reads new files for a few more polls, and its allocator returns the memory after 4 s.
SETTLE_SECONDS = 10
RELOADS = "tollgate_policies_reloads_total"


def add_networks(node: servers.Node, count: int) -> Path:
    """Returns one of the files."""
    policies = servers.POLICIES
    for number in range(LIST_FILES):
        listed = large_policies.addresses(count // LIST_FILES, seed=number)
        (node.folder / f"list-{number}.txt").write_text(f"192.0.2.1\n{listed}")
        policies += f'[[limit]]\nname = "listed-{number}"\nmatch.ip.file = "list-{number}.txt"\nlimit = 0\nwindow = "1m"\n'
    (node.folder / "policies.toml").write_text(policies)
    return node.folder / "list-0.txt"


def add_envoy_files(node: servers.Node, count: int) -> Path:
    """Returns one of the files."""
    folder = node.folder / "envoy"
    folder.mkdir()
    rule = "  - key: remote_address\n    value: 192.0.2.1\n    rate_limit: {unit: minute, requests_per_unit: 100}\n"
    for number in range(count):
        (folder / f"{number}.yaml").write_text(f"domain: service-{number}\ndescriptors:\n{rule}")
    node.config.write_text(node.config.read_text() + '\n[envoy]\nconfig = "envoy"\n')
    return folder / "0.yaml"


def reload_seconds(node: servers.Node, file: Path) -> float:
    reloads, before = node.metric(RELOADS), file.stat()
    edited = file.read_text().replace("192.0.2.1\n", "192.0.2.2\n")
    with file.open("r+") as opened:
        opened.write(edited)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    start = time.monotonic()
    servers.wait_until(lambda: node.metric(RELOADS) > reloads)
    return time.monotonic() - start


def millicores(pids: list[int], seconds: int) -> list[float]:
    before = [servers.cpu_nanos(pid) for pid in pids]
    time.sleep(seconds)
    return [(servers.cpu_nanos(pid) - nanos) / seconds / 1e6 for pid, nanos in zip(pids, before, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath, help="path of the tollgate binary")
    parser.add_argument("--networks", type=int, default=200_000, help=f"number of networks, in {LIST_FILES} files")
    parser.add_argument("--envoy-files", type=int, default=300, help="number of Envoy files")
    parser.add_argument("--seconds", type=int, default=30, help="length of the measurement")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        nodes = [servers.Node(options.binary, Path(folder, name)) for name in ("plain", "networks", "envoy")]
        _, with_networks, with_envoy = nodes
        list_file = add_networks(with_networks, options.networks)
        envoy_file = add_envoy_files(with_envoy, options.envoy_files)
        pids = [stack.enter_context(node.running())["nodes"][0]["pid"] for node in nodes]
        time.sleep(SETTLE_SECONDS)
        plain, networks, envoy = millicores(pids, options.seconds)
        print("| Idle node | Millicores | Ratio | Seconds until an edit applies |\n| --- | --- | --- | --- |")
        print(f"| Plain | {plain:.2f} | 1 | |")
        seconds = reload_seconds(with_networks, list_file)
        print(f"| {options.networks:,} networks | {networks:.2f} | {networks / plain:.2f} | {seconds:.1f} |")
        seconds = reload_seconds(with_envoy, envoy_file)
        print(f"| {options.envoy_files:,} Envoy files | {envoy:.2f} | {envoy / plain:.2f} | {seconds:.1f} |")


if __name__ == "__main__":
    main()
