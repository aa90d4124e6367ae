"""Real nodes and application servers on free loopback ports, and a raw HTTP client."""

import http.client
import json
import os
import signal
import socket
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
CASES = json.loads((PACKAGE.parent / "cases.json").read_text())
ONCE_PER_USER = '[[limit]]\nname = "once"\nkey = ["user"]\nlimit = 1\nwindow = "1h"\n'
PATIENCE = 60
"""Seconds after which a test gives up. Also the clients' timeout where a test does not expect one."""


def binary():
    return os.environ["TOLLGATE_BINARY"]


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.02)


def free_port():
    """Leaves the port in TIME_WAIT for a minute, so that Linux gives it to no other test that binds port 0."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
        listener.accept()[0].close()
        return listener.getsockname()[1]


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def process(command, **options):
    """Runs a command in a process group of its own, which is killed afterwards."""
    with subprocess.Popen(command, start_new_session=True, **options) as child:
        try:
            yield child
        finally:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)


def send(port, target="/", headers=(), method="GET", body=""):
    """Sends a request exactly as given, one byte for each character. Returns the status, headers and body."""
    headers = [*headers, ("Connection", "close"), ("Content-Length", len(body))]
    if not any(name.lower() == "host" for name, _ in headers):
        headers.append(("Host", "localhost"))
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
    with socket.create_connection(("127.0.0.1", port), PATIENCE) as connection:
        connection.sendall(f"{method} {target} HTTP/1.1\r\n{lines}\r\n{body}".encode("latin-1"))
        with http.client.HTTPResponse(connection, method=method) as response:
            response.begin()
            return response.status, response.headers, response.read()


class Cluster:
    """The three nodes of `tollgate dev`."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.urls = [node["http"] for node in nodes]
        self.ports = [int(url.rpartition(":")[2]) for url in self.urls]

    def signal(self, index, number):
        os.kill(self.nodes[index]["pid"], number)

    def pause(self, index):
        """Returns when every thread of the node has stopped."""
        self.signal(index, signal.SIGSTOP)
        threads = Path(f"/proc/{self.nodes[index]['pid']}/task")
        wait_until(lambda: all("\nState:\tT" in status.read_text() for status in threads.glob("*/status")))

    def members(self, index):
        return json.loads(send(self.ports[index], "/v1/cluster")[2])["members"]

    def wait_for_replication(self):
        wait_until(lambda: not any(it["replication_lag_ms"] for index in range(3) for it in self.members(index)))


@contextmanager
def dev_cluster(policies, deadline_ms=40_000):
    """By default no busy machine makes a node give up on a key's owner."""
    timeouts = ["--forward-timeout", f"{deadline_ms // 2}ms", "--check-deadline", f"{deadline_ms}ms"]
    command = [binary(), "dev", "--base-port", "0", "--json", "--policies", policies, *timeouts]
    environment = {**os.environ, "TMPDIR": str(Path(policies).parent)}
    with process(command, stdout=subprocess.PIPE, env=environment) as dev:
        cluster = Cluster(json.loads(dev.stdout.readline())["nodes"])
        try:
            yield cluster
        finally:
            for index in range(3):
                with suppress(ProcessLookupError):
                    cluster.signal(index, signal.SIGKILL)


@contextmanager
def single_node(folder, port, settings="", policies=ONCE_PER_USER):
    """A node without peers. `settings` are added to its `[http]` table."""
    (folder / "policies.toml").write_text(policies)
    config = f'[quic]\nlisten = "127.0.0.1:{free_port()}"\n[http]\nlisten = "127.0.0.1:{port}"\n{settings}\n'
    (folder / "node.toml").write_text(config)
    with process([binary(), "node", "--dev", "--config", folder / "node.toml"]) as node:
        wait_until(lambda: is_listening(port) and send(port, "/readyz")[0] == 200)
        yield node
