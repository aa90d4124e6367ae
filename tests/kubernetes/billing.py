"""The billing recipe of deploy/billing: its Express receiver, customers' checks, and what must arrive.

The scenario `billing` runs it through the chart. To run it on three local nodes instead:

    python3 tests/kubernetes/billing.py BINARY [CUSTOMERS]
"""

import base64
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from release import Failure, Release, run, until

ROOT = Path(__file__).resolve().parents[2]
RECIPE = ROOT / "deploy/billing"
PAID_API = ROOT / "examples/paid-api"
NODES = 3
SIZES = {"free": 100, "pro": 1000, "enterprise": None}
POLICIES = """
[[limit]]
name = "quota"
key = ["customer"]
algorithm = "fixed-window"
window = "3660d"
limit = { by = "plan", values = { free = 100, pro = 1000, enterprise = "unlimited" }, default = 100 }
notify_at = [0.8, 1.0]
meter = true
"""
Address = tuple[str, int]


class Customers:
    """Sends checks, and keeps its own account of their units and notices."""

    def __init__(self, count: int) -> None:
        self.plans = {f"customer-{number}": list(SIZES)[number % 3] for number in range(count)}
        self.token = ""
        self.units: Counter[str] = Counter()
        self.notices: set[tuple[str, float]] = set()
        # A node that the machine stalls causes a failover. That can change a count, but never the usage.
        self.failed_over: set[str] = set()

    def use_quarter(self, nodes: list[Address]) -> None:
        """Charges each customer a quarter of its plan."""
        checks: list[dict[str, Any]] = [
            {"attributes": {"customer": name, "plan": plan}, "cost": (SIZES[plan] or 5000) // 4}
            for name, plan in self.plans.items()
        ]
        for turn, first in enumerate(range(0, len(checks), 50)):
            batch = checks[first : first + 50]
            results = request(nodes[turn % len(nodes)], "/v1/checks", {"checks": batch}, self.token)["results"]
            for check, result in zip(batch, results, strict=True):
                self.account(check["attributes"]["customer"], check["cost"], result)

    def account(self, name: str, cost: int, result: dict[str, Any]) -> None:
        if "limits" not in result:
            raise Failure(f"the check of {name} failed: {result}")
        self.units[name] += cost if result["allowed"] else 0
        for limit in result["limits"]:
            if limit["degraded"] or limit["decided_by"] != "owner":
                self.failed_over.add(name)
            if name not in self.failed_over and not (limit["allowed"] and limit["used"] == self.units[name]):
                raise Failure(f"{name} has used {self.units[name]} units, but the response is {result}")
            if limit["decided_by"] != "fallback":
                reached = limit["used"] / limit["limit"] if limit["allowed"] else 1
                self.notices.update((name, share) for share in (0.8, 1) if share <= reached)

    def problem(self, binary: str, received: Path) -> str | None:
        """What the receiver's file lacks, once each customer has used four quarters."""
        command = [binary, "usage", "--json", "--by=period", str(received)]
        usage = subprocess.run(command, capture_output=True, text=True, check=False)
        if usage.returncode:
            return f"usage exited with {usage.returncode}: {usage.stderr[:2000]}"
        billed = {row["attributes"]["customer"]: row["tiers"] for row in json.loads(usage.stdout)["rows"]}
        if wrong := [name for name, plan in self.plans.items() if billed.get(name) != {plan: self.units[name]}]:
            return f"{len(wrong)} invoices are wrong, such as {billed.get(wrong[0])} for {self.units[wrong[0]]} units"
        events = [event for line in received.read_text().split("\n")[:-1] if line for event in json.loads(line)]
        thresholds = (event for event in events if event["type"] == "tollgate.threshold")
        notices = {(event["subject"], event["data"]["threshold"]) for event in thresholds}
        if notices != self.notices:
            return f"{len(self.notices - notices)} notices are missing, and {len(notices - self.notices)} are false"
        if len(self.failed_over) > len(self.plans) // 4:
            return f"checks of {len(self.failed_over)} customers failed over; the machine is too busy"
        print(f"   {self.units.total()} units of {len(billed)} customers and {len(notices)} notices arrived")
        print(f"   checks of {len(self.failed_over)} customers failed over")
        return None


def request(address: Address, path: str, body: dict[str, Any] | None = None, token: str = "") -> dict[str, Any]:
    try:
        with closing(HTTPConnection(*address, timeout=30)) as connection:
            headers = {"authorization": f"Bearer {token}"} if token else {}
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            text = response.read()
    except (OSError, HTTPException) as error:
        raise Failure(f"{path} on {address}: {error}") from error
    if response.status != 200:
        raise Failure(f"{path} on {address}: {response.status} {text.decode()}")
    return json.loads(text)


@contextmanager
def receiver(folder: Path, host: str) -> Iterator[str]:
    """Runs the recipe's receiver with a private CA, and yields the recipe's values for it."""
    (folder / "webhook.secret").write_text(f"whsec_{base64.b64encode(os.urandom(32)).decode()}\n")
    new = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
    run(*new, "-subj", "/CN=ca", "-keyout", f"{folder}/ca.key", "-out", f"{folder}/ca.crt")
    run(
        *(*new, "-subj", "/CN=billing", "-keyout", f"{folder}/tls.key", "-out", f"{folder}/tls.crt"),
        *("-CA", f"{folder}/ca.crt", "-CAkey", f"{folder}/ca.key"),
        *("-addext", f"subjectAltName=IP:{host}", "-addext", "basicConstraints=CA:FALSE"),
    )
    command = ["node", str(RECIPE / "receiver.js"), host, "0"]
    environment = {"NODE_PATH": "/usr/share/nodejs", **os.environ}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE) as process:
        try:
            if not (line := process.stdout and process.stdout.readline()):
                raise Failure("the receiver did not start; it needs Node and Express")
            port = json.loads(line)["port"]
            values = (RECIPE / "values.yaml").read_text().replace("port: 443", f"port: {port}")
            values = values.replace("billing.example.com", f"{host}:{port}")
            # The machine is shared, and a check that fails over is not exact.
            yield values.replace("# events.webhook_ca_file", "check_deadline_ms = 5000\n  events.webhook_ca_file")
        finally:
            process.terminate()


