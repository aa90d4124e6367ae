"""Starts the servers of the benchmark scripts and reads their CPU time. Requires Linux."""

import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

CPUS = sorted(os.sched_getaffinity(0))


def pinned(cpus: list[int], *command: str) -> list[str]:
    return ["taskset", "-c", ",".join(map(str, cpus)), *command]


def thread_nanos(pid: int) -> list[int]:
    return [int(thread.read_text().split()[0]) for thread in Path(f"/proc/{pid}/task").glob("*/schedstat")]


def cpu_nanos(pid: int) -> int:
    return sum(thread_nanos(pid))


def quic_options(address: str, folder: Path) -> list[str]:
    """The options of `tollgate bench` for a node of `tollgate dev`."""
    files = {"authority": "authority.pem", "certificate": "client.pem", "key": "client.key"}
    return [f"--quic={address}", *(f"--{option}={folder / name}" for option, name in files.items())]


def get(url: str) -> str:
    with build_opener(ProxyHandler({})).open(url, timeout=60) as response:
        return response.read().decode()


def metric(url: str, prefix: str) -> float:
    """The sum of a node's metrics whose lines start with the prefix."""
    return sum(float(line.split()[-1]) for line in get(f"{url}/metrics").splitlines() if line.startswith(prefix))


def load(*command: str) -> str:
    """Runs a client on the load generator's CPU and returns its output."""
    result = subprocess.run(pinned(CPUS[-1:], *command), capture_output=True, text=True, check=False)
    if result.returncode:
        raise SystemExit(f"{command[0]} failed: {result.stderr}")
    return result.stdout


def nanos_per_check(binary: str, cluster: dict[str, Any], protocol: str, seconds: int) -> float:
    """Loads the first node of a `dev` cluster with 10,000 keys, and divides the CPU time of all nodes by the checks."""
    node = cluster["nodes"][0]
    target = quic_options(node["quic"], Path(cluster["dir"])) if protocol == "QUIC" else [f"--to={node['http']}"]

    def totals() -> tuple[int, float]:
        return sum(cpu_nanos(it["pid"]) for it in cluster["nodes"]), metric(node["http"], "tollgate_limit_checks_total")

    nanos_before, checks_before = totals()
    load(binary, "bench", *target, "--clients=10000", f"--seconds={seconds}")
    nanos, checks = totals()
    return (nanos - nanos_before) / (checks - checks_before)


@contextmanager
def running(*command: str, cpus: int = 1) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(pinned(CPUS[:cpus], *command), stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def dev(binary: str, *arguments: str, cpus: int = 1) -> Iterator[dict[str, Any]]:
    """A `tollgate dev` cluster, as its JSON announcement."""
    with running(binary, "dev", "--base-port=0", "--json", *arguments, cpus=cpus) as process:
        yield json.loads(process.stdout.readline())


@contextmanager
def listening(*command: str) -> Iterator[tuple[int, int]]:
    """Appends a free port to the command and waits until it accepts. Yields the process id and the port."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with running(*command, str(port)) as process:
        deadline = time.monotonic() + 30
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    break
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"{command[0]} did not start")
            time.sleep(0.01)
        yield process.pid, port


@contextmanager
def redis() -> Iterator[tuple[int, int]]:
    """Redis without persistence."""
    with (
        tempfile.TemporaryDirectory() as folder,
        listening("redis-server", "--bind", "127.0.0.1", "--save", "", "--dir", folder, "--port") as server,
    ):
        yield server


def redis_client(program: str, port: int, *arguments: str) -> list[str]:
    return load(program, "-h", "127.0.0.1", "-p", str(port), *arguments).split()
