"""Runs the commands of examples/sidecars/README.md. It needs Docker, PyPI and the program that `cargo test` builds.

The upgrade needs the previous release's binary in TOLLGATE_PREVIOUS, and its source in TOLLGATE_PREVIOUS_CHECKOUT.
So that no image is pulled, one image with this host's Python and HAProxy is the base of the service and the balancer.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, closing
from http.client import HTTPConnection
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = "examples/sidecars"
BINARY = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"), "debug/tollgate")
NAME = f"tollgate-sidecars-{os.getpid()}"
BASE = f"{NAME}-base"
ENVIRONMENT = os.environ | {
    "TOLLGATE_IMAGE": NAME,
    "BALANCER_IMAGE": BASE,
    "COMPOSE_PROJECT_NAME": NAME,
    "COMPOSE_FILE": "compose.yml",
}
SITE_PORT = 8081
PREVIOUS_SITE_PORTS = (8081, 8082, 8083)
NODE_PORTS = (7621, 7622, 7623)


def shell(script: str) -> str:
    return subprocess.check_output(["bash", "-e", "-c", script], env=ENVIRONMENT, text=True, timeout=600)


def build_base_image(stage: Path) -> None:
    prefix, python = Path(sys.base_prefix), Path(sys.executable).resolve()
    library = Path(os.__file__).parent
    ignored = shutil.ignore_patterns("site-packages", "dist-packages", "test", "__pycache__", "config-*", "EXTERNALLY-*")
    shutil.copytree(library, stage / library.relative_to("/"), ignore=ignored, ignore_dangling_symlinks=True)
    programs = [python, Path("/bin/sh"), Path("/bin/cat"), Path("/usr/sbin/haproxy")]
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
    variables = f"PATH=/bin:/usr/sbin PYTHONHOME={prefix} PYTHONPATH=/pip PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels"
    shell(f"chmod -R a+rX {stage}; tar -C {stage} -c . | docker import --change 'ENV {variables}' - {BASE}")


def status(port: int, method: str, path: str, headers: dict[str, str]) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request(method, path, headers=headers)
        return connection.getresponse().status


def node_containers() -> str:
    return shell("docker-compose ps -q node1 node2 node3")


def commands(checkout: Path) -> list[str]:
    return re.findall(r"```sh\n(.*?)```", (checkout / EXAMPLE / "README.md").read_text(), re.DOTALL)


def ask_node(command: str) -> dict:
    return json.loads(shell(f"docker-compose exec -T node3 /tollgate {command} --json"))


class Sidecars(unittest.TestCase):
    def start(self, checkout: Path, binary: Path) -> None:
        # The README edits its folder.
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for folder in (EXAMPLE, "clients/python"):
            shutil.copytree(checkout / folder, root / folder, ignore=shutil.ignore_patterns(".*", "__pycache__"))
        self.enterContext(chdir(root / EXAMPLE))
        self.addCleanup(shell, f"docker rmi --force {NAME} {BASE} tollgate-sidecars-service")
        self.addCleanup(shell, "docker-compose down --volumes --timeout 0")
        shell(f"{ROOT}/docker/pack {ROOT}/docker/Dockerfile {binary} {NAME}")
        build_base_image(Path(self.enterContext(tempfile.TemporaryDirectory())))
        shell(commands(checkout)[0].replace("docker build", f"docker build --build-arg PYTHON={BASE}"))

    def assert_used(self, expected: int) -> None:
        self.assertEqual(ask_node("keys show --limit monthly customer=acme plan=free")["used"], expected)

    def test_the_readme(self) -> None:
        _start, shared, refunded, guessed, killed, token, refusals, usage, preview, apply, upgrade = commands(ROOT)
        self.start(ROOT, BINARY)

        self.assertEqual(shell(shared).split(), ["200"] * 10 + ["429"] * 2)
        self.assertEqual(status(SITE_PORT, "GET", "/", {"x-forwarded-for": "203.0.113.7"}), 429)
        # The visitor is the host, at the network's gateway, and not the balancer.
        shown = shell("docker-compose exec -T node1 /tollgate keys show --json --limit anonymous ip=10.76.0.1")
        self.assertEqual(json.loads(shown)["used"], 10)
        self.assertTrue(shell(refunded).startswith("500 500 200 "))
        self.assert_used(1)
        self.assertEqual(shell(guessed).split(), ["401"] * 5 + ["429"] * 2)
        self.assertEqual(shell(killed).split()[:3], ["429"] * 3)

        operator = {"authorization": f"Bearer {shell(token).strip()}"}
        self.assertEqual([status(port, "GET", "/", {}) for port in NODE_PORTS], [200] * 3)
        self.assertEqual([status(NODE_PORTS[0], "GET", "/v1/cluster", headers) for headers in ({}, operator)], [401, 200])

        self.assertRegex(shell(refusals), r"(?s)refus.*default/login")
        self.assertRegex(shell(usage), r"(?m)^.*customer=acme\b.* 1\b")

        self.assertIn("default/anonymous: 10 to 30, counts kept", shell(preview))
        shell("docker-compose exec -T node1 /tollgate status --expect /etc/tollgate/policies.toml")
        shell(apply)
        self.assertEqual(status(SITE_PORT, "GET", "/", {}), 200)

        self.assert_a_mistake_stops_no_node(upgrade)
        before = node_containers()
        shell(upgrade.replace("|| break", "|| exit 1"))
        self.assertFalse(set(before.split()) & set(node_containers().split()))
        self.assert_used(1)
        customer = {"x-api-key": "key-of-globex"}
        for method, path, expected in (("POST", "/login", 429), ("GET", "/", 200)):
            self.assertEqual([status(SITE_PORT, method, path, customer) for _replica in range(3)], [expected] * 3)

        mounts = shell("docker inspect --format '{{range .Mounts}}{{.Name}} {{end}}' $(docker-compose ps -q service1)")
        self.assertEqual(mounts.split(), [f"{NAME}_token"])

    def test_an_upgrade_from_the_previous_release_under_load(self) -> None:
        self.start(Path(os.environ["TOLLGATE_PREVIOUS_CHECKOUT"]), Path(os.environ["TOLLGATE_PREVIOUS"]))
        shell("sed -i -E 's/(free = )(20|1_000)/\\11_000_000/' config/policies.toml")
        shell("docker-compose exec -T node1 /tollgate status --expect /etc/tollgate/policies.toml --wait 2m")
        self.addCleanup(shell, f"docker rmi --force {NAME}-new")
        shell(f"{ROOT}/docker/pack {ROOT}/docker/Dockerfile {BINARY} {NAME}-new")
        statuses = []
        with ThreadPoolExecutor(1) as pool:
            upgrade = pool.submit(shell, f"export TOLLGATE_IMAGE={NAME}-new; {commands(ROOT)[-1].replace('|| break', '|| exit 1')}")
            while not upgrade.done():
                statuses += [status(port, "GET", "/", {"x-api-key": "key-of-acme"}) for port in PREVIOUS_SITE_PORTS]
        upgrade.result()
        images = shell("docker inspect --format '{{.Config.Image}}' $(docker-compose ps -q node1 node2 node3)")
        self.assertEqual(images.split(), [f"{NAME}-new"] * 3)
        self.assertEqual(set(statuses), {200})
        self.assert_used(len(statuses))

    def assert_a_mistake_stops_no_node(self, upgrade: str) -> None:
        config = Path("config/node.toml")
        text, before = config.read_text(), node_containers()
        config.write_text(text.replace("min_members", "min_member"))
        self.assertIn("min_member", shell(f"exec 2>&1; set +e; {upgrade}true"))
        self.assertEqual(node_containers(), before)
        config.write_text(text)
