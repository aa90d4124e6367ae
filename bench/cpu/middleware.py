#!/usr/bin/env python3
"""Compares a service's CPU time per successful request with that on earlier packages, for each middleware.

The limit has `refund_statuses`. Both services share one CPU and take turns with each request.
The node's time does not count. Requires Linux and `.ci/install`.
"""

import argparse
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

from harness import paired, servers

CHECKOUT = Path(__file__).resolve().parents[2]
APPS = CHECKOUT / "tests/flood/apps"
POLICIES = """
[[limit]]
policy = "api"
name = "quota"
key = ["ip"]
limit = 1000000000
window = "1d"
refund_statuses = ["5xx"]
"""
PERMITS = """
[[limit]]
policy = "api"
name = "permits"
key = ["ip"]
limit = 1000
algorithm = "concurrency"
ttl = "10m"
"""
UVICORN = "frameworks-python -m uvicorn --factory --log-level=error --port={port} python_apps:"
GUNICORN = "frameworks-python -m gunicorn --threads=2 --log-level=error --bind=127.0.0.1:{port} python_apps:"
COMMANDS = {
    "ASGI": UVICORN + "asgi_app",
    "FastAPI's dependency": UVICORN + "fastapi_view_app",
    "WSGI": GUNICORN + "wsgi_app()",
    "Flask's decorator": GUNICORN + "flask_view_app()",
    "Django": GUNICORN + "django_app()",
    "Django's decorator": GUNICORN + "django_view_app()",
    "REST framework": GUNICORN + "rest_framework_app()",
    "Express": f"node {APPS}/app.js",
    "Go": "{program}",
    "Rust": "{program}",
}
Service = tuple[int, HTTPConnection]
"""A process ID, and a connection to that process."""


@contextmanager
def service(
    name: str,
    checkout: Path,
    tower_app: Path | None,
    cluster: servers.Cluster,
    settings: str = "POLICY=api FAILURE_STATUSES=401",
) -> Iterator[Service]:
    node, port, clients = cluster["nodes"][0], servers.free_port(), checkout.resolve() / "clients"
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder, "app") if name == "Go" else tower_app
        if name == "Go":
            subprocess.run(["go", "build", "-o", f"{program}", APPS / "app.go"], cwd=clients / "go", check=True)
        variables = (
            f"HOME={folder} PORT={port} NODE={node['http']} NODE_QUIC={node['quic']} NODE_DIR={cluster['dir']} "
            f"TOLLGATE_CLIENTS={clients} PYTHONPATH={clients}/python/src:{APPS} PYTHONDONTWRITEBYTECODE=1 "
            "PYTHONHASHSEED=0 NODE_PATH=/usr/share/nodejs MIDDLEWARE=sidecar MODE= WORK_MS=0 "
            f"DEADLINE_MS=30000 TRUSTED_PROXIES=127.0.0.1/32 {settings}"
        )
        command = COMMANDS[name].format(port=port, program=program)
        with servers.running("env", *variables.split(), *command.split()) as process:
            servers.wait_until(lambda: servers.is_ready(f"http://127.0.0.1:{port}"))
            with closing(HTTPConnection("127.0.0.1", port)) as connection:
                yield process.pid, connection


def cpu_nanos(pid: int) -> int:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return sum(map(servers.cpu_nanos, [pid, *map(int, children)]))


def nanos_per_request(services: list[Service], count: int) -> list[float]:
    before = [cpu_nanos(pid) for pid, _ in services]
    for _ in range(count):
        for _, connection in services:
            connection.request("GET", "/")
            with connection.getresponse() as response:
                response.read()
                if response.status != 200 or not response.getheader("x-ratelimit-remaining"):
                    raise SystemExit(f"a request got {response.status}, or no decision")
    return [(cpu_nanos(pid) - start) / count for (pid, _), start in zip(services, before, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("earlier", type=Path, help="a checkout whose packages are the baseline")
    parser.add_argument("--tower-apps", type=Path, nargs=2, help="the example flood_app: earlier, and current")
    parser.add_argument("--only", type=re.compile, default="", help="a pattern that selects middleware")
    parser.add_argument("--permits", action="store_true", help="adds a concurrency limit to the policy")
    parser.add_argument("--rounds", type=int, default=3, help="each starts new processes")
    parser.add_argument("--requests", type=int, default=1500, help="in each round, after half as many to warm up")
    options = parser.parse_args()
    os.sched_setaffinity(0, servers.CPUS[-1:])
    sides = list(zip([options.earlier, CHECKOUT], options.tower_apps or [None, None], strict=True))
    print("| Middleware | Relative CPU (range of rounds) | Baseline |\n| --- | --- | --- |")
    with servers.with_quota(options.binary, 1, text=POLICIES + PERMITS * options.permits) as cluster:
        for name in filter(options.only.search, COMMANDS):
            if name == "Rust" and not options.tower_apps:
                continue
            pairs = []
            for number in range(options.rounds):
                order = 1 if number % 2 else -1
                with ExitStack() as stack:
                    started = [stack.enter_context(service(name, *side, cluster)) for side in sides[::order]]
                    nanos_per_request(started, options.requests // 2)
                    pairs.append(nanos_per_request(started, options.requests)[::order])
            result = paired.Result(median(old for old, _ in pairs), [new / old for old, new in pairs])
            print(f"| {name} | {result} | {result.baseline_nanos / 1e3:,.0f} µs |", flush=True)


if __name__ == "__main__":
    main()
