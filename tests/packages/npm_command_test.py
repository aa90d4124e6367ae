"""Packs the binary that TOLLGATE_BINARY names, installs it with npm, and runs its command. The binary need not be static."""

import json
import os
import platform
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "deploy"))
from binary_packages import PLATFORMS, write_npm_package

HOST = PLATFORMS[f"{platform.machine()}-{'macos' if sys.platform == 'darwin' else 'linux'}"][1:]
OTHERS = [other for other in [("darwin", "arm64"), ("linux", "arm64"), ("linux", "x64")] if other != HOST]


def name_of(host: tuple[str, str]) -> str:
    return "-".join(["tollgate-bin", *host])


class Command(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.dist = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        write_npm_package(cls.dist, Path(os.environ["TOLLGATE_BINARY"]).read_bytes(), "1.0.0", *HOST)
        for other in OTHERS:
            write_npm_package(cls.dist, f"#!/bin/sh\necho {name_of(other)}\n".encode(), "1.0.0", *other)

    def setUp(self) -> None:
        self.project = Path(self.enterContext(tempfile.TemporaryDirectory(suffix=" a project")))
        self.command = self.project / "node_modules/.bin/tollgate"

    def files(self, *hosts: tuple[str, str]) -> dict[str, str]:
        return {name_of(host): f"file:{self.dist}/{name_of(host)}-1.0.0.tgz" for host in hosts}

    def npm(self, command: str) -> None:
        flags = ["--offline", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier", "--loglevel=error"]
        subprocess.run(["npm", command, *flags, f"--cache={self.dist}/cache"], cwd=self.project, stdout=subprocess.PIPE, check=True)

    def install(self, **manifest: dict[str, str]) -> None:
        (self.project / "package.json").write_text(json.dumps(manifest))
        self.npm("install")

    def run_command(self, *arguments: str, **options) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.command, *arguments], capture_output=True, text=True, check=False, **options)

    def fake_uname(self, output: str) -> dict[str, str]:
        (self.project / "uname").write_text(f"#!/bin/sh\necho {output}\n")
        (self.project / "uname").chmod(0o755)
        return os.environ | {"PATH": f"{self.project}:{os.environ['PATH']}"}

    def check_command(self) -> None:
        result = self.run_command("no such command")
        self.assertEqual(result.returncode, 2, result.stderr)
        self.assertIn("'no such command'", result.stderr)
        (self.project / "policies.toml").write_text('limit = [{ name = "all", limit = 1, window = "1h" }]')
        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"
        flags = ["--policies=policies.toml", f"--http={address}", f"--quic={address}", "--data-dir=data", "--until-stdin-ends"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen([self.command, "node", *flags], cwd=self.project, text=True, **pipes) as node:
            self.assertTrue(any("the node has started" in line for line in node.stdout))
            node.send_signal(signal.SIGTERM)
            # A wrapper that took the signal itself would give -15.
            self.assertEqual(node.wait(timeout=120), 0)

    def check_install_and_ci(self, **manifest: dict[str, str]) -> None:
        self.install(**manifest)
        self.check_command()
        self.npm("ci")
        self.check_command()

    def test_three_platforms(self) -> None:
        self.check_install_and_ci(optionalDependencies=self.files(HOST, *OTHERS))
        for uname, package in {"Darwin arm64": ("darwin", "arm64"), "Linux aarch64": ("linux", "arm64")}.items():
            if package != HOST:
                self.assertEqual(self.run_command(env=self.fake_uname(uname)).stdout, f"{name_of(package)}\n")

    def test_one_platform(self) -> None:
        self.check_install_and_ci(dependencies=self.files(HOST))

    def test_a_package_that_is_not_beside_the_command_is_found(self) -> None:
        """pnpm keeps each package in a folder of its own, and so does npm with two versions."""
        self.install(dependencies=self.files(OTHERS[0], HOST))
        nested = self.project / "node_modules/.store/node_modules" / name_of(OTHERS[0])
        shutil.move(self.project / "node_modules" / name_of(OTHERS[0]), nested)
        self.command = nested / "launcher.bin"
        self.check_command()

    def test_a_missing_platform_is_named(self) -> None:
        self.install(dependencies=self.files(*OTHERS))
        result = self.run_command("--version")
        self.assertEqual((result.returncode, result.stdout), (127, ""))
        self.assertIn(f"install {name_of(HOST)}", result.stderr)


if __name__ == "__main__":
    unittest.main()
