"""Tests `deploy/release`: `--check` on a copy of the files with the version, `--native` with fake tools, and its crates."""

import gzip
import json
import os
import shutil
import subprocess
import tempfile
import tomllib
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
MANIFESTS = (
    "clients/go/version.go",
    "clients/node/package.json",
    "clients/python/pyproject.toml",
    "clients/python/src/tollgate_ratelimit/_version.py",
    "deploy/helm/tollgate/Chart.yaml",
    "deploy/kustomize/sidecar.yaml",
)


class Check(unittest.TestCase):
    def setUp(self) -> None:
        self.copy = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in (*MANIFESTS, ".ci/common", "Cargo.toml", "deploy/release"):
            (self.copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, self.copy / name)
        (self.copy / "CHANGELOG.md").write_text(f"## {VERSION}\n")
        git = ["git", "-C", self.copy, "-c", "user.name=test", "-c", "user.email=test"]
        for command in ("init", "add .", "commit --no-gpg-sign --message release"):
            subprocess.run([*git, *command.split()], capture_output=True, check=True)

    def check(self, tag: str = f"v{VERSION}") -> str:
        command = [self.copy / "deploy/release", "--check", tag]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode, 1 if result.stderr else 0, result.stderr)
        return result.stderr

    def test_all_packages_have_the_workspace_version(self) -> None:
        self.assertEqual(self.check(), "")

    def test_a_package_with_another_version_is_named(self) -> None:
        for name in MANIFESTS:
            (self.copy / name).write_text((ROOT / name).read_text().replace(VERSION, "0.0.0"))
            self.assertIn(name, self.check())
            shutil.copy(ROOT / name, self.copy / name)

    def test_another_tag_is_rejected(self) -> None:
        self.assertIn(f"requires v{VERSION}", self.check("v0.0.0"))

    def test_an_unreleased_changelog_is_rejected(self) -> None:
        (self.copy / "CHANGELOG.md").write_text(f"## {VERSION} (unreleased)\n")
        self.assertIn("CHANGELOG.md", self.check())

    def test_uncommitted_changes_are_rejected(self) -> None:
        (self.copy / "stray").touch()
        self.assertIn("uncommitted", self.check())


class Crates(unittest.TestCase):
    def test_every_crate_that_may_be_published_is_released(self) -> None:
        """`cargo package` fails if a crate needs one that is missing, even if only its tests do."""
        metadata = subprocess.check_output(["cargo", "metadata", "--locked", "--no-deps", "--format-version=1"], cwd=ROOT)
        public = [crate["name"] for crate in json.loads(metadata)["packages"] if crate["publish"] is None]
        released = subprocess.check_output(["bash", "-c", "source .ci/common && released_crates"], cwd=ROOT, text=True)
        self.assertCountEqual(released.split(), public)


class Native(unittest.TestCase):
    def release(self, system: str, processor: str, llvm: str = "22.1.0") -> list[str]:
        """Returns the files that a host's release has checksums for."""
        work = self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        host = "host" if system == "Darwin" else f"{processor}-unknown-linux-gnu"
        (work / "bin").mkdir()
        for name, script in {
            "uname": f'[ "$1" = -s ] && echo {system} || echo {processor}',
            "rustc": '[ "$1" = --version ] && echo "LLVM version: 22.1.2" || echo host',
            "cargo": f"""case "$* $CARGO_ENCODED_RUSTFLAGS" in
                *tollgate-train*) install -D {work}/bin/train {work}/debug/tollgate-train; exit ;;
                *profile-generate*) folder=instrumented ;;
                *profile-use={work}/tollgate.profdata*) folder=profiled ;;
                esac
                install -D {work}/bin/tollgate {work}/$folder/{host}/release/tollgate""",
            "train": 'echo "$1" >"$(dirname "$LLVM_PROFILE_FILE")/1.profraw"',
            "llvm-profdata": f'[ "$2" = --version ] && echo "LLVM version {llvm}" || cp "$4" "$3"',
            "docker": "true",
            "tollgate": f"echo tollgate {VERSION}",
        }.items():
            (work / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
            (work / "bin" / name).chmod(0o755)
        environment = os.environ | {"TOLLGATE_TOOLS": str(work), "CARGO_TARGET_DIR": str(work)}
        environment |= {"TOLLGATE_PREBUILT": "", "TOLLGATE_PROFILE": ""}
        subprocess.run([ROOT / "deploy/release", "--native"], env=environment, capture_output=True, text=True, check=True)
        names = (work / "dist/SHA256SUMS").read_text().split()[1::2]
        return sorted(name.removeprefix(f"tollgate-{VERSION}-").replace(f"-{VERSION}", "") for name in names)

    def test_macos_gets_an_archive(self) -> None:
        packages = ["tollgate-bin-darwin-arm64.tgz", "tollgate_bin-py3-none-macosx_11_0_arm64.whl"]
        self.assertEqual(self.release("Darwin", "arm64"), ["arm64-macos.profdata.gz", "arm64-macos.tar.gz", *packages])

    def test_arm_linux_gets_an_archive_and_an_image(self) -> None:
        names = ["aarch64-image.tar.gz", "aarch64-linux.profdata.gz", "aarch64-linux.tar.gz"]
        names += ["tollgate-bin-linux-arm64.tgz", "tollgate_bin-py3-none-manylinux_2_17_aarch64.musllinux_1_1_aarch64.whl"]
        self.assertEqual(self.release("Linux", "aarch64"), names)

    def test_the_release_keeps_the_profile_of_its_instrumented_binary(self) -> None:
        self.release("Linux", "x86_64")
        profile = gzip.decompress((self.work / f"dist/tollgate-{VERSION}-x86_64-linux.profdata.gz").read_bytes())
        self.assertIn(b"/instrumented/", profile)

    def test_a_tool_of_another_llvm_is_named_before_anything_is_built(self) -> None:
        with self.assertRaises(subprocess.CalledProcessError) as failure:
            self.release("Linux", "x86_64", llvm="14.0.6")
        self.assertIn("llvm-profdata of LLVM 22 is missing", failure.exception.stderr)
        self.assertFalse((self.work / "instrumented").exists())


if __name__ == "__main__":
    unittest.main()
