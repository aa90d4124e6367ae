"""A service outlives a crash of its sidecars and a typo in their policy."""

import threading
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Self

from release import LIMIT, Failure, Release, until

POLICIES = f"""
[[limit]]
name = "per-user"
key = ["user"]
limit = {LIMIT}
window = "30d"

[[limit]]
name = "login"
key = ["ip"]
limit = 1
window = "1m"
ban = {{ after = 1, for = "1h" }}
"""
USERS = [f"user-{number}" for number in range(20)]
# The time from the restart of a container to the readiness of its pod.
RESUME_SECONDS = 5


def status_of(address: str, user: str) -> int | None:
    try:
        with closing(HTTPConnection(address, 8080, timeout=3)) as connection:
            connection.request("GET", f"/?{user}")
            return connection.getresponse().status
    except (OSError, HTTPException):
        return None


class Requests:
    """Sends ten requests a second to an address, and keeps the times of those without a response."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.sent = self._streak = 0
        self.failed_at: list[float] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._work)

    def __enter__(self) -> Self:
        until(lambda: None if status_of(self.address, "visitor") else "the service does not respond")
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def await_responses(self, count: int) -> None:
        """Waits for this many responses in a row. A Service's rules lag behind its pods' readiness."""
        self._streak = 0
        until(lambda: None if self._streak >= count else "the service does not respond")

    def _work(self) -> None:
        while not self._stop.wait(0.1):
            self.sent += 1
            self._streak += 1
            if status_of(self.address, "visitor") not in (200, 429):
                self._streak = 0
                self.failed_at.append(time.monotonic())


def crash(release: Release, replicas: int) -> Iterator[str]:
    """After SIGKILL of every sidecar, the pods are soon ready, with quotas, overrides and bans."""
    release.install_service(replicas, POLICIES)
    release.await_one_cluster(replicas)
    pods = release.ready()
    service = release.service_address("service")
    until(lambda: "responses are degraded" if release.check(pods[0], "a", True)["degraded"] else None)
    release.tollgate(pods[0], "overrides", "set", "--limit=per-user", "--value=500", "user=vip")
    for _ in range(3):
        release.request(pods[0], "/v1/check", {"attributes": {"ip": "192.0.2.1"}})
    for user in USERS:
        until(lambda user=user: None if status_of(service, user) == 429 else f"{user} is admitted", interval=0)
    if "would lose quotas, overrides" not in release.tollgate(pods[0], "status", "--strict"):
        yield "status does not say what a stop of all nodes would lose"

    # A crash may lose the last write interval, so wait for a write that began after the last change.
    def unsaved() -> str | None:
        ages = [release.get(pod, "/v1/cluster")["persistence"]["last_write_age_ms"] for pod in pods]
        return None if min(ages) > 2000 else f"the last writes were {ages} ms ago"

    until(unsaved)
    restarted_at: dict[str, float] = {}
    ready_at: dict[str, float] = {}

    def not_resumed() -> str | None:
        for old, new in zip(pods, release.pods(), strict=True):
            if new.container != old.container:
                restarted_at.setdefault(new.name, time.monotonic())
                if new.ready:
                    ready_at.setdefault(new.name, time.monotonic())
        return None if len(ready_at) == replicas else f"{len(ready_at)} pods have resumed"

    with Requests(str(pods[0].address)) as direct, Requests(service) as balanced:
        for pod in pods:
            release.signal(pod, "KILL")
        until(not_resumed, interval=0.02)
        balanced.await_responses(30)
    slowest = max(ready_at[name] - restarted_at[name] for name in ready_at)
    outage = balanced.failed_at[-1] - balanced.failed_at[0] if balanced.failed_at else 0
    print(f"   ready {slowest:.1f} s after the restart; the Service had no pod for {outage:.1f} s")
    if slowest > RESUME_SECONDS:
        yield f"a pod took {slowest:.1f} s to become ready"
    if direct.failed_at:
        yield f"the service's own port failed {len(direct.failed_at)} of {direct.sent} requests"
    if admitted := [user for user in USERS if status_of(service, user) != 429]:
        yield f"{len(admitted)} of {len(USERS)} spent quotas were lost"
    for pod in release.ready():
        if release.check(pod, "vip", True)["limit"] != 500:
            yield f"{pod.name} has lost the override"
        login = release.request(pod, "/v1/check", {"attributes": {"ip": "192.0.2.1"}})
        if login.get("reason") != "banned":
            yield f"{pod.name} has lost the ban: {login}"


def typo(release: Release) -> Iterator[str]:
    """The preflight rejects an invalid policy and names its line, so new pods still start."""
    release.install_service(2, POLICIES)
    release.await_one_cluster(2)
    file = release.work / "stage/edited.toml"
    with Requests(release.service_address("service")) as requests:
        file.write_text(POLICIES.replace('window = "30d"', 'windwo = "30d"'))
        try:
            release.upgrade_service(f"--set-file=tollgate.policies={file}")
            yield "the upgrade succeeded"
        except Failure as error:
            if "policies.toml:6" not in str(error) or "windwo" not in str(error):
                yield f"the error does not name the line: {error}"
        release.scale(3)
        release.await_one_cluster(3)
        file.write_text(POLICIES.replace("30d", "31d"))
        release.upgrade_service(f"--set-file=tollgate.policies={file}", "--set=replicas=3")
    if "31d" not in release.kubectl("get", "configmap", "tollgate-policies", "-o", "yaml"):
        yield "the corrected policy was not installed"
    if requests.failed_at:
        yield f"{len(requests.failed_at)} of {requests.sent} requests failed"
    chart = str(release.work / "stage/service/charts/tollgate")
    try:
        release.helm("install", "second", chart, "--set=name=second,secrets.existing=tollgate-secret")
        yield "a second release with the same cluster name was installed"
    except Failure as error:
        if "already has cluster=prod" not in str(error):
            yield f"the second release failed for another reason: {error}"
