"""Runs the commands of examples/sidecars/README.md. It needs Docker, PyPI and the program that `cargo test` builds.

So that no image is pulled, the service's base image holds this host's Python.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples/sidecars"
BINARY = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"), "debug/tollgate")
NAME = f"tollgate-sidecars-{os.getpid()}"
ENVIRONMENT = os.environ | {"TOLLGATE_IMAGE": NAME, "COMPOSE_PROJECT_NAME": NAME, "COMPOSE_FILE": "compose.yml"}


def shell(script: str) -> str:
    command = ["bash", "-e", "-c", script]
    return subprocess.check_output(command, cwd=EXAMPLE, env=ENVIRONMENT, text=True, timeout=600)


def build_python_image(stage: Path) -> None:
    prefix, python = Path(sys.base_prefix), Path(sys.executable).resolve()
    library = Path(os.__file__).parent
    ignored = shutil.ignore_patterns("site-packages", "dist-packages", "test", "__pycache__", "config-*", "EXTERNALLY-*")
    shutil.copytree(library, stage / library.relative_to("/"), ignore=ignored, ignore_dangling_symlinks=True)
    programs = [python, Path("/bin/sh"), Path("/bin/cat")]
    pip = [sys.executable, "-m", "pip", "--quiet"]
    subprocess.run([*pip, "download", "--dest", stage / "wheels", "fastapi", "uvicorn", "hatchling"], check=True)
    subprocess.run([*pip, "install", "--root-user-action=ignore", "--target", stage / "pip", "pip"], check=True)
    with tempfile.TemporaryDirectory() as unpacked:
        for wheel in stage.glob("wheels/*.whl"):
            shutil.unpack_archive(wheel, unpacked, "zip")
        modules = [*library.glob("lib-dynload/*.so"), *Path(unpacked).rglob("*.so")]
        linked = subprocess.check_output(["ldd", *programs, *modules], text=True, stderr=subprocess.DEVNULL)
    for file in {*programs, *map(Path, re.findall(r"(/\S+) \(0x", linked))}:
        (stage / file.parent.relative_to("/")).mkdir(parents=True, exist_ok=True)
        shutil.copy(file, stage / file.relative_to("/"))
    (stage / "bin/python").symlink_to(python)
    (stage / "tmp").mkdir()
    variables = f"PATH=/bin PYTHONHOME={prefix} PYTHONPATH=/pip PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels"
    shell(f"chmod -R a+rX {stage}; tar -C {stage} -c . | docker import --change 'ENV {variables}' - {NAME}-python")


def status(port: int, method: str, path: str) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request(method, path, headers={"x-api-key": "key-of-globex"})
        return connection.getresponse().status


class Sidecars(unittest.TestCase):
    def assert_used(self, expected: int) -> None:
        shown = shell("docker-compose exec -T node3 /tollgate keys show --json --limit monthly customer=acme plan=free")
        self.assertEqual(json.loads(shown)["used"], expected)

    def test_the_readme(self) -> None:
        readme = (EXAMPLE / "README.md").read_text()
        start, shared, refunded, guessed, killed, upgrade = re.findall(r"```sh\n(.*?)```", readme, re.DOTALL)
        self.addCleanup(shell, f"docker rmi --force {NAME} {NAME}-python tollgate-sidecars-service")
        self.addCleanup(shell, "docker-compose down --volumes --timeout 0")
        shell(f"{ROOT}/docker/pack {ROOT}/docker/Dockerfile {BINARY} {NAME}")
        build_python_image(Path(self.enterContext(tempfile.TemporaryDirectory())))
        shell(start.replace("docker build", f"docker build --build-arg PYTHON={NAME}-python"))

        self.assertEqual(shell(shared).split(), ["200"] * 10 + ["429"] * 2)
        self.assertTrue(shell(refunded).startswith("500 500 200 "))
        self.assert_used(1)
        self.assertEqual(shell(guessed).split(), ["401"] * 5 + ["429"] * 2)
        self.assertEqual(shell(killed).split()[0], "429")
        shell(upgrade.replace("|| break", "|| exit 1"))
        self.assert_used(1)
        for port in (8081, 8082, 8083):
            self.assertEqual((status(port, "POST", "/login"), status(port, "GET", "/")), (429, 200))

        mounts = shell("docker inspect --format '{{range .Mounts}}{{.Name}} {{end}}' $(docker-compose ps -q service1)")
        self.assertEqual(mounts.split(), [f"{NAME}_token"])
