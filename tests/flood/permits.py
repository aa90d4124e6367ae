"""Checks in real time that a permit lasts as long as its stream, and at most a lease longer.

Each case has its own cluster, and runs ASGI, WSGI, Express and Go side by side, under a limit of 2
with and without a `ttl`. The upgrades have only the limit with a `ttl`, which 0.11.0 requires.
"""

import argparse
import json
import os
import re
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from http.client import HTTPException, HTTPResponse
from pathlib import Path

from cluster import PATIENCE, binary
from integrations import APPS, INTEGRATIONS, Conditions, Site, start_site
from load import ADDRESSES, expect
from nodes import Nodes, start_nodes
from verdicts import Verdict, exit_code, in_time, judge

PACKAGES = ("asgi", "wsgi", "express", "go")
LIMIT = 2
LONGER_THAN_LEASE = 25
"""In seconds, like the following times."""
READMISSION = 30
"""From a fault until a user has every permit again."""
RELEASE = 8
"""From the end of a stream until its permit is free. A lease that was not released lasts longer."""
OUTAGE = 6
"""Outlasts a library's tries to release a permit."""
SAVE = 2
"""Outlasts the interval at which a node saves its counters."""
HARMLESS_STALL = 2
POLL_INTERVAL = 0.5
LANES = 3

RATE = """
[[limit]]
name = "rate"
key = ["ip"]
limit = 1000000
window = "1d"
"""
"""Its headers distinguish a node's decision from a request that passed unchecked."""
PERMITS = """
[[limit]]
name = "{name}"
match.path = "/stream/{name}"
key = ["ip"]
algorithm = "concurrency"
limit = {limit}
{ttl}
"""
TTLS = {"with-ttl": 'ttl = "10m"', "without-ttl": ""}
PATIENT = {"POLICY": "default", "DEADLINE_MS": "30000", "TRUSTED_PROXIES": "127.0.0.1/32"}
EXPECTED_LINE = re.compile(r"INFO|[Tt]ollgate.* is (down|back)")
"""A service may log only its start, and that a node restarts."""
NODE_ERROR = re.compile(r".*(?: ERROR |panic|malformed|does not understand).*")


class Stream:
    """A request whose response lasts until `end`."""

    def __init__(self, port: int, address: str, limit: str) -> None:
        self.connection = socket.create_connection(("127.0.0.1", port), PATIENCE, (address, 0))
        headers = "Host: localhost\r\nConnection: close\r\nContent-Length: 1\r\n"
        self.connection.sendall(f"POST /stream/{limit} HTTP/1.1\r\n{headers}\r\n".encode())
        self.response = HTTPResponse(self.connection)
        self.response.begin()

    def end(self) -> None:
        self.connection.sendall(b".")
        assert self.response.read() == b"open", "the stream was cut short"
        self.close()

    def close(self) -> None:
        self.response.close()
        self.connection.close()


class User:
    """Has one key of one limit, and sends requests to `site`."""

    def __init__(self, site: Site, limit: str) -> None:
        self.name = f"{site.folder.name}, {limit}"
        self.site = site
        self.limit = limit
        self.address = next(ADDRESSES)
        self.streams: list[Stream] = []

    def request(self) -> str:
        """Keeps an admitted stream open."""
        stream = Stream(self.site.port, self.address, self.limit)
        status = stream.response.status
        assert status in (200, 429), f"a request got {status}"
        if status == 429:
            stream.close()
            return "refused"
        if not stream.response.getheader("x-ratelimit-remaining"):
            stream.end()
            return "unchecked"
        self.streams.append(stream)
        return "admitted"

    def expect(self, outcome: str, seconds: float = 0) -> None:
        """Requires the outcome of each request, for at least that long."""
        start = time.monotonic()
        while True:
            elapsed = time.monotonic() - start
            count = len(self.streams)
            actual = self.request()
            assert actual == outcome, f"{actual} instead of {outcome}, with {count} open, after {elapsed:.0f} s"
            if elapsed >= seconds:
                return
            time.sleep(POLL_INTERVAL)

    def fill(self, seconds: float = 0, since: float | None = None) -> float:
        """Opens streams up to the limit within `seconds`, and returns the time taken. The next must be refused."""
        since = since or time.monotonic()
        refused_until = 0.0
        while len(self.streams) < LIMIT:
            elapsed = time.monotonic() - since
            if (outcome := self.request()) != "admitted":
                # A permit that is missing at once, or that never returns, is a wrong count.
                assert seconds and elapsed < PATIENCE, f"{outcome}, with {len(self.streams)} open, after {elapsed:.0f} s"
                refused_until = elapsed
                time.sleep(POLL_INTERVAL)
        in_time(not seconds or refused_until < seconds, f"{self.name}: still refused after {refused_until:.0f} s")
        elapsed = time.monotonic() - since
        self.expect("refused")
        return elapsed

    def end_streams(self) -> None:
        while self.streams:
            self.streams.pop().end()

    def drop_streams(self) -> None:
        while self.streams:
            self.streams.pop().close()


