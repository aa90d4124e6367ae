#!/usr/bin/env python3
"""Measures the time to join a cluster with 100,000 overrides and 10,000 blocked networks.

It also measures the slowest check during policy reloads, and the time of an import. Requires Linux.
"""

import argparse
import http.client
import ipaddress
import json
import os
import shutil
import signal
import statistics
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import servers
from harness.sample_overrides import OVERRIDES, fill, require_all
from harness.servers import POLICIES, is_ready, wait_until

RELOADS = 5
PAGE_POLLS = (
    "/v1/cluster",
    "/v1/cluster/warnings",
    "/v1/cluster/traffic",
    "/v1/traffic",
    "/v1/policies",
    "/v1/overrides?page_size=100",
)


def join_seconds(options: argparse.Namespace, is_filled: bool) -> float:
    """The time until the second of two nodes is ready after a start with an empty disk."""
    with servers.with_quota(options.binary, 2, cpus=2) as cluster:
        node, folder = cluster["nodes"][1], Path(cluster["dir"])
        os.kill(node["pid"], signal.SIGTERM)
        wait_until(lambda: "the node has left" in (folder / "n2.log").read_text())
        wait_until(lambda: not Path(f"/proc/{node['pid']}/exe").exists())
        shutil.rmtree(folder / "n2/state", ignore_errors=True)
        if is_filled:
            fill(options.binary, cluster, "10.0.0.0")
        start = time.monotonic()
        with subprocess.Popen(
            [options.binary, "node", "--dev", f"--config={folder}/n2.toml"],
            stderr=subprocess.DEVNULL,
        ) as new:
            try:
                wait_until(lambda: is_ready(node["http"]))
                seconds = time.monotonic() - start
                if is_filled:
                    require_all(node["http"])
            finally:
                new.terminate()
        return seconds


def poll_page(url: str, done: threading.Event) -> None:
    while not done.wait(0.02):
        for path in PAGE_POLLS:
            servers.get(url + path)


def time_checks(url: str, done: threading.Event) -> list[float]:
    """Sends one check after another, and returns their times in milliseconds."""
    connection, times = (
        http.client.HTTPConnection(url.removeprefix("http://"), timeout=60),
        [],
    )
    body = json.dumps({"attributes": {"ip": "10.0.0.1"}}).encode()
    while not done.wait(0.001):
        start = time.perf_counter()
        connection.request(
            "POST", "/v1/check", body, {"content-type": "application/json"}
        )
        response = connection.getresponse()
        response.read()
        times.append((time.perf_counter() - start) * 1000)
        if response.status != http.client.OK:
            raise SystemExit(f"a check got {response.status}")
    return times


def reload_stall(options: argparse.Namespace) -> None:
    """Reports the slowest check while the policies are reloaded and the status page's calls are polled."""
    with (
        servers.with_quota(options.binary, 1, cpus=2) as cluster,
        ThreadPoolExecutor() as pool,
    ):
        fill(options.binary, cluster, "10.0.0.0")
        url, folder, done = (
            cluster["nodes"][0]["http"],
            Path(cluster["dir"]),
            threading.Event(),
        )
        polls, checks = (
            pool.submit(poll_page, url, done),
            pool.submit(time_checks, url, done),
        )

        def reloads() -> int:
            # The import has filled the log. Reading all of it would hold the GIL, and so delay the timed checks.
            with (folder / "n1.log").open("rb") as log:
                log.seek(-10_000, os.SEEK_END)
                return log.read().count(b"new policies are in force")

        try:
            for count in range(1, RELOADS + 1):
                (folder / "policies.toml").write_text(
                    POLICIES.replace("1000000", str(1_000_000 + count))
                )
                wait_until(lambda n=count: reloads() >= n)
        finally:
            done.set()
        polls.result()
        times = checks.result()
    print(
        f"{RELOADS} reloads: the slowest of {len(times)} checks took {max(times):.1f} ms, and the median "
        f"{statistics.median(times):.1f} ms"
    )


def import_list(options: argparse.Namespace, count: int) -> None:
    """Reports the time to import a list of networks into an empty node."""
    first = ipaddress.ip_address("64.0.0.0")
    networks = "".join(f"{first + (n << 8)}/{24 + n % 9}\n" for n in range(count))
    with servers.with_quota(options.binary, 1, cpus=2) as cluster:
        node, start = cluster["nodes"][0], time.monotonic()
        command = [options.binary, "overrides", "import", "-", f"--to={node['http']}"]
        subprocess.run(
            command, input=networks, text=True, check=True, capture_output=True
        )
        seconds, micros = (
            time.monotonic() - start,
            servers.cpu_nanos(node["pid"]) / 1000 / count,
        )
        if servers.metric(node["http"], "tollgate_overrides_entries") != count:
            raise SystemExit("the node lacks networks")
    print(
        f"import of {count} networks: {seconds:.1f} s, and {micros:.0f} µs of the node's CPU for each"
    )


def export_memory(options: argparse.Namespace) -> None:
    """Compares the peak memory of an export with that of an earlier binary."""
    with servers.with_quota(options.binary, 1, cpus=2) as cluster:
        fill(options.binary, cluster, "11.0.0.0")
        peaks = []
        for binary in (options.binary, options.earlier):
            command = ["/usr/bin/time", "-f", "%M", binary, "overrides", "export", f"--to={cluster['nodes'][0]['http']}"]
            result = subprocess.run(command, capture_output=True, text=True, check=True)
            if len(result.stdout.splitlines()) != servers.metric(cluster["nodes"][0]["http"], "tollgate_overrides_entries"):
                raise SystemExit("the export is incomplete")
            peaks.append(int(result.stderr.split()[-1]) / 1024)
    print(f"an export takes {peaks[0]:.0f} MiB, {peaks[0] / peaks[1]:.2f} of the earlier binary's")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument(
        "--only",
        choices=["reload", "import"],
        help="run this measurement instead of the join",
    )
    parser.add_argument("--earlier", help="path of an earlier binary; compare the memory of an export instead")
    options = parser.parse_args()
    if options.earlier:
        export_memory(options)
    elif options.only == "reload":
        reload_stall(options)
    elif options.only == "import":
        import_list(options, OVERRIDES // 10)
        import_list(options, OVERRIDES)
    else:
        empty, filled = (
            join_seconds(options, is_filled=False),
            join_seconds(options, is_filled=True),
        )
        print(f"join: {filled:.2f} s, against {empty:.2f} s without overrides")


if __name__ == "__main__":
    main()
