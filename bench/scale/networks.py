#!/usr/bin/env python3
"""Measures files of networks: a node's memory through refreshes, the largest file in 64 conditions,
the refusal of a larger one, and how soon a token is revoked while a reload hangs. Requires Linux.
"""

import argparse
import json
import os
import subprocess
import tempfile
import time
from http.client import HTTPConnection
from pathlib import Path

from harness import large_policies, servers

MAX_NETWORKS = 500_000
# The report of the busiest keys holds their limits for 20 s, and the allocator its pages for 4 s.
SETTLE_SECONDS = 30


def limits(count: int) -> str:
    return "".join(
        f'[[limit]]\nname = "listed-{number}"\nmatch.ip.file = "list.txt"\nlimit = 0\nwindow = "1m"\n'
        for number in range(count)
    )


def replace(file: Path, text: str) -> None:
    file.with_suffix(".new").write_text(text)
    file.with_suffix(".new").replace(file)


def mebibytes(pid: int, field: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def status(node: servers.Node, path: str, headers: dict[str, str], body: str | None = None) -> int:
    connection = HTTPConnection(node.addresses["http"].removeprefix("http://"))
    try:
        connection.request("POST" if body else "GET", path, body, headers)
        return connection.getresponse().status
    finally:
        connection.close()


def check(node: servers.Node, address: str) -> int:
    body = json.dumps({"attributes": {"ip": address}})
    return status(node, "/v1/check", {"content-type": "application/json"}, body)


def wait_until_listed(node: servers.Node, listed: str) -> None:
    servers.wait_until(lambda: check(node, listed.partition("\n")[0]) == 429)


def memory(binary: str, networks: int, conditions: int, refreshes: int) -> tuple[float, float]:
    """The node's settled and peak MiB."""
    with tempfile.TemporaryDirectory() as folder:
        node = servers.Node(binary, Path(folder))
        replace(node.folder / "list.txt", large_policies.addresses(networks, seed=0))
        replace(node.folder / "policies.toml", servers.POLICIES + limits(conditions))
        with node.running() as cluster:
            pid = cluster["nodes"][0]["pid"]
            for seed in range(1, refreshes + 1):
                listed = large_policies.addresses(networks, seed)
                replace(node.folder / "list.txt", listed)
                wait_until_listed(node, listed)
            for _ in range(SETTLE_SECONDS):
                check(node, "192.0.2.1")
                time.sleep(1)
            return mebibytes(pid, "VmRSS"), mebibytes(pid, "VmHWM")


def check_file(binary: str, networks: int) -> str:
    """Runs `policies check` on 64 conditions, with its memory capped at 1 GiB."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "list.txt").write_text(large_policies.addresses(networks, seed=0))
        Path(folder, "policies.toml").write_text(limits(64))
        command = ["prlimit", f"--data={1 << 30}", binary, "policies", "check", "policies.toml"]
        output = Path(folder, "output")
        with output.open("w") as file:
            process = subprocess.Popen(command, cwd=folder, stdout=file, stderr=file)
        _, code, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(code)
        printed = output.read_text().partition("\n")[0]
    if (process.returncode == 0) != (networks <= MAX_NETWORKS):
        raise SystemExit(f"exit code {process.returncode}: {printed}")
    seconds = usage.ru_utime + usage.ru_stime
    return f"{seconds:.2f} s of CPU, {usage.ru_maxrss / 1024:.0f} MiB: {printed}"


def revocation_seconds(binary: str) -> float:
    with tempfile.TemporaryDirectory() as folder:
        node = servers.Node(binary, Path(folder))
        token = 'token = [{ name = "admin", file = "token", role = "operator" }]'
        node.config.write_text(node.config.read_text().replace("[http]", f"[http]\n{token}"))
        old = "1" * 32
        replace(node.folder / "token", old)
        with node.running():
            saved = node.state.parent / "long_limits"
            servers.wait_until(saved.exists)
            # The reload's write blocks, because the pipe has no reader.
            os.mkfifo(saved.with_suffix(".new"))
            replace(node.folder / "policies.toml", servers.POLICIES.replace("quota", "renamed"))
            time.sleep(1.1)
            replace(node.folder / "token", "2" * 32)
            start, headers = time.monotonic(), {"authorization": f"Bearer {old}"}
            servers.wait_until(lambda: status(node, "/v1/overrides", headers) == 401)
            return time.monotonic() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath, help="path of the tollgate binary")
    parser.add_argument("--networks", type=int, default=200_000)
    options = parser.parse_args()
    plain = memory(options.binary, options.networks, conditions=0, refreshes=0)
    listed = memory(options.binary, options.networks, conditions=7, refreshes=10)
    print(
        f"{options.networks} networks in seven conditions, refreshed ten times: "
        f"{listed[0] - plain[0]:.0f} MiB more when settled, {listed[1] - plain[1]:.0f} at the peak"
    )
    print(f"a token is revoked after {revocation_seconds(options.binary):.1f} s")
    for networks in (MAX_NETWORKS + 1, MAX_NETWORKS):
        print(f"{networks} networks in 64 conditions: {check_file(options.binary, networks)}")


if __name__ == "__main__":
    main()
