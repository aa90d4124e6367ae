"""Deploys, rolls out, scales and loses Tollgate pods under load, behind a DNS cache of 30 s.

tests/kubernetes/run starts the cluster and runs this file inside it.
"""

import argparse
import json
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import combinations
from pathlib import Path

import billing
import sidecar_faults
import stalls
from load import Key, Load, lost_counts, under_load
from release import HOSTS, POLICIES, Failure, Pod, Release, report, run, until

# A scenario yields each expectation that it finds violated, and raises Failure if it cannot go on.
Problems = Iterator[str]

SMALL_KEYS_PER_POD = 40_000


def install(release: Release) -> Problems:
    """The install and verify commands of docs/guide/kubernetes.md show every node at once."""
    start = time.monotonic()
    release.install_daemonset()
    release.await_rollout()
    tollgate = ("exec", "ds/tollgate", "--", "/tollgate")
    status = release.kubectl(*tollgate, "status")
    release.kubectl(*tollgate, "overrides", "list")
    seconds = time.monotonic() - start
    release.kubectl(*tollgate, "check", "ip=203.0.113.7")
    report(f"rolled out after {seconds:.0f} s\n{status.rstrip()}")
    rows = [set(line.split()) for line in status.splitlines()]
    for pod in release.pods():
        if not any({pod.name, "active", pod.host} <= row for row in rows):
            yield f"status does not show {pod.name} as active in the zone {pod.host}"
    release.await_one_cluster(HOSTS)


def first_start(release: Release, replicas: int) -> Problems:
    """A first install stops being degraded once ownership is confirmed, long before an unreachable seed would expire."""

    def marked() -> str | None:
        checks = [release.check(pod, f"first-{number}", True) for pod in release.ready() for number in range(20)]
        return "responses are degraded" if any(check["degraded"] for check in checks) else None

    release.install_sidecars(replicas)
    release.await_ready(replicas)
    ready = time.monotonic()
    try:
        until(marked, seconds=60)
    except Failure as error:
        yield str(error)
    else:
        report(f"unmarked {time.monotonic() - ready:.1f} s after readiness")


def rollouts(release: Release, replicas: int) -> Problems:
    """Three rollouts in a row keep every count."""
    release.install_sidecars(replicas)
    yield from stays_exact(release, replicas, lambda _: restart(release, times=3))


def small(release: Release, replicas: int = 4) -> Problems:
    """The small values hold their documented number of keys through a rollout."""
    release.install_sidecars(replicas, small=True)
    release.await_one_cluster(replicas)
    keys, batch = replicas * SMALL_KEYS_PER_POD, 100
    for first in range(0, keys, batch):
        release.fill(release.ready()[0], range(first, first + batch))
    load = under_load(release, replicas, lambda _: restart(release, times=1))
    # All pods copy their keys on the same CPUs, so a check can fail over. It must then be marked, and counted.
    yield from lost_counts(release, load)
    sample = [release.check(release.ready()[0], f"filler-{number}")["used"] for number in range(0, keys, 199)]
    if wrong := len(sample) - sample.count(2):
        yield f"{wrong} of {len(sample)} sampled keys have a wrong count"
    if release.out_of_memory:
        yield f"killed for memory: {sorted(release.out_of_memory)}"


def daemonset(release: Release) -> Problems:
    """A restart of the DaemonSet keeps every count. Its zones come from the hosts' labels."""
    release.install_daemonset("zone.label=topology.kubernetes.io/zone")
    # Kubernetes replaces all pods at once that have been ready for less than `minReadySeconds`.
    release.await_rollout()
    yield from stays_exact(release, HOSTS, lambda _: restart(release, times=1))
    members = release.get(release.ready()[0], "/v1/cluster")["members"]
    zones = {member.get("zone") for member in members}
    if zones != {"zone1", "zone2"}:
        yield f"the members' zones are {zones}"


def scale(release: Release) -> Problems:
    """Scaling from 2 to 8 and back keeps every count."""

    def out_and_in(load: Load) -> None:
        release.scale(8)
        release.await_ready(8)
        load.await_exhausted(10)
        release.scale(2)

    release.install_sidecars(2)
    yield from stays_exact(release, 2, out_and_in)


