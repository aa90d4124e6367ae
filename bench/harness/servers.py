"""Starts the servers of the benchmark scripts and reads their CPU time. Requires Linux."""

import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

CPUS = sorted(os.sched_getaffinity(0))
POLICIES = '[[limit]]\nname = "quota"\nkey = ["ip"]\nlimit = 1000000\nwindow = "1d"\n'
Cluster = dict[str, Any]


def pinned(cpus: list[int], *command: str) -> list[str]:
    return ["taskset", "-c", ",".join(map(str, cpus)), *command]


def thread_nanos(pid: int) -> list[int]:
    return [int(thread.read_text().split()[0]) for thread in Path(f"/proc/{pid}/task").glob("*/schedstat")]


def cpu_nanos(pid: int) -> int:
    # This is the id that clock_getcpuclockid returns on Linux. It includes threads that have ended.
    return time.clock_gettime_ns(~pid << 3 | 2)


def peak_mib(pid: int) -> float:
    """The most memory that a process has had resident."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) / 1024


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


def is_ready(url: str) -> bool:
    try:
        get(f"{url}/readyz")
    except OSError:
        return False
    return True


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit("timed out waiting for a node")
        time.sleep(0.01)


@contextmanager
def running(*command: str, cpus: int = 1) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(pinned(CPUS[:cpus], *command), stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def dev(binary: str, *arguments: str, cpus: int = 1) -> Iterator[Cluster]:
    """A `tollgate dev` cluster, as its JSON announcement."""
    with running(binary, "dev", "--base-port=0", "--json", *arguments, cpus=cpus) as process:
        yield json.loads(process.stdout.readline())


@contextmanager
def with_quota(binary: str, nodes: int, cpus: int = 1, text: str = POLICIES, options: Sequence[str] = ()) -> Iterator[Cluster]:
    """A `tollgate dev` cluster with these policies."""
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as policies:
        policies.write(text)
        policies.flush()
        with dev(binary, f"--nodes={nodes}", f"--policies={policies.name}", *options, cpus=cpus) as cluster:
            yield cluster


class Node:
    """The files of a one-node `tollgate dev` cluster with POLICIES, from which it can be started again."""

    def __init__(self, binary: str, folder: Path) -> None:
        with dev(binary, "--nodes=1", "--max-memory-mb=512") as cluster:
            shutil.copytree(cluster["dir"], folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("n1"))
        self.binary, self.folder, self.addresses = binary, folder, cluster["nodes"][0]
        self.config, self.state = folder / "n1.toml", folder / "n1/state"
        (folder / "policies.toml").write_text(POLICIES)
        tables = self.config.read_text().split("\n\n")
        self.config.write_text("\n\n".join(table for table in tables if not table.startswith("[events]")))

    def metric(self, name: str) -> float:
        return metric(self.addresses["http"], name)

    @contextmanager
    def running(self) -> Iterator[Cluster]:
        command = pinned(CPUS[:1], self.binary, "node", "--dev", f"--config={self.config}")
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
            try:
                wait_until(lambda: process.poll() is not None or is_ready(self.addresses["http"]))
                if process.returncode is not None:
                    raise SystemExit(f"the node exited with {process.returncode}")
                yield {"dir": self.folder, "nodes": [self.addresses | {"pid": process.pid}]}
            finally:
                process.terminate()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


@contextmanager
def listening(*command: str) -> Iterator[tuple[int, int]]:
    """Appends a free port to the command and waits until it accepts. Yields the process id and the port."""
    port = free_port()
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
def redis(program: str = "redis-server", *options: str) -> Iterator[tuple[int, int]]:
    """Redis, without persistence unless the options turn it on."""
    with (
        tempfile.TemporaryDirectory() as folder,
        listening(program, *options, "--bind", "127.0.0.1", "--save", "", "--dir", folder, "--port") as server,
    ):
        yield server


def redis_client(program: str, port: int, *arguments: str) -> list[str]:
    return load(program, "-h", "127.0.0.1", "-p", str(port), *arguments).split()
