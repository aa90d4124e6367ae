"""An upgrade stops before it harms a node, or can be undone at any point. A full host does not stall it."""

import base64
import json
import os
from collections.abc import Iterator

from load import Load, lost_counts, under_load
from release import HOSTS, POLICIES, Failure, Release, report, run, until

CHART = "service/charts/tollgate"
# The chart's default request, and the share of a host's CPU that `full_host` reserves.
NODE_MILLICORES = 250
FULL = 0.92


def undo_sidecars(release: Release) -> Iterator[str]:
    """Old pods start in a stalled upgrade and after each way back, from a stalled or a finished one."""

    def upgrade(*arguments: str) -> None:
        run(*release.helm_command("upgrade", "service", "tollgate."), "--set=replicas=3", *new_files, *arguments)

    def change(load: Load) -> None:
        upgrade("--set=image=busybox:missing")
        await_stall(release, load)
        replace_a_pod(release, load)
        release.kubectl("rollout", "undo", release.workload)
        await_release(release, load, 3, previous_image())
        replace_a_pod(release, load)
        release.helm("rollback", "tollgate", "1")
        await_release(release, load, 3, previous_image())
        replace_a_pod(release, load)

        # kubectl owns the fields that it has changed, also after the rollback.
        upgrade("--force-conflicts")
        await_release(release, load, 3, new_image())
        release.kubectl("rollout", "undo", release.workload)
        await_release(release, load, 3, previous_image())
        upgrade("--force-conflicts")
        await_release(release, load, 3, new_image())

        # The same between two revisions of this chart.
        new_volume = "--set=tollgate.redis.enabled=true,tollgate.redis.tokenSecret=callers"
        upgrade("--force-conflicts", "--set=image=busybox:missing", new_volume)
        await_stall(release, load)
        replace_a_pod(release, load)
        release.helm("rollback", "tollgate", "1")
        await_release(release, load, 3, previous_image())

    release.install_previous(3, "secret")
    new_files = files_that_old_pods_lack(release, "tollgate.")
    yield from lost_counts(release, under_load(release, 3, change))


def undo_nodes(release: Release, mode: str) -> Iterator[str]:
    """The same for a DaemonSet or StatefulSet. These create old pods only after an undo."""
    values = [f"mode={mode}", *([f"statefulset.replicas={HOSTS}"] if mode == "statefulset" else [])]

    def change(load: Load) -> None:
        upgrade = [*release.helm_command("upgrade", CHART, ""), *(f"--set={value}" for value in values), *new_files]
        # The preflight would stop this upgrade, since it runs the same image.
        missing = ("--set=image.digest=sha256:" + "0" * 64, "--set=preflight=false")
        for undo in ("kubectl", "rollout", "undo", release.workload), ("helm", "rollback", "tollgate", "1"):
            run(*upgrade, *missing, "--force-conflicts")
            await_stall(release, load)
            run(*undo, "-n", release.namespace)
            await_release(release, load, HOSTS, previous_image())
            replace_a_pod(release, load)
            release.await_rollout()
        run(*upgrade, "--force-conflicts")
        await_release(release, load, HOSTS, new_image())

    release.install_previous(0, "secret", *values)
    if mode == "statefulset":
        release.workload = "sts/tollgate"
        release.create_volumes(HOSTS)
    release.await_rollout()
    new_files = files_that_old_pods_lack(release, "")
    yield from lost_counts(release, under_load(release, HOSTS, change))


def full_host(release: Release) -> Iterator[str]:
    """An upgrade of a DaemonSet ends although 92% of each host's CPU is requested, which leaves no room for a node."""

    def change(load: Load) -> None:
        run(*release.helm_command("upgrade", CHART, ""))
        await_release(release, load, HOSTS, new_image())

    release.install_previous(0, "secret")
    release.await_rollout()
    millicores = 1000 * int(release.kubectl("get", "node", "host1", "-o", "jsonpath={.status.allocatable.cpu}"))
    # With many CPUs, 8% would still be room for a node.
    filled = max(int(FULL * millicores), millicores - NODE_MILLICORES + 1)
    resources = {"requests": {"cpu": f"{filled - NODE_MILLICORES}m"}}
    container = {"name": "filler", "image": "busybox:local", "resources": resources}
    labels = {"app": "filler"}
    pod = {"metadata": {"labels": labels}, "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}}
    spec = {"selector": {"matchLabels": labels}, "template": pod}
    file = release.logs / "filler.json"
    filler = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "filler"}, "spec": spec}
    file.write_text(json.dumps(filler))
    release.kubectl("create", "-f", str(file))
    release.kubectl("rollout", "status", "ds/filler", "--timeout=150s")
    report(f"{filled} of each host's {millicores} millicores are requested")
    yield from lost_counts(release, under_load(release, HOSTS, change))