def roll_out(customers: Customers, addresses: Callable[[], list[Address]], replace: Callable[[int], None]) -> None:
    """Replaces each node in a StatefulSet's order, with checks before and after."""
    customers.use_quarter(addresses())
    for number in reversed(range(NODES)):
        replace(number)
        customers.use_quarter(addresses())


@contextmanager
def installed_recipe(release: Release, policies: str) -> Iterator[None]:
    """Afterwards, `events.jsonl` in the release's log folder has all usage."""
    folder = release.logs
    # Pods reach this process at the API server's address.
    with receiver(folder, "10.200.0.100") as values:
        release.kubectl("create", "namespace", release.namespace)
        files = (f"--from-file=secret={folder}/webhook.secret", f"--from-file={folder}/ca.crt")
        release.kubectl("create", "secret", "generic", "tollgate-webhook", *files)
        release.install_statefulset(values, policies, NODES)
        release.await_one_cluster(NODES)
        yield
        # A node that stops does not wait for the end of the hour.
        release.scale(0)
        release.await_ready(0)


def paid_api(release: Release) -> Iterator[str]:
    """The requests of the paid API's guide give its invoice, so the failed calls were refunded."""
    port = free_port(socket.SOCK_STREAM)

    def status_of(path: str, key: str = "") -> int | None:
        with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request("GET", path, headers={"x-api-key": key})
            return connection.getresponse().status
        return None

    with installed_recipe(release, (PAID_API / "policies.toml").read_text()):
        environment = os.environ | {
            "PYTHONPATH": str(ROOT / "clients/python/src"),
            "TOLLGATE_URL": f"http://{release.service_address('tollgate-http')}:7600",
            "TOLLGATE_TOKEN": release.read_token("tollgate-secret", "service-token"),
        }
        command = ["frameworks-python", "-m", "uvicorn", "app:app", f"--port={port}", "--log-level=error"]
        with subprocess.Popen(command, cwd=PAID_API, env=environment) as service:
            try:
                until(lambda: None if status_of("/") else "the service does not respond")
                for key, last in (("key-acme", 429), ("key-globex", 200)):
                    statuses = [status_of(f"/v1/reports/{report}", key) for report in "x12345"]
                    if statuses != [422, 200, 200, 200, 200, last]:
                        yield f"{key} got {statuses}"
            finally:
                service.terminate()
    binary, received = release.work / "stage/tollgate", release.logs / "events.jsonl"
    usage = run(str(binary), "usage", "--by=period", "--json", str(received))
    invoice = subprocess.check_output([sys.executable, PAID_API / "invoice.py"], input=usage, text=True)
    if not re.fullmatch(r"customer.*\nglobex,.*,125,0,0\.00\nacme,.*,100,0,0\.00\n", invoice):
        yield f"the invoice is {invoice}"