def upgrade(release: Release) -> Problems:
    """An upgrade of sidecars with the same values, the crash of an old node, a rollout and scaling keep every count."""

    def change(load: Load) -> None:
        tag = os.environ["TOLLGATE_IMAGE"].split(":")[1]
        release.kubectl("rollout", "pause", release.workload)
        release.upgrade_service(f"--set-string=tollgate.image.tag={tag}")
        old = release.ready()[0]
        # This makes the kubelet refresh the pod's files, which the old release must still be able to read.
        release.kubectl("annotate", "pod", old.name, "refresh=now")
        load.await_exhausted(10)
        release.signal(old, "TERM")
        until(lambda: None if release.ready()[0].name == old.name and release.ready()[0] != old else "no restart")
        release.await_one_cluster(3)
        release.kubectl("rollout", "resume", release.workload)
        release.await_rollout()
        release.await_one_cluster(3)
        restart(release, times=1)
        for replicas in (6, 1, 3):
            release.scale(replicas)
            release.await_ready(replicas)
            load.await_exhausted(10)

    release.install_previous(3, "secret")
    service_token = release.read_token("tollgate-secret", "service-token")
    yield from stays_exact(release, 3, change)
    if release.read_token("tollgate-secret") != release.token:
        yield "the upgrade changed the cluster's Secret"
    release.token = service_token
    release.request(release.ready()[0], "/v1/reserve", {"attributes": {"user": "service"}})


def upgrade_external_ca(release: Release) -> Problems:
    """A DaemonSet with an external CA keeps that and its counts, although the upgrade's values do not name it."""

    def change(_: Load) -> None:
        run(*release.helm_command("upgrade", "service/charts/tollgate", ""))
        release.await_rollout()

    release.install_previous(0, "authority")
    release.await_rollout()
    yield from stays_exact(release, HOSTS, change)


def kustomize(release: Release) -> Problems:
    """The commands of deploy/kustomize/README.md give a plain Deployment ready pods that share one count."""
    component, folder = Path(__file__).parents[2] / "deploy/kustomize", release.logs
    secret, kustomization = re.findall(r"```\w+\n(.*?)```", (component / "README.md").read_text(), re.DOTALL)
    shutil.copytree(component, folder / "tollgate")
    repository, tag = os.environ["TOLLGATE_IMAGE"].split(":")
    kustomization = kustomization.replace("REGISTRY/tollgate", f"{repository}, newTag: '{tag}'")
    (folder / "kustomization.yaml").write_text(kustomization + "namePrefix: my-\n")
    (folder / "policies.toml").write_text(POLICIES)
    create = ("create", "deployment", "service", "--image=busybox:local", "--replicas=3", "--dry-run=client", "-oyaml")
    (folder / "deployment.yaml").write_text(release.kubectl(*create))
    release.create_namespace()
    run("bash", "-c", secret)
    release.kubectl("apply", "-k", str(folder))
    release.workload, release.token = "deploy/my-service", release.read_token("tollgate-secret")
    yield from stays_exact(release, 3, lambda _: restart(release, times=1))
    reserve = """wget -q -O - --header "Authorization: Bearer $TOLLGATE_TOKEN" --header 'Content-Type: application/json' \\
        --post-data '{"attributes": {"user": "own"}}' $TOLLGATE_URL/v1/reserve"""
    used = [
        json.loads(release.kubectl("exec", pod.name, "-c", "busybox", "--", "sh", "-c", reserve))["limits"][0]["used"]
        for pod in release.ready()
    ]
    if used != [1, 2, 3]:
        yield f"the services see the counts {used}"


def restart(release: Release, times: int) -> None:
    for _ in range(times):
        start, old = time.monotonic(), {pod.name for pod in release.pods()}
        release.kubectl("rollout", "restart", release.workload)
        release.await_rollout()
        report(f"rolled out in {time.monotonic() - start:.0f} s")
        until(lambda old=old: "an old pod is ready" if old & {pod.name for pod in release.ready()} else None)


