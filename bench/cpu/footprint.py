#!/usr/bin/env python3
"""Compares what a node costs with an earlier binary: under light load, with idle keys or connections, and saturated.
Also compares the time to detect a crash.

Both binaries run at the same time, on the same CPUs. To compare
two releases, build both with the profile, or both without. All rows take about eight minutes.
Requires Linux, and wrk for the saturated rows.
"""

import argparse
import json
import os
import random
import re
import resource
import shutil
import signal
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection
from multiprocessing import Manager
from pathlib import Path
from statistics import median
from threading import Barrier

import compare
import ordinary
import rates
from harness import paired, servers

Figures = dict[str, float]
# Takes a binary, the options, and a barrier that keeps the two sides in step.
Measurement = Callable[[str, argparse.Namespace, Barrier], Figures]

BATCH = 1000
# The sweep visits each shard every ten seconds, and skips it from its third visit on.
SETTLE_SECONDS = 25
SWEEP_SECONDS = 10
KEY_WINDOW_SECONDS = 80


def mebibytes(pid: int, field: str = "VmRSS") -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def millicores(pid: int, seconds: int) -> float:
    before = servers.cpu_nanos(pid)
    time.sleep(seconds)
    return (servers.cpu_nanos(pid) - before) / seconds / 1e6


def light_load(binary: str, options: argparse.Namespace, barrier: Barrier) -> Figures:
    figures = {}
    with ordinary.nodes(binary, 3, ["large"], options.cpus) as group:
        time.sleep(6)  # Gossip about the start ends.
        for rate in (0, 20, 200):
            # The checks of the two sides alternate.
            time.sleep(barrier.wait() * 0.5 / (rate or 1))
            cpu, wakeups, _, _, p99 = rates.measure(group, rate, options.seconds)
            name = f"Three nodes, {rate} checks/s"
            figures[f"{name}: millicores"] = cpu * (rate or 1) / 1e3
            figures[f"{name}: wakeups/s"] = wakeups * (rate or 1)
            if rate:
                figures[f"{name}: p99, µs"] = p99
        barrier.wait()
    return figures


def charge(url: str, keys: range) -> None:
    connection = HTTPConnection(url.removeprefix("http://"))
    for start in range(0, len(keys), BATCH):
        checks = [{"attributes": {"ip": f"key-{key}"}} for key in keys[start : start + BATCH]]
        connection.request("POST", "/v1/checks", json.dumps({"checks": checks}), {"content-type": "application/json"})
        response = connection.getresponse().read()
        if response.count(b'"allowed":true') < len(checks):
            raise SystemExit(f"unexpected response: {response[:500]!r}")
    connection.close()


def idle_keys(binary: str, options: argparse.Namespace, barrier: Barrier) -> Figures:
    policies = compare.policies(settings=f'window = "{KEY_WINDOW_SECONDS}s"')
    with servers.with_quota(binary, 1, options.cpus, policies, ["--max-memory-mb=512"]) as cluster:
        [node] = cluster["nodes"]
        live_keys = partial(servers.metric, node["http"], "tollgate_store_keys ")
        empty = mebibytes(node["pid"])
        barrier.wait()
        charge(node["http"], range(options.keys))
        barrier.wait()
        time.sleep(SETTLE_SECONDS)
        cpu = millicores(node["pid"], 2 * SWEEP_SECONDS)
        first = mebibytes(node["pid"]) - empty
        if live_keys() != options.keys:
            raise SystemExit("keys expired during the measurement; use fewer --keys on a slow host")
        servers.wait_until(lambda: time.sleep(1) or live_keys() == 0)
        expired = mebibytes(node["pid"]) - empty
        charge(node["http"], range(options.keys, 2 * options.keys))
        time.sleep(SWEEP_SECONDS)
        second = mebibytes(node["pid"]) - empty
    name = f"{options.keys:,} idle keys"
    return {
        f"{name}: millicores": cpu,
        f"{name}: MiB": first,
        f"{name}: MiB when the last has expired": expired,
        f"{name}: MiB with as many new keys": second,
    }


def idle_connections(binary: str, options: argparse.Namespace, barrier: Barrier) -> Figures:
    """Fails unless every check is decided, on the connection that it was meant for."""
    with ordinary.nodes(binary, 1, ["large"], options.cpus) as [server], ExitStack() as stack:
        [pid] = server.pids
        before = mebibytes(pid)

        def check(connection: socket.socket) -> float:
            connection.sendall(server.request_for(0))
            if not server.is_admission(response := server.receive(connection)):
                raise SystemExit(f"unexpected response: {response!r}")
            return time.monotonic()

        opened = (stack.enter_context(server.connect()) for _ in range(options.connections))
        checked = [(connection, check(connection)) for connection in opened]
        cpu = millicores(pid, 10)
        for connection, checked_at in checked:
            time.sleep(max(0, checked_at + 60 - time.monotonic()))
            check(connection)
        name = f"{options.connections:,} idle connections"
        figures = {f"{name}: MiB more at the peak": mebibytes(pid, "VmHWM") - before, f"{name}: millicores": cpu}
        barrier.wait()
    return figures