def each(users: list[User], phase: str, action: Callable[[User], float | None]) -> float:
    """Runs the action for all users at once, and reports all failures. Returns the largest result."""
    with ThreadPoolExecutor(len(users)) as pool:
        futures = [(user, pool.submit(action, user)) for user in users]
    results, failures = [], []
    for user, future in futures:
        try:
            results.append(future.result() or 0)
        except (AssertionError, HTTPException, OSError) as error:
            failures.append(f"\n  {user.name}: {error}")
    assert not failures, f"{phase}:{''.join(failures)}"
    return max(results)


def readmit(users: list[User], phase: str, since: float) -> str:
    return f"admitted again after {each(users, phase, lambda user: user.fill(READMISSION, since)):.0f} s"


@dataclass
class Deployment:
    nodes: Nodes
    limits: list[str]
    folder: Path
    cleanup: ExitStack

    def start_sites(self, suffix: str = "", has_all_nodes: bool = False, **environment: str) -> list[Site]:
        conditions = Conditions(has_all_nodes=has_all_nodes, environment=PATIENT | environment)
        sites = []
        for name in PACKAGES:
            site = start_site(INTEGRATIONS[name], conditions, self.nodes.plain, self.nodes, self.folder / f"{name}{suffix}")
            sites.append(self.cleanup.enter_context(site))
        return sites

    def open_streams(self, sites: list[Site]) -> list[User]:
        """Returns a user for each site and limit, who holds every permit."""
        users = [User(site, limit) for site in sites for limit in self.limits]
        for user in users:
            self.cleanup.callback(user.drop_streams)
        each(users, "at the start", User.fill)
        return users


@contextmanager
def deployed(folder: Path, size: int, ttls: dict[str, str] = TTLS, program: str = "") -> Iterator[Deployment]:
    policies = RATE + "".join(PERMITS.format(name=name, limit=LIMIT, ttl=ttl) for name, ttl in ttls.items())
    with (
        start_nodes(folder, is_patient=True, is_metered=False, size=size, policies=policies, program=program) as nodes,
        ExitStack() as cleanup,
    ):
        nodes.wait_until_settled()
        yield Deployment(nodes, list(ttls), folder, cleanup)


def stop_service(how: str, site: Site, users: list[User]) -> None:
    service = site.processes.pop()
    if how == "exit":
        users[0].streams[0].connection.sendall(b"x")
    elif how == "SIGKILL":
        os.killpg(service.pid, signal.SIGKILL)
    else:
        service.terminate()
    # gunicorn replaces a worker that exits. Under SIGTERM, uvicorn and gunicorn wait for their streams.
    if how == "exit" and site.folder.name.startswith("wsgi"):
        expect("the worker exits", lambda: site.log().count("Booting worker") > 1)
    elif how == "SIGTERM" and site.folder.name.startswith(("asgi", "wsgi")):
        expect("the service drains", lambda: re.search("Shutting down|Handling signal: term", site.log()))
        each(users, "while the service drains", User.end_streams)
    else:
        service.wait(PATIENCE)
    for user in users:
        user.drop_streams()


def service_stops(folder: Path) -> str:
    """Streams outlast a lease. Then their service stops, and their users move to another replica."""
    with deployed(folder, 3) as deployment:
        replicas = deployment.start_sites()
        sites = {how: deployment.start_sites(f"-{how}") for how in ("SIGTERM", "exit", "SIGKILL")}
        users = deployment.open_streams([site for group in sites.values() for site in group])
        each(users, "beside open streams", lambda user: user.expect("refused", LONGER_THAN_LEASE))
        stopped_at = {}
        for how, group in sites.items():
            for site, replica in zip(group, replicas, strict=True):
                own_users = [user for user in users if user.site is site]
                stopped_at |= dict.fromkeys(own_users, time.monotonic())
                stop_service(how, site, own_users)
                for user in own_users:
                    user.site = replica
        seconds = each(users, "after the stop", lambda user: user.fill(READMISSION, stopped_at[user]))
        return f"admitted again after {seconds:.0f} s"


def releases_are_lost(size: int, folder: Path) -> str:
    """Streams end while the only node that their service lists is down."""
    with deployed(folder, size) as deployment:
        users = deployment.open_streams(deployment.start_sites())
        with deployment.nodes.plain.stopped(signal.SIGTERM):
            ended_at = time.monotonic()
            each(users, "during the outage", User.end_streams)
            each(users, "during the outage", lambda user: user.expect("unchecked", OUTAGE))
        deployment.nodes.wait_until_settled()
        return readmit(users, "after the restart", ended_at)