def stays_exact(release: Release, pods: int, change: Callable[[Load], None]) -> Problems:
    """Every key is admitted exactly up to its limit through a change, apart from marked responses."""
    load = under_load(release, pods, change)
    if over := [key.name for key in load.keys if key.unmarked_excess]:
        yield f"{len(over)} keys were admitted unmarked beyond their limit, such as {over[0]}"
    if short := [key.name for key in load.keys if key.short > key.degraded]:
        yield f"{len(short)} keys were refused below their limit, such as {short[0]}"


def cold_start(release: Release, replicas: int = 36) -> Problems:
    """Many pods on two hosts form one cluster from zero. COLD_STARTS sets how often, by default three times."""
    release.install_sidecars(0)
    for attempt in range(1, int(os.environ.get("COLD_STARTS", "3")) + 1):
        with Load(release, f"start{attempt}") as load:
            start = time.monotonic()
            release.scale(replicas)
            release.await_ready(replicas)
            ready = time.monotonic() - start
            report(f"start {attempt}: {replicas} pods ready after {ready:.0f} s")
            until(release.disagreement, interval=2)
            report(f"start {attempt}: one cluster after {time.monotonic() - start:.0f} s")
            load.await_exhausted(10)
        load.exhaust(load.keys)
        report(f"start {attempt}: {load.summary()}")
        # So many pods starting on one machine can miss the deadline, but those responses are marked.
        if load.total("unmarked_excess"):
            yield f"start {attempt} admitted {load.total('unmarked_excess')} unmarked checks beyond the limits"
        load.await_exact()
        release.scale(0)
        release.await_ready(0)


def lose(release: Release, lost: int, replicas: int) -> Problems:
    """Replacements restore the majority, and only the slots that lost both copies stay degraded."""
    release.install_sidecars(replicas)
    release.await_one_cluster(replicas)
    pods = release.ready()
    used, unused = [Key(f"used-{number}") for number in range(60)], [f"new-{number}" for number in range(60)]
    copies = {}
    for key in [key.name for key in used] + unused:
        counter = release.get(pods[0], f"/v1/keys?limit=per-user&attr.user={key}")
        copies[key] = {counter["owner"], counter["standby"]}

    def keys_only_on(victims: tuple[Pod, ...]) -> set[str]:
        return {key for key, nodes in copies.items() if nodes <= {pod.name for pod in victims}}

    # The worst loss: the pods that share the most keys or else the lowest name, which breaks a tie for the majority.
    victims = max(combinations(pods, lost), key=lambda victims: len(keys_only_on(victims)))
    gone = keys_only_on(victims)
    kept = copies.keys() - gone
    if lost > 1 and not gone:
        raise Failure("no key has both copies on the lost pods")

    def wrong(keys: set[str], field: str, expected: bool, peek: bool) -> str | None:
        answers = [release.check(pod, key, peek)[field] for pod in release.ready() for key in keys]
        count = answers.count(not expected)
        return f"{field} is {not expected} in {count} of {len(answers)} responses" if count else None

    with Load(release) as load:
        load.exhaust(used)
        load.await_exhausted(10)
        start = time.monotonic()
        for pod in victims:
            release.freeze(pod)
        release.kubectl("delete", "pod", "--force", "--grace-period=0", *(pod.name for pod in victims))
        until(lambda: "a lost pod is still listed" if set(victims) & set(release.pods()) else None)
        release.await_ready(replicas)
        ready = time.monotonic()
        report(f"replacements ready after {ready - start:.0f} s; {len(gone)} of {len(copies)} keys lost both copies")
        try:
            until(lambda: release.disagreement() or wrong(kept, "degraded", False, True), interval=1)
            report(f"recovered {time.monotonic() - ready:.0f} s later")
        except Failure as error:
            yield f"not recovered {error}"
        if problem := wrong(kept & {key.name for key in used}, "allowed", False, False):
            yield f"exhausted keys that kept a copy: {problem}"
        if problem := wrong(kept, "degraded", False, False):
            yield f"keys that kept a copy: {problem}"
        # A successor in the owner's zone keeps a third copy, so some of these keys keep their counts unmarked.
        marked = {key for key in gone if wrong({key}, "degraded", False, True)}
        if gone and not marked:
            yield "no key that lost both copies is marked"
        if problem := wrong(marked, "degraded", True, False):
            yield f"keys that lost every copy: {problem}"
        if problem := wrong((gone - marked) & {key.name for key in used}, "allowed", False, False):
            yield f"exhausted keys that are not marked: {problem}"
    report(f"{load.total('degraded')} of {load.responses()} responses degraded in all")


