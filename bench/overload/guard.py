#!/usr/bin/env python3
"""The CPU time of a refused flood behind nginx's recipe, with and without its guard, beside `limit_req` alone.

Requires nginx and wrk from `.ci/install --wrk`. Both limiters allow 20 requests a second, and the guard is as shipped.
"""

import argparse
import re
import resource
import statistics
import sys
import tempfile
from contextlib import chdir
from pathlib import Path

from harness.servers import (
    Cluster,
    cpu_nanos,
    get,
    load,
    running,
    wait_until,
    with_quota,
)

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/flood"))
import recipes

POLICY = recipes.edit(recipes.code_block("Common setup"), {"100": "20", "1m": "1s"})
SERVICE = "server { listen 127.0.0.1:8080; return 200; }"
LIMIT_REQ = """limit_req_zone $binary_remote_addr zone=alone:10m rate=20r/s;
server {
    listen 127.0.0.1:8000;
    limit_req zone=alone burst=20 nodelay;
    limit_req_status 429;
    limit_req_log_level info;
    location / { proxy_pass http://127.0.0.1:8080; }
}"""


def responds(url: str) -> bool:
    try:
        get(url)
    except OSError:
        return False
    return True


def nanos_per_request(site: str, node: Cluster, options: argparse.Namespace) -> float:
    """The CPU time of nginx, and of the node if the site uses it."""
    with recipes.reserved_port() as port, recipes.reserved_port() as service:
        ports = {8000: port, 8080: service, 7600: int(node["http"].rpartition(":")[2])}
        with running(*recipes.nginx_with(site + SERVICE).write(Path(), ports)) as proxy:
            wait_until(lambda: responds(f"http://127.0.0.1:{service}/"))
            pids = [proxy.pid] if site == LIMIT_REQ else [proxy.pid, node["pid"]]
            flood = (
                "wrk",
                "-t1",
                f"-c{options.connections}",
                f"http://127.0.0.1:{port}/",
            )
            load(*flood, "-d1")  # This uses up the guard's burst.
            start = sum(map(cpu_nanos, pids))
            report = load(*flood, f"-d{options.seconds}")
            nanos = sum(map(cpu_nanos, pids)) - start
    counts = re.search(
        r"(\d+) requests in.*Non-2xx or 3xx responses: (\d+)", report, re.DOTALL
    )
    if not counts or int(counts[1]) - int(counts[2]) > 20 * (options.seconds + 2):
        raise SystemExit(f"the limit did not hold: {report}")
    return nanos / int(counts[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: str(Path(path).resolve()))
    parser.add_argument("--connections", type=int, default=200)
    parser.add_argument("--seconds", type=int, default=4, help="for each flood")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    recipe = (
        (recipes.RECIPES / "nginx/tollgate.conf")
        .read_text()
        .replace("listen 8000", "listen 127.0.0.1:8000")
    )
    sites = {
        "with the guard": re.sub(r"# (limit_req.*;)", r"\1", recipe),
        "without it": recipe,
    }
    ratios: dict[str, list[float]] = {name: [] for name in sites}
    with (
        tempfile.TemporaryDirectory() as scratch,
        chdir(scratch),
        with_quota(options.binary, 1, text=POLICY) as cluster,
    ):
        [node] = cluster["nodes"]
        for _ in range(options.rounds):
            baseline = nanos_per_request(LIMIT_REQ, node, options)
            for name, site in sites.items():
                ratios[name].append(nanos_per_request(site, node, options) / baseline)
    for name, values in ratios.items():
        print(
            f"{name}: {statistics.median(values):.2f} ({min(values):.2f}-{max(values):.2f}) of limit_req's CPU"
        )


if __name__ == "__main__":
    main()