def through_chart(release: Release) -> Iterator[str]:
    """The image posts every unit and notice of 5,000 customers to Express over HTTPS, through a rollout."""
    folder = release.logs
    customers = Customers(5000)

    def update_from(ordinal: int) -> None:
        patch = {"spec": {"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": ordinal}}}}
        release.kubectl("patch", release.workload, "-p", json.dumps(patch))

    def replace(ordinal: int) -> None:
        old = release.pods()[ordinal].container
        update_from(ordinal)
        until(lambda: "the old pod runs" if old in {pod.container for pod in release.pods()} else None, 120)
        release.await_one_cluster(NODES)

    with installed_recipe(release, POLICIES):
        customers.token = release.read_token("tollgate-secret", "service-token")
        update_from(NODES)
        release.kubectl("rollout", "restart", release.workload)
        roll_out(customers, lambda: [(str(pod.address), 7600) for pod in release.ready()], replace)
    if problem := customers.problem(str(release.work / "stage/tollgate"), folder / "events.jsonl"):
        yield problem


def free_port(kind: socket.SocketKind) -> int:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def on_local_nodes(binary: str, folder: Path, customers: Customers) -> str | None:
    addresses = [("127.0.0.1", free_port(socket.SOCK_STREAM)) for _ in range(NODES)]
    seeds = [f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}" for _ in range(NODES)]
    (folder / "policies.toml").write_text(POLICIES)
    (folder / "secret").write_text(os.urandom(32).hex())

    def start(number: int) -> subprocess.Popen[bytes]:
        command = [binary, "node", "--until-stdin-ends", f"--config={folder}/n{number}.toml"]
        return stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE))

    def disagreement() -> str | None:
        try:
            views = [request(address, "/v1/cluster") for address in addresses]
        except Failure as error:
            return str(error)
        phases = [member["phase"] for view in views for member in view["members"]]
        return None if phases == ["active"] * NODES**2 else f"the members are {phases}"

    def replace(number: int) -> None:
        nodes[number].communicate()
        nodes[number] = start(number)
        until(disagreement, 60)

    with receiver(folder, "127.0.0.1") as values, ExitStack() as stack:
        settings = textwrap.dedent(re.findall(r"settings: \|\n((?:  .*\n)+)", values)[0])
        for number, (host, port) in enumerate(addresses):
            (folder / f"n{number}.toml").write_text(
                f'node_id = "n{number}"\ndata_dir = "n{number}"\nsecret_file = "secret"\nseeds = {seeds}\n'
                f'http.listen = "{host}:{port}"\nquic.listen = "{seeds[number]}"\nlog.level = "error"\n'
                'persistence.interval = "1s"\n'
                f'events.webhook_secret_file = "webhook.secret"\n{settings.replace("/etc/tollgate/events/", "")}'
            )
        nodes = [start(number) for number in range(NODES)]
        until(disagreement, 60)
        roll_out(customers, lambda: addresses, replace)
        for node in nodes:
            node.terminate()
    return customers.problem(binary, folder / "events.jsonl")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        sys.exit(on_local_nodes(sys.argv[1], Path(work), Customers(int(sys.argv[2]) if sys.argv[2:] else 5000)))