def stop_all(release: Release) -> Problems:
    """Nodes that all stop together keep refusing exhausted keys until they exit."""
    release.install_sidecars(3)
    release.await_one_cluster(3)
    with Load(release, targets=release.pods) as load:
        load.await_exhausted(20)
        release.scale(0)
        until(lambda: "a pod is still ready" if release.ready() else None)
        before = load.responses()
        release.await_ready(0)
    responses, readmitted = load.responses() - before, load.total("readmitted")
    report(f"{responses} responses while stopping, {load.total('degraded')} degraded, {readmitted} admitted again")
    if not responses:
        yield "no node responded while it was stopping"
    if readmitted:
        yield f"exhausted keys were admitted {readmitted} times"


SCENARIOS: dict[str, Callable[[Release], Problems]] = {
    "install": install,
    "first-1": partial(first_start, replicas=1),
    "first-3": partial(first_start, replicas=3),
    "rollout-1": partial(rollouts, replicas=1),
    "rollout-2": partial(rollouts, replicas=2),
    "rollout-8": partial(rollouts, replicas=8),
    "small": small,
    "daemonset": daemonset,
    "scale": scale,
    "upgrade": upgrade,
    "upgrade-ca": upgrade_external_ca,
    "undo": stalls.undo_sidecars,
    "undo-daemonset": partial(stalls.undo_nodes, mode="daemonset"),
    "undo-statefulset": partial(stalls.undo_nodes, mode="statefulset"),
    "full-host": stalls.full_host,
    "one-host": stalls.one_host,
    "preflight": stalls.preflight,
    "kustomize": kustomize,
    "crash-1": partial(sidecar_faults.crash, replicas=1),
    "crash-3": partial(sidecar_faults.crash, replicas=3),
    "typo": sidecar_faults.typo,
    "lose-1-of-2": partial(lose, lost=1, replicas=2),
    "lose-2-of-3": partial(lose, lost=2, replicas=3),
    "stop-all": stop_all,
    "billing": billing.through_chart,
    "paid-api": billing.paid_api,
    "cold-start": cold_start,
}


def passes(name: str) -> bool:
    print(f"== {name}")
    start = time.monotonic()
    release = Release("shop" if name == "kustomize" else name, Path(os.environ["K8S_WORK"]))
    problems = []
    try:
        for problem in SCENARIOS[name](release):
            problems.append(problem)
            report(f"FAILED: {problem}")
    except Failure as error:
        problems.append(str(error))
        report(f"FAILED: {error}")
    if problems:
        save_state(release)
        report(f"logs: {release.logs}")
    release.close()
    if not problems:
        shutil.rmtree(release.logs)
    print(f"== {name}: {'FAILED' if problems else 'passed'} in {time.monotonic() - start:.0f} s")
    return not problems


def save_state(release: Release) -> None:
    with suppress(Failure):
        (release.logs / "kubernetes.txt").write_text(release.kubectl("get", "pods,events", "-o", "wide"))
    for pod in release.pods():
        with suppress(Failure):
            (release.logs / f"{pod.name}.json").write_text(json.dumps(release.get(pod, "/v1/cluster"), indent=1))


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/kubernetes/run", description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help=f"{', '.join(SCENARIOS)} (default: all)")
    parser.add_argument("--shard", default="1/1", metavar="I/N", help="runs every Nth scenario, from the Ith on")
    parser.add_argument("--list", action="store_true", help="only prints the selected scenarios")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if name not in SCENARIOS]:
        parser.error(f"unknown scenario {unknown[0]}; choose from: {', '.join(SCENARIOS)}")
    first, step = map(int, arguments.shard.split("/"))
    names = list(dict.fromkeys(arguments.names or SCENARIOS))[first - 1 :: step]
    if not names:
        parser.error(f"shard {arguments.shard} is empty")
    if arguments.list:
        print(*names, sep="\n")
        return 0
    results = [passes(name) for name in names]
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