def one_host(release: Release) -> Iterator[str]:
    """A DaemonSet's only node keeps its counts through an upgrade, and through a restart with the manual's strategy."""
    selector = r"daemonset.nodeSelector.kubernetes\.io/hostname=host1"
    surge = "daemonset.updateStrategy.rollingUpdate"

    def change(load: Load) -> None:
        upgrade = [*release.helm_command("upgrade", CHART, ""), f"--set={selector}"]
        run(*upgrade, "--set=settings=min_members = 1")
        await_release(release, load, 1, new_image())
        run(*upgrade, "--set=settings=min_members = 1", f"--set={surge}.maxSurge=100%,{surge}.maxUnavailable=0")
        release.kubectl("rollout", "restart", release.workload)
        await_release(release, load, 1, new_image())

    release.install_daemonset(selector)
    release.await_rollout()
    yield from lost_counts(release, under_load(release, 1, change))
    if "100%" not in release.kubectl("get", release.workload, "-o", "jsonpath={.spec.updateStrategy}"):
        yield "the DaemonSet does not have the chosen strategy"


def preflight(release: Release) -> Iterator[str]:
    """An upgrade that no node could start with, or that would lock callers out, fails and replaces no pod."""
    release.install_previous(0, "authority", "settings=http.require_token = false")
    release.await_rollout()
    release.await_one_cluster(HOSTS)
    pods = release.ready()
    upgrade = release.helm_command("upgrade", CHART, "", policies=POLICIES + "# changed\n")

    def rejects(cause: str, *arguments: str) -> Iterator[str]:
        try:
            run(*upgrade, *arguments)
        except Failure as error:
            if cause not in str(error).removeprefix(" ".join([*upgrade, *arguments])):
                yield f"the error lacks {cause!r}: {error}"
        else:
            raise Failure(f"the upgrade with {arguments} succeeded")

    def set_service_token(token: str | None) -> None:
        data = {"service-token": token and base64.b64encode(token.encode()).decode()}
        release.kubectl("patch", "secret", "tollgate-cluster", "--patch", json.dumps({"data": data}))

    closed = "--set=settings=http.require_token = true"
    service_token = release.read_token("tollgate-cluster", "service-token")
    set_service_token(None)
    yield from rejects("callers have none", closed)
    set_service_token(service_token)
    yield from rejects("min_membres", "--set=settings=min_membres = 2")
    yield from rejects("/absent: cannot be read", '--set=settings=http.service_token_file = "/absent"')
    yield from rejects("tollgate-preflight", "--set=image.digest=sha256:" + "0" * 64, "--timeout=15s")
    policies = release.kubectl("get", "configmap", "tollgate-policies", "-o", "yaml")
    if release.ready() != pods or "# changed" in policies:
        yield "a failed upgrade changed the release"

    run(*upgrade, closed)
    if f"image: {previous_image()}" not in release.helm("get", "hooks", "tollgate"):
        yield "the running release did not check the new policies"
    release.await_rollout()
    release.await_one_cluster(HOSTS)
    release.token = service_token
    release.check(release.ready()[0], "service")


def files_that_old_pods_lack(release: Release, prefix: str) -> list[str]:
    """Returns Helm's arguments for a node.toml with which an old pod could not start, for lack of a volume."""
    release.kubectl("create", "secret", "generic", "callers", f"--from-literal=token={os.urandom(32).hex()}")
    return [f"--set={prefix}http.serviceTokenSecret=callers"]


def await_stall(release: Release, load: Load) -> None:
    until(lambda: None if any(pod.cannot_pull for pod in release.pods()) else "no pod waits for its image")
    load.await_exhausted(10)
    report("stalled")


def replace_a_pod(release: Release, load: Load) -> None:
    """Deletes a ready pod, and waits for another with its image."""
    before = release.ready()
    victim = before[0]
    release.kubectl("delete", "pod", victim.name)

    def problem() -> str | None:
        alike = [pod for pod in release.ready() if pod.image == victim.image and pod.container != victim.container]
        return None if len(alike) == len(before) else f"{victim.name} has no ready replacement"

    until(problem)
    load.await_exhausted(10)
    report(f"replaced a pod of {victim.image}")


def await_release(release: Release, load: Load, count: int, image: str) -> None:
    """Waits until the rollout has ended, and all pods run this image."""
    release.await_rollout()
    until(lambda: next((f"{pod.name} runs {pod.image}" for pod in release.pods() if pod.image != image), None))
    release.await_one_cluster(count)
    load.await_exhausted(10)
    report(f"all pods run {image}")


def new_image() -> str:
    return os.environ["TOLLGATE_IMAGE"]


def previous_image() -> str:
    return new_image() + "-previous"