def node_crashes(folder: Path) -> str:
    """A single node confirms the releases, and is killed before it could save them."""
    with deployed(folder, 1) as deployment:
        node = deployment.nodes.plain
        users = deployment.open_streams(deployment.start_sites())
        each(users, "beside open streams", lambda user: user.expect("refused", SAVE))

        def release(user: User) -> None:
            user.end_streams()
            counter = f"/v1/keys?policy=default&limit={user.limit}&attr.ip={user.address}"
            expect("the permits are released", lambda: json.loads(node.get(counter))["used"] == 0, RELEASE)

        each(users, "before the crash", release)
        with node.stopped(signal.SIGKILL):
            crashed_at = time.monotonic()
        deployment.nodes.wait_until_settled()
        return readmit(users, "after the crash", crashed_at)


def replace_oldest_stream(user: User) -> None:
    user.expect("refused")
    user.streams.pop(0).end()
    user.fill(RELEASE)


def replace_all_streams(user: User) -> None:
    """0.11.0 cannot read the ID of a lease, so in a rollback it may expire instead of being released."""
    user.expect("refused")
    user.end_streams()
    user.fill(READMISSION)


def replace_nodes(nodes: Nodes, program: str, users: list[User], is_rollback: bool = False) -> None:
    """Users replace one stream after each restart, so that a permit lasts through two."""
    phase = "rollback" if is_rollback else "upgrade"
    for number, node in enumerate(nodes.members, 1):
        with node.stopped(signal.SIGTERM, program):
            each(users, f"during the {phase} of node {number}", lambda user: user.expect("refused"))
        nodes.wait_until_settled()
        has_leases = is_rollback and number == 1
        each(users, f"after the {phase} of node {number}", replace_all_streams if has_leases else replace_oldest_stream)


def upgrade(checkout: Path, previous: Path, folder: Path, has_new_libraries: bool) -> str:
    """Upgrades the nodes one by one. With today's libraries, it then rolls them back."""
    clients = checkout / "clients"
    old_libraries = {"TOLLGATE_CLIENTS": str(clients), "PYTHONPATH": f"{clients}/python/src:{APPS}"}
    with deployed(folder, 3, {"with-ttl": TTLS["with-ttl"]}, str(previous)) as deployment:
        sites = deployment.start_sites(has_all_nodes=True, **({} if has_new_libraries else old_libraries))
        users = deployment.open_streams(sites)
        replace_nodes(deployment.nodes, binary(), users)
        # One permit is from a mixed cluster, and the other from the upgraded one.
        each(users, "after the upgrade", lambda user: user.expect("refused", LONGER_THAN_LEASE))
        each(users, "after the upgrade", replace_oldest_stream)
        if has_new_libraries:
            replace_nodes(deployment.nodes, str(previous), users, is_rollback=True)
        each(users, "at the end", User.end_streams)
        each(users, "at the end", lambda user: user.fill(RELEASE))
        errors = [line for site in sites for line in site.log().splitlines() if not EXPECTED_LINE.search(line)]
        for log in (folder / "dev.log", *deployment.nodes.plain.folder.rglob("*.log")):
            errors += NODE_ERROR.findall(log.read_text())
        assert not errors, "\n  ".join(["errors were logged:", *errors])
    return "no error"


def run(name: str, case: Callable[[Path], str]) -> Verdict:
    folder = Path(tempfile.mkdtemp(prefix="tollgate-permits-"))
    verdict = judge(f"{name:16}", partial(case, folder), attempts=1, harmless_stall=HARMLESS_STALL)
    if verdict is Verdict.PASSED:
        shutil.rmtree(folder)
    else:
        print(f"logs: {folder}", flush=True)
    return verdict


CASES = {
    "service-stops": service_stops,
    "node-restarts": partial(releases_are_lost, 1),
    "listed-node-down": partial(releases_are_lost, 3),
    "node-crashes": node_crashes,
}
UPGRADES = {"libraries-first": True, "nodes-first": False}
"""Whether the services have today's libraries."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/flood/run --permits", description=__doc__)
    parser.add_argument("--case", action="append", choices=[*CASES, *UPGRADES], help="runs only these cases")
    parser.add_argument(
        "--previous",
        nargs=2,
        type=lambda path: Path(path).resolve(),
        metavar=("CHECKOUT", "BINARY"),
        help="the previous release, without which the upgrades do not run",
    )
    arguments = parser.parse_args()
    cases = dict(CASES)
    if arguments.previous:
        upgrades = {name: partial(upgrade, *arguments.previous, has_new_libraries=new) for name, new in UPGRADES.items()}
        cases = upgrades | cases
    names = arguments.case or list(cases)
    if not cases.keys() >= set(names):
        parser.error("an upgrade needs --previous")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ProcessPoolExecutor(LANES) as pool:
        return exit_code(list(pool.map(run, names, [cases[name] for name in names])))


if __name__ == "__main__":
    sys.exit(main())
