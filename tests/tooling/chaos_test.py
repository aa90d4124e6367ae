"""Runs docker/chaos. It needs Docker, and the program that `cargo test` builds."""

import os
import shutil
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BINARY = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"), "debug/tollgate")


def docker_objects() -> set[str]:
    listings = ("ps --all", "volume ls", "network ls", "images --filter=reference=tollgate-chaos-*")
    commands = (["docker", *listing.split(), "--quiet"] for listing in listings)
    return {name for command in commands for name in subprocess.check_output(command, text=True).split()}


class Chaos(unittest.TestCase):
    def setUp(self) -> None:
        self.temporary = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.environment = os.environ | {"TMPDIR": str(self.temporary)}
        self.before = docker_objects()

    def tearDown(self) -> None:
        self.assertEqual(docker_objects() - self.before, set())
        self.assertEqual(list(self.temporary.iterdir()), [])

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        command = [ROOT / "docker/chaos", *arguments]
        return subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, text=True, process_group=0)

    def hide_rust(self) -> None:
        folders = self.environment["PATH"].split(":")
        self.environment["PATH"] = ":".join(folder for folder in folders if not shutil.which("rustc", path=folder))

    def test_a_kill_a_cut_and_a_pause_pass(self) -> None:
        with self.start("--binary", str(BINARY), "--faults", "3") as chaos:
            output, _ = chaos.communicate()
        self.assertEqual(chaos.returncode, 0, output)
        steps = [line.removeprefix("== ") for line in output.splitlines() if line.startswith("== ")]
        kill = ["docker kill node1", "docker start node1"]
        cut = ["cutting the links between all nodes", "restoring the links"]
        self.assertEqual(steps[2:], [*kill, *cut, "docker pause node2", "docker unpause node2"])
        # Only the cut leaves keys without both owner and standby, so a marked admission shows that it worked.
        self.assertRegex(output, r"\nper-ip +\d+ +\d+ +[1-9].* pass\n\n.*\nPASS\n$")

    def test_without_rust_ctrl_c_leaves_nothing_behind(self) -> None:
        self.hide_rust()
        # A shell's background job ignores SIGINT, and its children would too.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        policies = f"--policies={ROOT}/examples/paid-api/policies.toml"
        with self.start("--binary", str(BINARY), policies, "--kill=2", "--policy", "api") as chaos:
            self.assertIn("== docker kill node1 node2\n", chaos.stdout or ())
            os.killpg(chaos.pid, signal.SIGINT)
            chaos.communicate()
        self.assertEqual(chaos.returncode, 130)

    def test_without_rust_an_image_is_built_around_a_binary(self) -> None:
        self.hide_rust()
        tag = f"tollgate-chaos-test-{os.getpid()}"
        command = [ROOT / "docker/build", "--binary", BINARY, "--tag", tag]
        subprocess.run(command, env=self.environment, capture_output=True, check=True)
        subprocess.run(["docker", "rmi", tag], capture_output=True, check=True)
