#!/usr/bin/env python3
"""What ten ordinary clients see while another floods their service, behind nginx: unlimited, with Tollgate, and with `limit_req`.

Requires nginx and wrk from `.ci/install --benchmarks`. nginx runs the manual's recipe, and all processes share the CPUs.
"""

import argparse
import asyncio
import math
import re
import resource
import statistics
import sys
import tempfile
import time
from contextlib import chdir, suppress
from dataclasses import dataclass
from pathlib import Path

from harness.servers import CPUS, dev, is_ready, running, wait_until

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/flood"))
import recipes

HANDLER_SECONDS = 0.02
WORKERS = 16
CLIENTS = 10
CLIENT_RATE = 10
SUCCESS_SECONDS = 1
GIVE_UP_SECONDS = 10
WARM_UP_SECONDS = 1
POLICY = recipes.edit(recipes.code_block("Common setup"), {"100": "20", "1m": "1s"})
UNLIMITED_SITE = "server { listen 127.0.0.1:8000; location / { proxy_pass http://127.0.0.1:8080; } }"
LIMIT_REQ = """limit_req_zone $binary_remote_addr zone=clients:1m rate=20r/s;
    limit_req zone=clients burst=20 nodelay; limit_req_status 429; limit_req_log_level info;"""


@dataclass
class Figures:
    median_ms: float
    cells: str


class Service:
    """Handles WORKERS requests at a time, in order of arrival."""

    def __init__(self) -> None:
        self.workers = asyncio.Semaphore(WORKERS)
        self.flood_requests = 0

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            request = await reader.readuntil(b"\r\n\r\n")
            async with self.workers:
                self.flood_requests += request.startswith(b"GET /flood")
                await asyncio.sleep(HANDLER_SECONDS)
            writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.close()


async def ordinary_request(port: int, client: int, due: float) -> float:
    """Seconds from `due` until a 200 on a new connection, or infinity."""
    await asyncio.sleep(due - time.monotonic())
    with suppress(OSError):
        async with asyncio.timeout(GIVE_UP_SECONDS):
            reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(f"127.0.1.{client + 1}", 0))
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            response = await reader.read()
            writer.close()
            if response.startswith(b"HTTP/1.1 200"):
                return time.monotonic() - due
    return math.inf


async def flood(url: str, connections: int, seconds: int) -> float:
    """Returns the responses per second."""
    if not connections:
        return 0
    options = f"-t1 -c{connections} -d{seconds}s {url}/flood"
    wrk = await asyncio.create_subprocess_exec("wrk", *options.split(), stdout=asyncio.subprocess.PIPE)
    report = (await wrk.communicate())[0].decode()
    rate = re.search(r"Requests/sec: *([1-9][\d.]*)", report)
    if not rate or re.search(r"connect [1-9]", report):
        raise SystemExit(f"the flood did not run: {report}")
    return float(rate[1])


async def measure(port: int, service_port: int, connections: int, seconds: int) -> Figures:
    service = Service()
    url = f"http://127.0.0.1:{port}"
    async with await asyncio.start_server(service.handle, "127.0.0.1", service_port, backlog=4096):
        await asyncio.to_thread(wait_until, lambda: is_ready(url))
        start = time.monotonic() + WARM_UP_SECONDS
        rate = CLIENTS * CLIENT_RATE
        requests = asyncio.gather(
            *(ordinary_request(port, n % CLIENTS, start + n / rate) for n in range(rate * seconds))
        )
        sent = await flood(url, connections, WARM_UP_SECONDS + seconds)
        handled = service.flood_requests / (WARM_UP_SECONDS + seconds)
        latencies = sorted(await requests)
    success = sum(latency <= SUCCESS_SECONDS for latency in latencies) / len(latencies)
    p50, p99 = (1000 * latencies[math.ceil(share * len(latencies)) - 1] for share in (0.5, 0.99))
    return Figures(p50, f"{success:.1%} | {p50:,.0f} ms | {p99:,.0f} ms | {sent:,.0f} | {handled:,.0f}")


def run(setup: recipes.Setup, node_port: int, connections: int, seconds: int) -> Figures:
    with recipes.reserved_port() as port, recipes.reserved_port() as service_port:
        command = setup.write(Path(), {8000: port, 8080: service_port, 7600: node_port})
        with running(*command, cpus=len(CPUS)):
            return asyncio.run(measure(port, service_port, connections, seconds))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: str(Path(path).resolve()))
    parser.add_argument("--seconds", type=int, default=30, help="for each row")
    parser.add_argument("--connections", type=int, nargs="+", default=[0, 256, 2000], help="the sizes of the floods")
    parser.add_argument("--earlier", type=Path, help="an earlier release's deploy/proxies")
    parser.add_argument("--rounds", type=int, default=1)
    arguments = parser.parse_args()
    setups = {
        "no limit": recipes.nginx_with(UNLIMITED_SITE),
        "limit_req": recipes.nginx_with(LIMIT_REQ + UNLIMITED_SITE),
        "Tollgate": recipes.nginx(),
    }
    if arguments.earlier:
        setups["the earlier recipe"] = recipes.nginx(arguments.earlier)
    medians: dict[tuple[int, str], list[float]] = {}
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    print("| Flood's connections | Limiter | Success | p50 | p99 | Flood's requests per second | Of those, handled |")
    print("| --- " * 7 + "|")
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        Path("policies.toml").write_text(POLICY)
        with dev(arguments.binary, "--policies=policies.toml", cpus=len(CPUS)) as cluster:
            node_port = int(cluster["nodes"][0]["http"].rpartition(":")[2])
            for connections in arguments.connections * arguments.rounds:
                for label, setup in setups.items():
                    figures = run(setup, node_port, connections, arguments.seconds)
                    medians.setdefault((connections, label), []).append(figures.median_ms)
                    print(f"| {connections:,} | {label} | {figures.cells} |", flush=True)
    print()
    for (connections, label), baseline in medians.items():
        if label != "Tollgate":
            ratios = [ours / theirs for ours, theirs in zip(medians[connections, "Tollgate"], baseline, strict=True)]
            ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            print(f"{connections:,} connections: Tollgate's p50 is {ratio} of that with {label}")


if __name__ == "__main__":
    main()
