"""The three nodes that all cases share."""

import json
import os
import re
import selectors
import signal
import ssl
import subprocess
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from cluster import PATIENCE, binary, is_listening, process, wait_until
from recipes import code_block, edit

LIMIT = 30
"""Requests for each client address, in a window that outlasts the test."""
TOKEN = "a-token-for-the-flood-test-0123456789"


class Node:
    def __init__(self, announcement, folder, cleanup):
        self.announcement = announcement
        self.folder = folder
        self.cleanup = cleanup
        self.pid = announcement["pid"]
        self.url = announcement["http"]
        self.port = int(self.url.rpartition(":")[2])
        self.grpc_port = int(announcement["grpc"].rpartition(":")[2])
        self.tls = None
        cleanup.callback(self.send_signal, signal.SIGKILL)

    def get(self, path, body=None):
        headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {TOKEN}"} if self.tls else {})
        request = Request(self.url + path, body, headers)
        with build_opener(ProxyHandler({}), HTTPSHandler(context=self.tls)).open(request, timeout=PATIENCE) as response:
            return response.read().decode()

    def post(self, path, fields):
        return self.get(path, json.dumps(fields).encode())

    def metric(self, pattern):
        """The sum of the series whose name and labels start with `tollgate_` and the regular expression."""
        return sum(map(int, re.findall(rf"\ntollgate_{pattern}\S* (\d+)", self.get("/metrics"))))

    def withdrawals(self):
        return self.metric("withdrawn_admissions_total") + self.metric(r'\S*status="499"')

    def owns(self, address):
        counter = json.loads(self.get(f"/v1/keys?policy=default&limit=per-ip&attr.ip={address}"))
        return counter["owner"] == self.announcement["id"]

    def lists(self, other: "Node") -> bool:
        members = json.loads(self.get("/v1/cluster"))["members"]
        return any(member["id"] == other.announcement["id"] and member["phase"] == "active" for member in members)

    def is_settled(self, size=3):
        try:
            self.get("/readyz")
            members = json.loads(self.get("/v1/cluster"))["members"]
        except OSError:
            return False
        # A node reports what its fallback admitted after a delay.
        return (
            not self.metric("replica_owed_slots")
            and sum(member["phase"] == "active" and not member["replication_lag_ms"] for member in members) == size
        )

    def send_signal(self, number):
        with suppress(ProcessLookupError):
            os.kill(self.pid, number)

    @contextmanager
    def paused(self):
        self.send_signal(signal.SIGSTOP)
        try:
            threads = Path(f"/proc/{self.pid}/task")
            wait_until(lambda: all("\nState:\tT" in status.read_text() for status in threads.glob("*/status")))
            yield
        finally:
            self.send_signal(signal.SIGCONT)

    def stop(self, number):
        with open(os.pidfd_open(self.pid)) as exit_event, selectors.DefaultSelector() as selector:
            selector.register(exit_event, selectors.EVENT_READ)
            self.send_signal(number)
            assert selector.select(PATIENCE), "the node did not exit"

    @contextmanager
    def stopped(self, number=signal.SIGKILL, program: str = ""):
        """Afterwards, restarts the node with `program`, or else the binary under test."""
        self.stop(number)
        try:
            yield
        finally:
            with (self.folder / "restarts.log").open("a") as log:
                command = [program or binary(), "node", "--dev", "--config", self.announcement["config"]]
                self.pid = self.cleanup.enter_context(process(command, stdout=log, stderr=log)).pid
            wait_until(lambda: is_listening(self.port))


class Nodes:
    def __init__(self, members):
        self.members = members
        self.plain = members[0]

    def wait_until_settled(self):
        wait_until(lambda: all(node.is_settled(len(self.members)) for node in self.members))

    def reconfigure(self, node: Node, replacements: dict[str, str]) -> None:
        """Restarts a node with an edited configuration."""
        config = Path(node.announcement["config"])
        with node.stopped(signal.SIGTERM):
            config.write_text(edit(config.read_text(), replacements))
        self.wait_until_settled()

    def start_metering(self):
        for node in self.members:
            config = Path(node.announcement["config"])
            with node.stopped(signal.SIGTERM):
                events = f"[events]\nfile = 'events/{node.announcement['id']}.jsonl'\nusage_interval = '1s'"
                tables = [table for table in config.read_text().split("\n\n") if not table.startswith("[events]")]
                config.write_text("\n\n".join([*tables, events]))
            self.wait_until_settled()

    def unchecked(self):
        return sum(node.metric("unchecked_requests_total") for node in self.members)

    def billed(self, addresses):
        command = [binary(), "usage", "--json", *(self.plain.folder / "events").iterdir()]
        units = Counter()
        # The report exits with 1 after a warning, such as of unchecked requests.
        for row in json.loads(subprocess.run(command, capture_output=True, check=False).stdout)["rows"]:
            units[row["attributes"]["ip"]] += row["units"]
        return [units[address] for address in addresses]

    def secured(self):
        """The second node, which from its first use requires TLS and a token."""
        node = self.members[1]
        if not node.tls:
            command = "openssl req -x509 -nodes -newkey rsa:2048 -out ca.pem -keyout tls.key -subj /CN=tollgate"
            extensions = " -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:localhost"
            subprocess.run((command + extensions).split(), cwd=node.folder, capture_output=True, check=True)
            (node.folder / "token").write_text(TOKEN)
            settings = "[http]\ncertificate = 'ca.pem'\nkey = 'tls.key'\ntoken_file = 'token'\nrequire_token = true"
            config = Path(node.announcement["config"])
            with node.stopped(signal.SIGTERM):
                config.write_text(edit(config.read_text(), {"[http]": settings}))
            node.url = f"https://localhost:{node.port}"
            node.tls = ssl.create_default_context(cafile=node.folder / "ca.pem")
        return node


@contextmanager
def start_nodes(folder, is_patient, is_metered=True, size=3, policies: str = "", program: str = ""):
    """Starts `tollgate dev` with `policies`, or else the manual's limits, lowered to LIMIT."""
    policies = policies or edit(code_block("Common setup"), {"100": str(LIMIT), "1m": "1d"})
    (folder / "policies.toml").write_text(policies + "meter = true\n" * is_metered)
    (folder / "envoy").mkdir()
    rules = code_block("From envoyproxy/ratelimit", 1, "docs/guide/migrate.md")
    rules = edit(rules, {"1000": str(LIMIT), "minute": "year"})
    (folder / "envoy/site.yaml").write_text(rules)
    command = [program or binary(), "dev", "--base-port=0", "--json", "--policies=policies.toml"]
    command += ["--envoy-config=envoy", f"--nodes={size}"]
    if is_patient:
        command += ["--forward-timeout=20s", "--check-deadline=40s"]
    with ExitStack() as cleanup, (folder / "dev.log").open("w") as log:
        environment = {**os.environ, "TMPDIR": str(folder)}
        dev = cleanup.enter_context(process(command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=log))
        announcement = dev.stdout.readline()
        assert announcement, f"`tollgate dev` exited with {dev.wait()}: {(folder / 'dev.log').read_text()}"
        cluster = json.loads(announcement)
        nodes = Nodes([Node(node, Path(cluster["dir"]), cleanup) for node in cluster["nodes"]])
        if is_metered:
            nodes.start_metering()
        yield nodes
