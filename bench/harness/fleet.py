"""A cluster of many sidecar-sized nodes, each on its own loopback address. Requires Linux."""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Any

from .servers import CPUS, cpu_nanos, get, pinned

PORT = 17600
SEEDS = 3
LIMIT = 20
HANG_SECONDS = 300
# The second byte of each fleet's addresses. Starting at the process id keeps two runs apart.
NETWORKS = (64 + number % 128 for number in count(os.getpid()))
POLICIES = f'[[limit]]\nname = "quota"\nkey = ["user"]\nlimit = {LIMIT}\nwindow = "1h"\nhard = true\n'


@dataclass
class Member:
    host: str
    process: subprocess.Popen[bytes]
    log: Path

    @property
    def url(self) -> str:
        return f"http://{self.host}:{PORT}"

    def cpu_seconds(self) -> float:
        return cpu_nanos(self.process.pid) / 1e9

    def peak_mib(self) -> float:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) / 1024

    def check(self, user: str) -> dict[str, Any]:
        with closing(HTTPConnection(self.host, PORT, timeout=60)) as connection:
            body = json.dumps({"attributes": {"user": user}})
            connection.request("POST", "/v1/check", body, {"content-type": "application/json"})
            return json.load(connection.getresponse())

    def settled_placement(self, size: int) -> str | None:
        """The node's placement, if it reaches `size` active members and moves no slots."""
        try:
            cluster = json.loads(get(f"{self.url}/v1/cluster"))
        except OSError:
            return None
        members = [it["phase"] == "active" and it["reachable"] for it in cluster["members"]]
        is_moving = cluster["motion"]["slots_in"] or cluster["motion"]["slots_out"]
        return cluster["placement"] if members == [True] * size and not is_moving else None


class Fleet:
    def __init__(self, binary: str, folder: Path, cpus: list[int], settings: str) -> None:
        self.binary, self.folder, self.cpus, self.settings = binary, folder, cpus, settings
        self.network = next(NETWORKS)
        self.members: dict[int, Member] = {}
        self.processes: list[subprocess.Popen[bytes]] = []
        subprocess.run([binary, "keygen", f"--out={folder / 'secret'}"], check=True, capture_output=True)
        (folder / "policies.toml").write_text(POLICIES)

    def host(self, number: int) -> str:
        return f"127.{self.network}.{number // 250}.{number % 250 + 1}"

    def start(self, numbers: Iterable[int], binary: str | None = None) -> None:
        for number in numbers:
            config = self.folder / f"n{number}.toml"
            config.write_text(
                f'node_id = "n{number}"\ndata_dir = "n{number}"\nsecret_file = "secret"\n'
                f"seeds = {[f'{self.host(seed)}:{PORT}' for seed in range(SEEDS)]}\n"
                f'[http]\nlisten = "{self.host(number)}:{PORT}"\n[quic]\nlisten = "{self.host(number)}:{PORT}"\n{self.settings}'
            )
            with config.with_suffix(".log").open("a") as log:
                command = pinned(self.cpus, binary or self.binary, "node", "--dev", f"--config={config}")
                process = subprocess.Popen(command, stdout=log, stderr=log)
            self.processes.append(process)
            self.members[number] = Member(self.host(number), process, Path(log.name))

    def stop(self, numbers: Iterable[int]) -> None:
        stopping = [self.members.pop(number).process for number in numbers]
        for process in stopping:
            process.terminate()
        for process in stopping:
            process.wait(60)

    def cpu_seconds(self) -> float:
        return sum(member.cpu_seconds() for member in self.members.values())

    def cores_used(self, seconds: float) -> float:
        before, begun = self.cpu_seconds(), time.monotonic()
        time.sleep(seconds)
        return (self.cpu_seconds() - before) / (time.monotonic() - begun)

    def has_one_placement(self) -> bool:
        placements = (member.settled_placement(len(self.members)) for member in self.members.values())
        first = next(placements)
        return first is not None and all(placement == first for placement in placements)

    def is_replicated(self) -> bool:
        clusters = (json.loads(get(f"{member.url}/v1/cluster")) for member in self.members.values())
        return not any(peer["replication_lag_ms"] for cluster in clusters for peer in cluster["members"])

    def settle(self) -> float:
        """Waits until the fleet has one placement. Returns the seconds that this took."""
        begun = time.monotonic()
        while not self.has_one_placement():
            if time.monotonic() - begun > HANG_SECONDS:
                raise TimeoutError(f"not settled after {HANG_SECONDS} s: {self.removals()} removals")
            time.sleep(1)
        return time.monotonic() - begun

    def logged(self, *parts: str) -> int:
        """The number of lines, in all logs, that contain all these parts."""
        lines = (line for log in self.folder.glob("*.log") for line in log.read_text().splitlines())
        return sum(all(part in line for part in parts) for line in lines)

    def removals(self) -> int:
        """How often a node has removed a member that did not leave."""
        return self.logged("a member is gone", "down")


@contextmanager
def empty_fleet(binary: str, cpus: int = len(CPUS), settings: str = "") -> Iterator[Fleet]:
    with tempfile.TemporaryDirectory() as folder:
        fleet = Fleet(binary, Path(folder), CPUS[-cpus:], settings)
        try:
            yield fleet
        finally:
            for process in fleet.processes:
                process.kill()
            for process in fleet.processes:
                process.wait()
