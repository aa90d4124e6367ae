#!/usr/bin/env python3
"""The CPU time and the new connections that a refused flood costs behind each proxy recipe.

Requires the proxies and wrk from `.ci/install --wrk`, and an otherwise idle host. Each row takes two floods. In the
second, a TCP relay counts the connections to the node. The host's count includes those to a recipe's private listener.
"""

import argparse
import resource
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from dataclasses import astuple, dataclass
from pathlib import Path
from urllib.error import HTTPError

from harness.servers import (
    CPUS,
    Cluster,
    cpu_nanos,
    get,
    metric,
    running,
    wait_until,
    with_quota,
)

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/flood"))
import recipes

PROXIES = {
    "nginx": recipes.nginx,
    "caddy": recipes.caddy,
    "traefik": recipes.traefik,
    "haproxy": recipes.haproxy,
    "envoy": recipes.envoy,
}
POLICY = recipes.edit(recipes.code_block("Common setup"), {"100": "1", "1m": "1d"})
WARM_UP_SECONDS = 1
RELAY = """global
    maxconn 4000
defaults
    timeout connect 5s
    timeout client 60s
    timeout server 60s
listen relay
    bind 127.0.0.1:8000
    server node 127.0.0.1:7600
frontend statistics
    mode http
    bind 127.0.0.1:8080
    stats uri /
"""


@dataclass
class Counts:
    checks: float
    proxy_nanos: float
    node_nanos: float
    host_connections: float
    relay_connections: float

    def per_check_since(self, start: "Counts") -> "Counts":
        checks = self.checks - start.checks
        if not checks:
            raise SystemExit("the flood did not reach the node")
        return Counts(*((new - old) / checks for new, old in zip(astuple(self), astuple(start), strict=True)))


@dataclass
class Relay:
    port: int
    statistics_port: int

    def connections(self) -> int:
        names, values, *_ = (
            line.split(",") for line in get(f"http://127.0.0.1:{self.statistics_port}/;csv").splitlines()
        )
        return int(values[names.index("stot")])


@contextmanager
def relay_to(node_port: int) -> Iterator[Relay]:
    setup = recipes.Setup("haproxy -db -f relay.cfg", {"relay.cfg": RELAY})
    with recipes.reserved_port() as port, recipes.reserved_port() as statistics_port:
        command = setup.write(Path(), {8000: port, 8080: statistics_port, 7600: node_port})
        with running(*command, cpus=len(CPUS)):
            wait_until(lambda: is_refused(f"http://127.0.0.1:{port}/v1/forward-auth/default"))
            yield Relay(port, statistics_port)


def host_connections() -> int:
    names, values = (line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line[:4] == "Tcp:")
    return int(values[names.index("PassiveOpens")])


def is_refused(url: str) -> bool:
    try:
        get(url)
    except OSError as error:
        return isinstance(error, HTTPError) and error.code == 429
    return False


def flood(setup: recipes.Setup, node: Cluster, check_port: int, relay: Relay, options: argparse.Namespace) -> Counts:
    """Returns the cost of one check in the middle of a flood. No request is admitted, so no service runs."""

    def counts(proxy_pid: int) -> Counts:
        checks = metric(node["http"], "tollgate_limit_checks_total")
        return Counts(checks, cpu_nanos(proxy_pid), cpu_nanos(node["pid"]), host_connections(), relay.connections())

    with recipes.reserved_port() as port, recipes.reserved_port() as private, recipes.reserved_port() as service:
        command = setup.write(Path(), {8000: port, 7699: private, 8080: service, 7600: check_port})
        url = f"http://127.0.0.1:{port}/"
        with running("sh", "-c", 'HOME=$PWD exec "$@" >proxy.log 2>&1', "sh", *command, cpus=len(CPUS)) as proxy:
            wait_until(lambda: proxy.poll() is not None or is_refused(url))
            if proxy.returncode is not None:
                raise SystemExit(f"{command[0]} exited: {Path('proxy.log').read_text()}")
            with running("wrk", "-t1", f"-c{options.connections}", "-d1h", url, cpus=len(CPUS)):
                time.sleep(WARM_UP_SECONDS)
                start = counts(proxy.pid)
                time.sleep(options.seconds)
                cost = counts(proxy.pid).per_check_since(start)
            proxy.kill()
            return cost


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: str(Path(path).resolve()))
    parser.add_argument("--earlier", type=lambda path: Path(path).resolve(), help="an earlier release's deploy/proxies")
    parser.add_argument("--proxies", nargs="+", choices=PROXIES, default=list(PROXIES))
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=4, help="for each flood")
    options = parser.parse_args()
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    folders = ({"earlier": options.earlier} if options.earlier else {}) | {"current": recipes.RECIPES}
    print("| Proxy | Recipe | CPU of proxy + node | Relative | New connections to the node | On the host |")
    print("| --- " * 6 + "|")
    with (
        tempfile.TemporaryDirectory() as scratch,
        chdir(scratch),
        with_quota(options.binary, 1, len(CPUS), POLICY) as cluster,
    ):
        [node] = cluster["nodes"]
        node_port = int(node["http"].rpartition(":")[2])
        with relay_to(node_port) as relay:
            for name in options.proxies:
                totals = []
                for label, folder in folders.items():
                    setup = PROXIES[name](folder)
                    direct = flood(setup, node, node_port, relay, options)
                    relayed = flood(setup, node, relay.port, relay, options)
                    totals.append(direct.proxy_nanos + direct.node_nanos)
                    cpu = f"{direct.proxy_nanos / 1000:.0f} + {direct.node_nanos / 1000:.0f} µs"
                    connections = f"{relayed.relay_connections:.3f} | {direct.host_connections:.3f}"
                    print(f"| {name} | {label} | {cpu} | {totals[-1] / totals[0]:.2f} | {connections} |", flush=True)


if __name__ == "__main__":
    main()
