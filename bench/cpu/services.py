#!/usr/bin/env python3
"""Compares the CPU time per request of services in Express, FastAPI and Go, on Tollgate and on Redis.

The limiter's server counts too. Each pair shares one CPU, and wrk has another. Requires Linux and `.ci/install --benchmarks`.
"""

import argparse
import os
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from compare import BROWSER_HEADERS, KEY, TARGET, Server, first_node, message, policies
from harness import paired, servers

CHECKOUT = Path(__file__).resolve().parents[2]
REQUEST = message(f"GET {TARGET}", BROWSER_HEADERS | {"x-forwarded-for": KEY})
GO_SERVICE = "target/go-service"
# The command of each service, and the folder of its package.
SERVICES = {
    "Express": (("node", f"{CHECKOUT}/bench/cpu/services/express.js"), "clients/node"),
    "Go": ((f"{{checkout}}/{GO_SERVICE}",), "clients/go"),
    "FastAPI": (("frameworks-python", "-B", f"{CHECKOUT}/bench/cpu/services/fastapi_app.py"), "clients/python/src"),
}
WARM_UP_SECONDS = 6


class Service(Server):
    def receive(self, connection: socket.socket) -> bytes:
        """uvicorn writes the head and the body separately."""
        response = connection.recv(4096)
        while response.startswith(b"HTTP/1.1 200") and not response.endswith(b"}"):
            response += connection.recv(4096)
        return response


@contextmanager
def service(name: str, url: str, limiter: int, checkout: Path, connections: int) -> Iterator[Server]:
    template, package = SERVICES[name]
    command = (part.format(checkout=checkout.resolve()) for part in template)
    with servers.listening(*command, url, str(checkout.resolve() / package)) as (pid, port):
        yield Service([pid, limiter], port, REQUEST, connections=connections)


@contextmanager
def on_redis(name: str, connections: int) -> Iterator[Server]:
    with servers.redis() as (pid, port), service(name, f"redis://127.0.0.1:{port}", pid, CHECKOUT, connections) as server:
        yield server


@contextmanager
def on_tollgate(name: str, connections: int, binary: str, checkout: Path = CHECKOUT) -> Iterator[Server]:
    with servers.with_quota(binary, 1, text=policies()) as cluster:
        node = first_node(cluster, "")
        with service(name, f"http://127.0.0.1:{node.port}", node.pids[0], checkout, connections) as server:
            yield server


def build_go_service(checkout: Path) -> None:
    """Builds today's service with the checkout's package."""
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(CHECKOUT / "bench/cpu/services/go", folder, dirs_exist_ok=True)
        subprocess.run(["go", "mod", "edit", f"-replace=tollgate={checkout}/clients/go"], cwd=folder, check=True)
        subprocess.run(["go", "build", "-o", checkout / GO_SERVICE], cwd=folder, check=True)


def latency_ratio(baseline: Server, measured: Server) -> float:
    """Of the medians, at 500 requests a second, in interleaved runs."""
    latencies: tuple[list[float], list[float]] = [], []
    for server in baseline, measured:
        server.saturate(WARM_UP_SECONDS // 2)
    for _ in range(10):
        for server, samples in zip((baseline, measured), latencies, strict=True):
            samples.extend(server.latencies(500))
    return median(latencies[1]) / median(latencies[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--earlier", type=Path, help="a checkout whose packages replace Redis as the baseline")
    parser.add_argument("--earlier-binary", help="the node of that baseline, if it is not the same")
    parser.add_argument("--connections", type=int, default=64, help="with 1, latencies are compared too")
    parser.add_argument("--only", type=re.compile, default="", help="a pattern that selects services")
    parser.add_argument("--rounds", type=int, default=4, help="number of rounds per row")
    parser.add_argument("--seconds", type=int, default=4, help="length of each round, after its warm-up")
    options = parser.parse_args()
    os.environ["NODE_PATH"] = "/usr/share/nodejs"
    os.sched_setaffinity(0, servers.CPUS[-1:])
    print("| Service | Relative CPU (range of rounds) | Baseline |\n| --- | --- | --- |")
    for name in filter(options.only.search, SERVICES):
        if name == "Go":
            for checkout in filter(None, (CHECKOUT, options.earlier)):
                build_go_service(checkout.resolve())
        measured = partial(on_tollgate, name, options.connections, options.binary)
        baseline = partial(on_redis, name, options.connections)
        if options.earlier:
            baseline = partial(on_tollgate, name, options.connections, options.earlier_binary or options.binary, options.earlier)
        runs = (WARM_UP_SECONDS, options.seconds)
        result = paired.compare(baseline, measured, Server.nanos_per_check, runs, options.rounds)
        print(f"| {name} | {result} | {result.baseline_nanos / 1e3:,.0f} µs |", flush=True)
        if options.connections == 1:
            with baseline() as before, measured() as after:
                print(f"| {name}, median latency | {latency_ratio(before, after):.2f} | |", flush=True)


if __name__ == "__main__":
    main()
