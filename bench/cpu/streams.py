#!/usr/bin/env python3
"""Measures the CPU time that a service and its nodes spend on open streams, which are idle apart from renewals.

Four deployments run at the same time: one node and three, with a key for each stream and with one key for all.
The nodes' cost of a renewal leaves out their idle CPU time. Requires Linux and `.ci/install`.
"""

import argparse
import json
import os
import resource
import socket
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass
from http.client import HTTPResponse
from itertools import product

from harness import servers
from middleware import CHECKOUT, cpu_nanos, service

MAX_STREAMS = 10_000
"""The most permits that one key can have."""
POLICIES = f"""
[[limit]]
policy = "api"
name = "streams"
key = ["user"]
algorithm = "concurrency"
limit = {MAX_STREAMS}
"""
PATIENT = ("--forward-timeout=20s", "--check-deadline=40s")
RENEWAL_SECONDS = 5
LEASE_SECONDS = 20
OPENED_AT_ONCE = 50
SAMPLED_KEYS = 20


@dataclass
class Deployment:
    cluster: servers.Cluster
    pid: int
    port: int
    has_one_key: bool
    streams: int = 0

    def user(self, stream: int) -> int:
        return 0 if self.has_one_key else stream

    def grow(self, streams: int, stack: ExitStack) -> None:
        """Leaves the connections with a child process, because all deployments need more than one may have."""
        with ExitStack() as opened:
            connections = []
            for first in range(self.streams, streams, OPENED_AT_ONCE):
                numbers = range(first, min(first + OPENED_AT_ONCE, streams))
                batch = [opened.enter_context(self.request(number)) for number in numbers]
                for connection in batch:
                    with HTTPResponse(connection) as response:
                        response.begin()
                        if response.status != 200:
                            raise SystemExit(f"a stream got {response.status}")
                connections += batch
            descriptors = [connection.fileno() for connection in connections]
            stack.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=descriptors))
        self.streams = streams

    def request(self, stream: int) -> socket.socket:
        """The response lasts until the request's body arrives, which it never does."""
        connection = socket.create_connection(("127.0.0.1", self.port), timeout=60)
        headers = f"Host: localhost\r\nConnection: close\r\nContent-Length: 1\r\nX-Attribute-User: {self.user(stream)}\r\n"
        connection.sendall(f"POST /stream/idle HTTP/1.1\r\n{headers}\r\n".encode())
        return connection

    def cpu_nanos(self) -> tuple[int, int]:
        """Of the service, and of all nodes."""
        return cpu_nanos(self.pid), sum(servers.cpu_nanos(node["pid"]) for node in self.cluster["nodes"])

    def verify(self) -> None:
        expected = self.streams if self.has_one_key else 1
        url = f"{self.cluster['nodes'][0]['http']}/v1/keys?policy=api&limit=streams&attr.user="
        for user in {self.user(self.streams * sample // SAMPLED_KEYS) for sample in range(SAMPLED_KEYS)}:
            if (used := json.loads(servers.get(f"{url}{user}"))["used"]) != expected:
                raise SystemExit(f"a key holds {used} permits instead of {expected}")


def millicores(deployments: list[Deployment], seconds: int) -> list[list[float]]:
    before = [deployment.cpu_nanos() for deployment in deployments]
    time.sleep(seconds)
    return [
        [(end - start) / seconds / 1e6 for start, end in zip(starts, deployment.cpu_nanos(), strict=True)]
        for deployment, starts in zip(deployments, before, strict=True)
    ]


def print_row(deployment: Deployment, measured: list[float], idle: list[float]) -> None:
    streams = deployment.streams
    cells = [f"{streams:,}", str(len(deployment.cluster["nodes"])), "One" if deployment.has_one_key else "Many"]
    cells += [f"{figure:.2f}" for figure in measured]
    # An idle service uses no CPU time, once it has collected the garbage of its start.
    for figure in measured[0], measured[1] - idle[1]:
        cells.append(f"{figure * 1e3 * RENEWAL_SECONDS / streams:.1f}" if streams else "")
    print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--service", choices=["Go", "Express", "ASGI"], default="Go", help="the middleware")
    parser.add_argument("--streams", type=int, nargs="+", default=[1000, MAX_STREAMS], help="numbers of open streams")
    parser.add_argument("--renewals", type=int, default=3, help=f"length of a measurement, in units of {RENEWAL_SECONDS} s")
    options = parser.parse_args()
    if not 0 < min(options.streams) <= max(options.streams) <= MAX_STREAMS:
        parser.error(f"--streams must be from 1 to {MAX_STREAMS}")
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    os.sched_setaffinity(0, servers.CPUS[-1:])
    seconds = options.renewals * RENEWAL_SECONDS
    # Every permit is renewed from an age of two intervals. One that is not has expired when the measurement ends.
    settle_seconds = max(2 * RENEWAL_SECONDS, LEASE_SECONDS + 1 - seconds)
    with ExitStack() as stack:
        deployments = []
        for nodes, has_one_key in product((1, 3), (False, True)):
            cluster = stack.enter_context(servers.with_quota(options.binary, nodes, text=POLICIES, options=PATIENT))
            pid, connection = stack.enter_context(service(options.service, CHECKOUT, None, cluster, "POLICY=api"))
            deployments.append(Deployment(cluster, pid, connection.port, has_one_key))
        print("| Streams | Nodes | Keys | Service, millicores | Nodes, millicores | Service, µs a renewal | Nodes, µs a renewal |")
        print("| --- " * 7 + "|")
        time.sleep(RENEWAL_SECONDS)
        baselines = millicores(deployments, 2 * RENEWAL_SECONDS)
        for deployment, idle in zip(deployments, baselines, strict=True):
            print_row(deployment, idle, idle)
        for streams in sorted(options.streams):
            for deployment in deployments:
                deployment.grow(streams, stack)
            time.sleep(settle_seconds)
            for deployment, measured, idle in zip(deployments, millicores(deployments, seconds), baselines, strict=True):
                deployment.verify()
                print_row(deployment, measured, idle)


if __name__ == "__main__":
    main()