def crash(binary: str, options: argparse.Namespace, barrier: Barrier) -> Figures:
    with servers.with_quota(binary, 3, options.cpus) as cluster:
        *survivors, victim = cluster["nodes"]

        def all_count(members: int) -> bool:
            time.sleep(0.04)
            return all(servers.metric(node["http"], "tollgate_cluster_members") == members for node in survivors)

        servers.wait_until(partial(all_count, 3))
        # The crash falls anywhere between two probes.
        time.sleep(5 + random.SystemRandom().random())
        barrier.wait()
        os.kill(victim["pid"], signal.SIGKILL)
        start = time.monotonic()
        servers.wait_until(partial(all_count, 2))
        figures = {"A crash in an idle cluster: seconds until both peers have removed the node": time.monotonic() - start}
        barrier.wait()
    return figures


def spread(values: Sequence[float], digits: str = ",.1f") -> str:
    middle = f"{median(values):{digits}}"
    return middle if len(values) == 1 else f"{middle} ({min(values):{digits}} to {max(values):{digits}})"


def run_side(measure: Measurement, binary: str, options: argparse.Namespace, barrier: Barrier) -> Figures:
    try:
        return measure(binary, options, barrier)
    except BaseException:
        barrier.abort()
        raise


def report(measure: Measurement, rounds: int, options: argparse.Namespace) -> None:
    """Each side has a process of its own, so that they share neither an interpreter lock nor a limit on open files."""
    pairs = []
    with Manager() as manager, ProcessPoolExecutor(2) as pool:
        barrier = manager.Barrier(2)
        for _ in range(rounds):
            sides = [pool.submit(run_side, measure, binary, options, barrier) for binary in (options.earlier, options.binary)]
            if errors := [repr(error) for side in sides if (error := side.exception())]:
                raise SystemExit(", ".join(errors))
            pairs.append([side.result() for side in sides])
    for name in pairs[0][0]:
        old, new = ([pair[side][name] for pair in pairs] for side in (0, 1))
        ratios = [after / before for before, after in zip(old, new, strict=True)]
        print(f"| {name} | {spread(old)} | {spread(new)} | {spread(ratios, '.2f')} |", flush=True)


@contextmanager
def loaded(binary: str, nodes: int, connections: int, cpus: int) -> Iterator[compare.Server]:
    with ordinary.nodes(binary, nodes, ["large"], cpus) as group:
        pids = [pid for server in group for pid in server.pids]
        yield replace(group[0], pids=pids, connections=connections)


def report_saturated(options: argparse.Namespace) -> None:
    for nodes, connections in [(1, compare.CONNECTIONS), (3, compare.CONNECTIONS), (1, 2000)]:
        old, new = (partial(loaded, binary, nodes, connections, options.cpus) for binary in (options.earlier, options.binary))
        result = paired.compare(old, new, compare.Server.nanos_per_check, (2, 3), options.rounds)
        micros = result.baseline_nanos / 1e3
        name = f"{nodes} node(s), saturated on {connections:,} connections: µs per check"
        print(f"| {name} | {micros:.1f} | {micros * result.ratio:.1f} | {result} |", flush=True)


def main() -> None:
    rows: dict[str, Callable[[argparse.Namespace], None]] = {
        "light": lambda options: report(light_load, options.rounds, options),
        "keys": partial(report, idle_keys, 1),
        "connections": partial(report, idle_connections, 1),
        "saturated": report_saturated,
        "crash": lambda options: report(crash, 2 * options.rounds, options),
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("earlier", help="path of the earlier binary")
    parser.add_argument("--only", type=re.compile, default="", help=f"a pattern that selects among {', '.join(rows)}")
    parser.add_argument("--cpus", type=int, default=1, help="CPUs of each node")
    parser.add_argument("--rounds", type=int, default=3, help="twice as many for a crash, and one for keys and connections")
    parser.add_argument("--seconds", type=int, default=10, help="length of each measurement under light load")
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of idle keys")
    parser.add_argument("--connections", type=int, default=10_000, help="number of idle connections")
    options = parser.parse_args()
    chosen = list(filter(options.only.search, rows))
    if not chosen:
        parser.error(f"--only matches none of {', '.join(rows)}")
    if "saturated" in chosen and not shutil.which("wrk"):
        parser.error("wrk not found; run .ci/install --wrk")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    os.sched_setaffinity(0, servers.CPUS[-1:])
    print("| Measurement | Earlier | This binary | Ratio |\n| --- | --- | --- | --- |", flush=True)
    for name in chosen:
        rows[name](options)


if __name__ == "__main__":
    main()
