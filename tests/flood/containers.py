"""Five nodes in containers with a CPU limit, on the host's loopback interface, and the load that throttles them."""

import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from cluster import process
from load import expect
from nodes import Node, Nodes, start_nodes

SIZE = 5
EMPTY_TAR = bytes(1024)
FLOOD_SCRIPT = """
local count = 0
function request()
  count = count + %d
  local body = '{"policy": "default", "attributes": {"ip": "10.%d.' .. math.floor(count / 256) %% 256 .. '.' .. count %% 256 .. '"}}'
  return wrk.format("POST", "/v1/check", {["Content-Type"] = "application/json"}, body)
end
"""


def docker(*arguments: str, stdin: bytes = b"") -> str:
    return (
        subprocess.run(["docker", *arguments], input=stdin, stdout=subprocess.PIPE, check=True).stdout.decode().strip()
    )


@contextmanager
def start_containers(folder: Path, binary: Path, parents: Sequence[Path] = ()) -> Iterator[tuple[Nodes, list[str]]]:
    """Moves the nodes of `tollgate dev` into containers, as yet without a limit. Also yields the containers' ids."""
    with start_nodes(folder, is_patient=False, is_metered=False, size=SIZE) as nodes, ExitStack() as cleanup:
        image = docker("import", "-", stdin=EMPTY_TAR)
        cleanup.callback(docker, "rmi", image)
        # The libraries let a binary run that is not static.
        volumes = [f"{path}:{path}:ro" for path in (binary, Path("/lib"), Path("/lib64")) if path.exists()]
        options = [f"--volume={volume}" for volume in (*volumes, f"{folder}:{folder}")]
        options += ["--detach", "--network=host", f"--user={os.getuid()}"]
        containers = []
        for number, node in enumerate(nodes.members):
            node.stop(signal.SIGTERM)
            config = Path(node.announcement["config"])
            parent = [f"--cgroup-parent={parents[number].name}", "--cgroupns=private"] if parents else []
            containers.append(docker("run", *options, *parent, image, str(binary), "node", "--dev", f"--config={config}"))
            cleanup.callback(docker, "rm", "--force", containers[-1])
            cleanup.callback(save_log, containers[-1], folder / f"{config.stem}.log")
            node.pid = int(docker("inspect", "--format={{.State.Pid}}", containers[-1]))
            nodes.wait_until_settled()
        yield nodes, containers


@contextmanager
def parent_groups() -> Iterator[list[Path]]:
    """Names a cgroup for each container, which stands for its pod or ECS task. Docker creates them."""
    mount = Path("/sys/fs/cgroup")
    root = mount / "cpu" if (mount / "cpu").is_dir() else mount
    prefix = f"tollgate{os.getpid()}n"
    try:
        yield [root / f"{prefix}{number}.slice" for number in range(SIZE)]
    finally:
        for group in {path.resolve() for depth in ("", "*/") for path in mount.glob(f"{depth}{prefix}*")}:
            group.rmdir()


@contextmanager
def busy_neighbour(parent: Path, cpus: float) -> Iterator[None]:
    """Limits a parent cgroup, and runs a service in it that spends the quota."""
    quota = parent / "cpu.max" if (parent / "cpu.max").exists() else parent / "cpu.cfs_quota_us"
    quota.write_text(str(int(cpus * 100_000)))
    group = parent / "service"
    group.mkdir()
    try:
        with process(["sh", "-c", 'echo $$ > "$0/cgroup.procs" && while :; do :; done', str(group)]):
            yield
    finally:
        group.rmdir()


def read_log(container: str) -> bytes:
    return subprocess.check_output(["docker", "logs", container], stderr=subprocess.STDOUT)


def save_log(container: str, file: Path) -> None:
    file.write_bytes(read_log(container))


@contextmanager
def flooding(targets: list[Node], has_new_keys: bool) -> Iterator[None]:
    """Sends checks on 32 connections to each target."""
    with ExitStack() as cleanup:
        for number, node in enumerate(targets):
            script = node.folder / f"flood-{number}.lua"
            script.write_text(FLOOD_SCRIPT % ((1, number) if has_new_keys else (0, 0)))
            command = ["wrk", "--threads=1", "--connections=32", "--duration=120s", f"--script={script}", node.url]
            cleanup.enter_context(process(command, stdout=subprocess.DEVNULL))
        yield


def removals(containers: list[str]) -> int:
    """How often the nodes have logged that a member was removed."""
    logs = b"".join(map(read_log, containers))
    return logs.count(b"a member is gone") + logs.count(b"comes back under a new identity")


def expect_warning(binary: Path, node: Node, limit: str) -> None:
    def status() -> bytes:
        command = [str(binary), "status", f"--to={node.url}"]
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False).stdout

    expect("status names the CPU limit", lambda: f"a CPU limit of {limit}".encode() in status())
    assert b"does not cover the round trip" not in status(), "status advises a deadline that is already extended"
