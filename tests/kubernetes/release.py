"""One Helm release in its own namespace: its pods, their HTTP API and their logs."""

import base64
import json
import os
import re
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

HOSTS = 2
LIMIT = 5
POLICIES = "".join(
    f'[[limit]]\nname = "per-{key}"\nkey = ["{key}"]\nlimit = {LIMIT}\nwindow = "1h"\nhard = true\n'
    for key in ("user", "ip")
)


class Failure(Exception):
    """The scenario cannot go on."""


class NotSent(Failure):
    """The pod did not accept the connection, so it has not counted the request."""


class NoResponse(Failure):
    """The request was sent, so the pod may have counted it."""


@dataclass(frozen=True)
class Pod:
    name: str
    host: str | None
    address: str | None
    container: str | None
    image: str
    cannot_pull: bool
    ready: bool
    terminating: bool

    @classmethod
    def parse(cls, pod: dict[str, Any]) -> "Pod":
        status = pod["status"]
        containers = status.get("initContainerStatuses", []) + status.get("containerStatuses", [])
        specs = pod["spec"].get("initContainers", []) + pod["spec"]["containers"]
        reasons = {it["state"].get("waiting", {}).get("reason") for it in containers}
        terminating = "deletionTimestamp" in pod["metadata"]
        ready = any(it["type"] == "Ready" and it["status"] == "True" for it in status.get("conditions", []))
        return cls(
            name=pod["metadata"]["name"],
            host=pod["spec"].get("nodeName"),
            address=status.get("podIP"),
            container=next((it.get("containerID") for it in containers if it["name"] == "tollgate"), None),
            image=next(it["image"] for it in specs if it["name"] == "tollgate"),
            cannot_pull=bool(reasons & {"ErrImagePull", "ImagePullBackOff"}),
            ready=ready and not terminating,
            terminating=terminating,
        )


