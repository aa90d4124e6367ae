#!/usr/bin/env python3
"""Restarts one node whose saved counters fill 95% of its memory budget, and measures the restore.

It runs with a tenth of the keys and then with all, and fails if a key is lost. Requires Linux. Files go to TMPDIR.
"""

import argparse
import json
import math
import re
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

from harness import servers
from harness.servers import Node

POLICIES = '[[limit]]\nname = "quota"\nkey = ["user"]\nalgorithm = "fixed-window"\nlimit = 100\nwindow = "365d"\n'
BATCH = 1_000
USAGE = 0.95


@dataclass
class Restart:
    """Times are in seconds from the start of the process."""

    first_response: float
    ready: float
    cpu_until_ready: float
    cpu_until_snapshot: float
    lost: int


def post(node: Node, path: str, body: str) -> bytes:
    connection = HTTPConnection(
        node.addresses["http"].removeprefix("http://"), timeout=300
    )
    try:
        connection.request("POST", path, body, {"content-type": "application/json"})
        response = connection.getresponse()
        if response.status != 200:
            raise SystemExit(f"{path}: {response.status} {response.read()!r}")
        return response.read()
    finally:
        connection.close()


def count_used_once(node: Node, keys: int, *, peek: bool) -> int:
    """Checks every key, and returns how many then have exactly one unit used."""
    found = 0
    for first in range(0, keys, BATCH):
        checks = [
            {"attributes": {"user": str(it)}, "peek": peek}
            for it in range(first, min(first + BATCH, keys))
        ]
        results = json.loads(post(node, "/v1/checks", json.dumps({"checks": checks})))[
            "results"
        ]
        found += sum(result["limits"][0]["remaining"] == 99 for result in results)
    return found


def wait_for(condition: Callable[[], object], pause: float) -> None:
    deadline = time.monotonic() + 300
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except OSError:
            pass
        time.sleep(pause)
    raise SystemExit("the node did not restore its counters within five minutes")


def set_budget(node: Node, megabytes: int) -> None:
    config = node.folder / "n1.toml"
    config.write_text(
        re.sub(
            r"max_memory_mb = \d+", f"max_memory_mb = {megabytes}", config.read_text()
        )
    )


def fill(node: Node, keys: int) -> float:
    """Saves the keys with ample memory, and returns the bytes that they took."""
    (node.folder / "policies.toml").write_text(POLICIES)
    set_budget(node, 4096)
    with node.running():
        if count_used_once(node, keys, peek=False) != keys:
            raise SystemExit("some keys were not counted")
        return node.metric("tollgate_store_used_bytes ")


def restart(node: Node, keys: int) -> Restart:
    old_files = list(node.state.iterdir())
    command = servers.pinned(
        servers.CPUS[:1], node.binary, "node", f"--config={node.folder / 'n1.toml'}"
    )
    start = time.monotonic()
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            wait_for(
                lambda: post(node, "/v1/check", '{"attributes": {"user": "early"}}'),
                0.01,
            )
            first_response = time.monotonic() - start
            wait_for(
                lambda: servers.get(node.addresses["http"] + "/readyz") is not None,
                0.05,
            )
            ready, cpu_until_ready = (
                time.monotonic() - start,
                servers.cpu_nanos(process.pid) / 1e9,
            )
            wait_for(lambda: not any(file.exists() for file in old_files), 0.05)
            cpu_until_snapshot = servers.cpu_nanos(process.pid) / 1e9
            lost = keys - count_used_once(node, keys, peek=True)
        finally:
            process.terminate()
    return Restart(first_response, ready, cpu_until_ready, cpu_until_snapshot, lost)


def measure(binary: str, keys: int) -> Restart:
    with tempfile.TemporaryDirectory() as folder:
        node = Node(binary, Path(folder))
        used = fill(node, keys)
        megabytes = max(16, math.floor(used / USAGE / 2**20))
        set_budget(node, megabytes)
        disk = [file.stat() for file in node.state.iterdir()]
        result = restart(node, keys)
    print(
        f"{binary}: {keys} keys in {used / megabytes / 2**20:.1%} of {megabytes} MiB; bytes per key: "
        f"{used / keys:.1f} in memory, {sum(it.st_blocks * 512 for it in disk) / keys:.0f} on disk, "
        f"{sum(it.st_size for it in disk) / keys:.0f} of file length\n"
        f"  first response after {result.first_response:.2f} s, ready after {result.ready:.2f} s, {result.lost} lost\n"
        f"  CPU: {result.cpu_until_ready:.2f} s until ready, {result.cpu_until_snapshot:.2f} s with the first snapshot",
        flush=True,
    )
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--previous", help="path of an earlier binary to compare with")
    parser.add_argument("--keys", type=int, default=3_000_000)
    options = parser.parse_args()
    tenth, full = (
        measure(options.binary, keys) for keys in (options.keys // 10, options.keys)
    )
    growth = full.cpu_until_ready / tenth.cpu_until_ready / 10
    print(f"CPU per key, relative to a tenth of the keys: {growth:.2f}")
    if options.previous:
        previous = measure(options.previous, options.keys)
        ratio = full.cpu_until_ready / previous.cpu_until_ready
        print(f"CPU until ready, relative to the earlier binary: {ratio:.2f}")
    if tenth.lost or full.lost:
        raise SystemExit("the restart lost keys")


if __name__ == "__main__":
    main()
