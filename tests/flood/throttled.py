"""Floods five containers that have a CPU limit (guarantees P1, P3 and P13). Requires Docker and wrk."""

import argparse
import json
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple, TypeVar
from urllib.parse import urlsplit

from cases import timed
from cluster import PATIENCE
from containers import (
    SIZE,
    busy_neighbour,
    docker,
    expect_warning,
    flooding,
    parent_groups,
    removals,
    start_containers,
)
from integrations import (
    INTEGRATIONS,
    Conditions,
    start_site,
)
from load import ADDRESSES
from nodes import LIMIT, Node, Nodes
from verdicts import exit_code, in_time, judge

T = TypeVar("T")
BINARY = Path(os.environ["TOLLGATE_BINARY"])
KEYS = 40


SITES = {name: INTEGRATIONS[name] for name in ("nginx", "envoy", "envoy-ratelimit", "asgi", "wsgi", "express", "go", "axum")}


class Result(NamedTuple):
    is_allowed: bool
    is_degraded: bool
    seconds: float


def check(node: Node, address: str, cost: int = 1) -> Result:
    start = time.monotonic()
    with closing(HTTPConnection(urlsplit(node.url).netloc, timeout=PATIENCE)) as connection:
        body = json.dumps({"policy": "default", "attributes": {"ip": address}, "cost": cost})
        connection.request("POST", "/v1/check", body, {"Content-Type": "application/json"})
        decision = json.load(connection.getresponse())
    return Result(decision["allowed"], decision["limits"][0]["degraded"], time.monotonic() - start)


def spread(calls: Sequence[Callable[[], T]], seconds: float) -> list[T]:
    """Starts the calls at even intervals, however long each takes."""
    start = time.monotonic()
    with ThreadPoolExecutor(200) as pool:
        futures = []
        for number, call in enumerate(calls):
            time.sleep(max(0, start + seconds * number / len(calls) - time.monotonic()))
            futures.append(pool.submit(call))
    return [future.result() for future in futures]


def measure(nodes: Nodes, keys: int, seconds: float) -> str:
    """Checks each key twice as often as its limit allows, through random nodes."""
    addresses = [next(ADDRESSES) for _ in range(keys)] * 2 * LIMIT
    choose = random.Random(1).choice
    results = spread([partial(check, choose(nodes.members), address) for address in addresses], seconds)
    admitted = sum(result.is_allowed for result in results) / (keys * LIMIT)
    degraded = sum(result.is_degraded for result in results) / len(results)
    p99 = sorted(result.seconds for result in results)[len(results) * 99 // 100]
    figures = f"{admitted:.3f} of the limit, {degraded:.1%} degraded, p99 {p99 * 1000:.0f} ms"
    assert 0.995 <= admitted <= 1.005, figures
    # A check is degraded if its owner misses the deadline.
    in_time(degraded <= 0.01, figures)
    return figures


def counts_hold(flooded: int, has_new_keys: bool, folder: Path, cpus: float, _sites: list[str]) -> str:
    """The limit is set after the start, which would throttle the nodes. The flood thus finds them unprepared."""
    with start_containers(folder, BINARY) as (nodes, containers):
        removed = removals(containers)
        docker("update", f"--cpus={cpus}", *containers)
        quiet = measure(nodes, keys=4, seconds=6)
        with flooding(nodes.members[:flooded], has_new_keys):
            busy = measure(nodes, KEYS, seconds=15)
            expect_warning(BINARY, nodes.members[-1], f"{cpus * 1000:.0f} millicores throttled")
        assert removals(containers) == removed, "a member was removed"
    return f"{busy}; before the flood {quiet}"


def shared_limit_holds(has_own_limit: bool, folder: Path, cpus: float, _sites: list[str]) -> str:
    """Each node shares the quota of a parent cgroup, which it cannot see, with a busy service."""
    with parent_groups() as parents, ExitStack() as cleanup:
        nodes, containers = cleanup.enter_context(start_containers(folder, BINARY, parents))
        if has_own_limit:
            docker("update", f"--cpus={cpus}", *containers)
        for parent in parents:
            cleanup.enter_context(busy_neighbour(parent, cpus))
        expect_warning(BINARY, nodes.members[-1], "a parent cgroup")
        figures = measure(nodes, keys=20, seconds=15)
        expect_warning(BINARY, nodes.members[-1], "a parent cgroup")
    return figures


def sites_hold(first: int, folder: Path, cpus: float, names: list[str]) -> str:
    """Sends requests of exhausted clients through each site, from the start of a flood until after a kill.

    The sites call node 0, and nodes from `first` on are throttled.
    """
    with start_containers(folder, BINARY) as (nodes, containers), ExitStack() as cleanup:
        entry = nodes.plain
        sites = {
            name: cleanup.enter_context(start_site(SITES[name], Conditions(), entry, nodes, folder / f"site-{name}"))
            for name in names
        }
        clients = [(name, site.client("/flood")) for _ in range(20) for name, site in sites.items()]
        for name, client in clients:
            if SITES[name].is_billed:
                check(entry, client.address, LIMIT)
            assert any(client.send() == 429 for _ in range(2 * LIMIT)), f"{name} refuses nothing"
        docker("update", f"--cpus={cpus}", *containers[first:])
        # A client returns every 2 s, when its cached refusal has expired.
        requests = [partial(timed, client) for _, client in clients] * 3
        responses = spread(requests, 6)
        with flooding(nodes.members[first:-1], has_new_keys=True), ThreadPoolExecutor(1) as pool:
            with flooding(nodes.members[-1:], has_new_keys=True):
                responses += spread(requests, 6)
                nodes.members[-1].send_signal(signal.SIGKILL)
            direct = pool.submit(spread, [partial(check, entry, next(ADDRESSES)) for _ in range(300)], 6)
            responses += spread(requests, 6)
        statuses = {
            name: Counter(status for status, _ in responses[index :: len(names)]) for index, name in enumerate(names)
        }
        slowest = max(result.seconds for result in direct.result())
        figures = ", ".join(f"{name} {dict(counts)}" for name, counts in statuses.items())
        figures += f"; the slowest check after the kill took {slowest * 1000:.0f} ms"
    assert all(set(counts) == {429} for counts in statuses.values()), figures
    return figures


CASES = {
    "one-node": partial(counts_hold, 1, False),
    "all-nodes": partial(counts_hold, SIZE, False),
    "new-keys": partial(counts_hold, SIZE, True),
    "task": partial(shared_limit_holds, False),
    "pod": partial(shared_limit_holds, True),
    "sites": partial(sites_hold, 0),
    "sites-free-entry": partial(sites_hold, 1),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/flood/run --throttled", description=__doc__)
    parser.add_argument("--cpus", type=float, action="append", help="each container's limit (default: 0.1 and 0.25)")
    parser.add_argument("--case", action="append", choices=CASES)
    parser.add_argument("--without", action="append", choices=SITES, default=[], help="leaves out an integration")
    arguments = parser.parse_args()
    sites = [name for name in SITES if name not in arguments.without]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="tollgate-throttled-"))

    def run(name: str, cpus: float) -> str:
        return CASES[name](Path(tempfile.mkdtemp(prefix=f"{name}-{cpus}-", dir=folder)), cpus, sites)

    cells = [(name, cpus) for cpus in arguments.cpus or (0.1, 0.25) for name in arguments.case or CASES]
    if status := exit_code([judge(f"{cpus:<6}{name:18}", partial(run, name, cpus)) for name, cpus in cells]):
        print(f"logs: {folder}")
        sys.exit(status)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