class Release:
    def __init__(self, namespace: str, work: Path) -> None:
        self.namespace, self.work = namespace, work
        self.logs = work / "logs" / namespace
        self.logs.mkdir()
        self.workload = self.token = ""
        self._pods: dict[str, Pod] = {}
        self._closed = False
        self.out_of_memory: set[str] = set()
        self._watch = self._start_watch()
        self._watcher = threading.Thread(target=self._follow_pods, daemon=True)
        self._watcher.start()

    def install_daemonset(self, *values: str) -> None:
        """Runs the install command of docs/guide/kubernetes.md."""
        self.workload = "ds/tollgate"
        self._install("service/charts/tollgate", "", *values)

    def install_sidecars(self, replicas: int, small: bool = False) -> None:
        self.workload = "deploy/service"
        files = ("service/charts/tollgate/small-sidecar.yaml",) if small else ()
        self._install("service", "tollgate.", f"replicas={replicas}", files=files)

    def install_service(self, replicas: int, policies: str, *values: str) -> None:
        """Installs sidecars beside a service that responds to requests."""
        self.workload = "deploy/service"
        values = (f"replicas={replicas}", "serve=true", *values)
        self._install("service", "tollgate.", *values, policies=policies)

    def install_previous(self, replicas: int, certificates: str, *extra_values: str) -> None:
        """Installs the previous release: sidecars, or nodes of their own if `replicas` is 0."""
        if not (self.work / "stage/previous").exists():
            raise Failure("set TOLLGATE_PREVIOUS and TOLLGATE_PREVIOUS_CHART")
        self.workload = "deploy/service" if replicas else "ds/tollgate"
        chart, prefix = ("previous", "tollgate.") if replicas else ("previous/charts/tollgate", "")
        values = [f"replicas={replicas}", *extra_values] if replicas else [*extra_values]
        if certificates == "secret":
            self._install(chart, prefix, *values, tag_suffix="-previous")
            return
        self.create_namespace()
        folder = self.logs / "authority"
        run(str(self.work / "stage/tollgate"), "certs", "init", "--cluster=prod", f"--out={folder}")
        for token in "token", "service-token":
            (folder / token).write_text(os.urandom(32).hex())
        secrets = {"authority": "authority.pem authority.key", "cluster": "authority.pem hash.key token service-token"}
        for name, keys in secrets.items():
            files = (f"--from-file={folder / key}" for key in keys.split())
            self.kubectl("create", "secret", "generic", f"tollgate-{name}", *files)
        values.append(f"{prefix}certificates.from=authority")
        run(*self.helm_command("install", chart, prefix, "-previous"), *(f"--set={value}" for value in values))
        self.token = self.read_token("tollgate-cluster")

    def create_namespace(self) -> None:
        with suppress(Failure):
            self.kubectl("create", "namespace", self.namespace)

    def upgrade_service(self, *arguments: str) -> None:
        chart = str(self.work / "stage/service")
        self.helm("upgrade", "tollgate", chart, "--reuse-values", *arguments)

    def helm(self, *arguments: str) -> str:
        return run("helm", "-n", self.namespace, *arguments)

    def install_statefulset(self, values: str, policies: str, replicas: int) -> None:
        self.workload = "sts/tollgate"
        self.create_volumes(replicas)
        (self.work / "stage/values.yaml").write_text(values)
        count = f"statefulset.replicas={replicas}"
        self._install("service/charts/tollgate", "", count, files=("values.yaml",), policies=policies)

    def create_volumes(self, count: int) -> None:
        """The cluster has no provisioner."""
        for number in range(count):
            path = self.work / "state" / f"{self.namespace}-{number}"
            path.mkdir()
            path.chmod(0o777)
            spec = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": str(path)}}
            volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec}
            path.with_suffix(".json").write_text(json.dumps(volume))
            self.kubectl("create", "-f", f"{path}.json")

    def _install(
        self,
        chart: str,
        prefix: str,
        *values: str,
        files: tuple[str, ...] = (),
        policies: str = POLICIES,
        tag_suffix: str = "",
    ) -> None:
        """Creates the Secret with the command that the first attempt prints."""
        command = self.helm_command("install", chart, prefix, tag_suffix, policies)
        command += [*(f"--set={value}" for value in values), *(f"--values={self.work}/stage/{file}" for file in files)]
        try:
            run(*command)
        except Failure as error:
            run("bash", "-c", "\n".join(re.findall(r"^  .*kubectl .*", str(error), re.MULTILINE)))
        run(*command)
        self.token = self.read_token("tollgate-secret")

    def helm_command(
        self, verb: str, chart: str, prefix: str, tag_suffix: str = "", policies: str = POLICIES
    ) -> list[str]:
        stage = self.work / "stage"
        (stage / "policies.toml").write_text(policies)
        repository, tag = (os.environ["TOLLGATE_IMAGE"] + tag_suffix).split(":")
        return [
            *("helm", verb, "tollgate", str(stage / chart), "-n", self.namespace),
            f"--set-string={prefix}image.repository={repository},{prefix}image.tag={tag}",
            f"--set-file={prefix}policies={stage}/policies.toml",
        ]

    def read_token(self, secret: str, key: str = "token") -> str:
        token = self.kubectl("get", "secret", secret, "-o", f"jsonpath={{.data.{key}}}")
        return base64.b64decode(token).decode()

    def service_address(self, name: str) -> str:
        return self.kubectl("get", "service", name, "-o", "jsonpath={.spec.clusterIP}")

    def tollgate(self, pod: Pod, *arguments: str) -> str:
        """Runs a command in the node's container."""
        return self.kubectl("exec", pod.name, "-c", "tollgate", "--", "/tollgate", *arguments)

    def close(self) -> None:
        self._closed = True
        while self._watcher.is_alive():
            self._watch.terminate()
            self._watcher.join(1)
        self.kubectl("delete", "deploy,ds,sts", "--all", "--wait=false")

    def kubectl(self, *arguments: str) -> str:
        return run("kubectl", "-n", self.namespace, *arguments)

    def scale(self, replicas: int) -> None:
        self.kubectl("scale", self.workload, f"--replicas={replicas}")

    def await_rollout(self) -> None:
        self.kubectl("rollout", "status", self.workload, "--timeout=150s")

    def pods(self) -> list[Pod]:
        """All pods, by name."""
        return sorted(self._pods.copy().values(), key=lambda pod: pod.name)

    def ready(self) -> list[Pod]:
        return [pod for pod in self.pods() if pod.ready]

    def await_ready(self, count: int) -> None:
        """Waits until the release has this many pods, and all of them are ready."""

        def problem() -> str | None:
            ready, total = len(self.ready()), len(self.pods())
            return None if ready == total == count else f"{ready} of {total} pods are ready, expected {count}"

        until(problem)

    def await_one_cluster(self, count: int) -> None:
        self.await_ready(count)
        until(self.disagreement, interval=1)

    def disagreement(self) -> str | None:
        """Says why the ready pods are not one stable cluster."""
        pods = self.ready()
        placements = set()
        for pod in pods:
            try:
                view = self.get(pod, "/v1/cluster")
            except Failure as error:
                return str(error)
            active = {member["id"] for member in view["members"] if member["phase"] == "active"}
            if active != {it.name for it in pods}:
                return f"{pod.name} sees {len(active)} active members, not the {len(pods)} ready pods"
            if view["minority"]:
                return f"{pod.name} is in a minority"
            if view["motion"]["slots_in"] or view["motion"]["slots_out"]:
                return f"{pod.name} is still moving slots"
            placements.add(view["placement"])
        return None if len(placements) == 1 else f"the pods have {len(placements)} placements"

    def freeze(self, pod: Pod) -> None:
        """Stops a node without a handoff or a goodbye, as the loss of its host does."""
        self.signal(pod, "STOP")

    def signal(self, pod: Pod, name: str) -> None:
        socket = self.work / "state" / str(pod.host) / "containerd.sock"
        container = str(pod.container).removeprefix("containerd://")
        run("ctr", "--address", str(socket), "--namespace", "k8s.io", "task", "kill", "--signal", name, container)

    def check(self, pod: Pod, key: str, peek: bool = False) -> dict[str, Any]:
        """Returns the decision of the limit `per-user`."""
        body = json.dumps({"attributes": {"user": key}, "peek": peek})
        return self._request(pod, "POST", "/v1/check", body)["limits"][0]

    def fill(self, pod: Pod, keys: range) -> None:
        """Charges each of these new keys once."""
        checks = [{"attributes": {"user": f"filler-{number}"}} for number in keys]
        self._request(pod, "POST", "/v1/checks", json.dumps({"checks": checks}))

    def request(self, pod: Pod, path: str, body: dict[str, Any]) -> dict[str, Any]:
        return self._request(pod, "POST", path, json.dumps(body))

    def get(self, pod: Pod, path: str) -> dict[str, Any]:
        return self._request(pod, "GET", path, None)

    def _request(self, pod: Pod, method: str, path: str, body: str | None) -> dict[str, Any]:
        # A new connection each time tells a request that never arrived from one that lost its response.
        with closing(HTTPConnection(str(pod.address), 7600, timeout=2)) as connection:
            try:
                connection.connect()
            except OSError as error:
                raise NotSent(f"cannot connect to {pod.name}: {error}") from error
            try:
                connection.request(method, path, body, {"authorization": f"Bearer {self.token}"})
                response = connection.getresponse()
                text = response.read()
            except (OSError, HTTPException) as error:
                raise NoResponse(f"{path} on {pod.name}: {error}") from error
        if response.status not in (200, 429):
            raise Failure(f"{path} on {pod.name}: {response.status} {text.decode()}")
        return json.loads(text)

    def _start_watch(self) -> subprocess.Popen[bytes]:
        # Without a version, the watch times out unless the API server's cache of pods catches up with etcd.
        path = f"/api/v1/namespaces/{self.namespace}/pods?watch=true&resourceVersion=0"
        # A hook's pod has no node.
        path += "&labelSelector=tollgate/cluster"
        return subprocess.Popen(["kubectl", "get", "--raw", path], stdout=subprocess.PIPE)

    def _follow_pods(self) -> None:
        """The API server ends a watch that falls behind. A new one repeats the current pods, but no deletions."""
        while True:
            self._read_events()
            self._watch.wait()
            if self._closed:
                return
            self._watch = self._start_watch()
            names = self.kubectl("get", "pods", "-o", "jsonpath={.items[*].metadata.name}").split()
            self._pods = {name: pod for name, pod in self._pods.items() if name in names}

    def _read_events(self) -> None:
        for line in self._watch.stdout or ():
            if not line.endswith(b"\n"):
                return
            event = json.loads(line)
            if event["type"] == "ERROR":
                print(f"   restarting the watch of pods: {event['object'].get('message')}")
                self._watch.terminate()
                return
            pod = Pod.parse(event["object"])
            if b"OOMKilled" in line:
                self.out_of_memory.add(pod.name)
            if event["type"] == "DELETED":
                self._pods.pop(pod.name, None)
                continue
            self._pods[pod.name] = pod
            # The kubelet deletes a pod's log with the pod. A hard link keeps it.
            for log in self.work.glob(f"state/{pod.host}/log/pods/{self.namespace}_{pod.name}_*/tollgate/*.log"):
                with suppress(FileExistsError, FileNotFoundError):
                    os.link(log, self.logs / f"{pod.name}.{log.name}")


def report(text: str) -> None:
    print("   " + text.replace("\n", "\n   "))


def run(*command: str) -> str:
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    except subprocess.TimeoutExpired as error:
        raise Failure(str(error)) from error
    if result.returncode:
        raise Failure(f"{' '.join(command)}: {result.stderr.strip() or result.stdout.strip()}")
    return result.stdout


def until(problem: Callable[[], str | None], seconds: float = 180, interval: float = 0.1) -> None:
    """Polls until `problem` returns None, and fails with its last result after `seconds`."""
    deadline = time.monotonic() + seconds
    while (found := problem()) is not None:
        if time.monotonic() >= deadline:
            raise Failure(f"after {seconds:.0f} s, {found}")
        time.sleep(interval)
