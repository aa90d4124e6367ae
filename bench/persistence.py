#!/usr/bin/env python3
"""Measures the CPU time that persistence adds to a check, and restore time and disk use by number of keys.

A node with [persistence] and one without share a CPU and are loaded at the same time, so that changes in the
machine's speed affect both. Requires Linux. Files go to TMPDIR.
"""

import argparse
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import servers
from servers import cpu_nanos

TARGET = 1.10
POLICIES = '[[limit]]\nname = "quota"\nkey = ["ip"]\nlimit = 1000000\nwindow = "1d"\n'


class Node:
    """The files of a one-node `tollgate dev` cluster."""

    def __init__(self, binary: str, folder: Path) -> None:
        with servers.dev(binary, "--nodes=1", "--max-memory-mb=512") as cluster:
            shutil.copytree(cluster["dir"], folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("n1"))
        self.binary, self.folder, self.addresses = binary, folder, cluster["nodes"][0]
        self.state = folder / "n1/state"
        (folder / "policies.toml").write_text(POLICIES)
        (folder / "baseline.toml").write_text((folder / "n1.toml").read_text().replace("[persistence]", ""))

    def metric(self, name: str) -> float:
        return servers.metric(self.addresses["http"], name)

    @contextmanager
    def running(self, config: str) -> Iterator[int]:
        command = servers.pinned(servers.CPUS[:1], self.binary, "node", f"--config={self.folder / config}")
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
            try:
                deadline = time.monotonic() + 120
                while True:
                    try:
                        servers.get(self.addresses["http"] + "/readyz")
                        break
                    except OSError:
                        if process.poll() is not None or time.monotonic() > deadline:
                            raise
                        time.sleep(0.01)
                yield process.pid
            finally:
                process.terminate()

    def load(self, protocol: str, keys: int, seconds: int) -> None:
        target = [f"--to={self.addresses['http']}"]
        if protocol == "QUIC":
            target = servers.quic_options(self.addresses["quic"], self.folder)
        servers.load(self.binary, "bench", *target, f"--clients={keys}", f"--seconds={seconds}")

    def nanos_per_check(self, config: str, protocol: str, keys: int, seconds: int) -> float:
        shutil.rmtree(self.state, ignore_errors=True)
        with self.running(config) as pid:
            before = cpu_nanos(pid)
            self.load(protocol, keys, seconds)
            time.sleep(1.2)  # Includes the last write.
            if self.metric("tollgate_persistence_failures_total"):
                raise SystemExit("the node could not save its counters")
            return (cpu_nanos(pid) - before) / self.metric("tollgate_limit_checks_total")

    def restore(self) -> str:
        size = sum(file.stat().st_blocks * 512 for file in self.state.iterdir())
        start = time.monotonic()
        with self.running("n1.toml"):
            seconds = time.monotonic() - start
            keys = self.metric("tollgate_replica_taken_in_series_total")
        return f"{keys:.0f} keys in {seconds:.2f} s ({seconds / keys * 1e6:.1f} us each), {size / keys:.0f} bytes each"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--keys", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10, help="length of each run")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
        nodes = {config: Node(options.binary, Path(folder, config)) for config in ("baseline.toml", "n1.toml")}
        for keys in options.keys:
            for protocol in ("HTTP", "QUIC"):
                rounds = []
                for _ in range(options.rounds):
                    runs = [pool.submit(nodes[it].nanos_per_check, it, protocol, keys, options.seconds) for it in nodes]
                    rounds.append([run.result() for run in runs])
                baseline = statistics.median(without for without, _ in rounds)
                ratios = [saving / without for without, saving in rounds]
                ratio = statistics.median(ratios)
                print(
                    f"{keys} keys, {protocol}: {ratio:.2f} times the baseline of {baseline:.0f} ns "
                    f"(rounds {min(ratios):.2f} to {max(ratios):.2f}); "
                    f"target {TARGET}: {'met' if ratio <= TARGET else 'missed'}"
                )
            print(f"restored {nodes['n1.toml'].restore()}")


if __name__ == "__main__":
    main()
