"""Runs the code blocks of the tutorial and the README, on free ports, with each way of installing the packages."""

import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from cluster import PACKAGE, binary, dev_cluster, free_port, is_listening, process, send, wait_until

ROOT = PACKAGE.parents[1]
SERVERS = {"python": "uvicorn app:app --port 8000\n", "node": "node app.js\n"}
FILES = {"toml": "policies.toml", "python": "app.py", "js": "app.js"}


def code_blocks(page):
    return re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / page).read_text(), re.DOTALL | re.MULTILINE)


def install(source, folder):
    """Stands in for the tutorial's install command, without a registry. Returns the service's environment."""
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "no_proxy": "*"}
    if source == "node archive":
        package = folder / "node_modules/tollgate-ratelimit"
        package.mkdir(parents=True)
        subprocess.run(["npm", "pack", "--offline", "--silent", ROOT / "clients/node"], cwd=folder, check=True)
        archive = next(folder.glob("*.tgz"))
        subprocess.run(["tar", "-xf", archive, "-C", package, "--strip-components=1"], check=True)
        return {**environment, "NODE_PATH": "/usr/share/nodejs"}
    if source == "python git":
        repository = folder / "repository"
        shutil.copytree(PACKAGE, repository / "clients/python")
        script = "git init -q && git add . && git -c user.name=test -c user.email=test@example.org commit -qm test"
        subprocess.run(script, shell=True, cwd=repository, check=True)
        url = f"git+file://{repository}#subdirectory=clients/python"
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-index", "--no-build-isolation"]
        subprocess.run([*pip, "--target", folder / "site", url], check=True)
        assert (folder / "site/tollgate_ratelimit/py.typed").exists()
        return {**environment, "PYTHONPATH": str(folder / "site")}
    # The tests themselves run with the built wheel.
    return environment


def localise(text, ports):
    return re.sub(r"\b(7600|7610|7620|8000)\b", lambda port: str(ports[port[0]]), text)


@pytest.mark.parametrize("source", ["python archive", "python git", "node archive"])
def test_the_tutorial(source, tmp_path):
    blocks, environment = code_blocks("docs/guide/tutorial.md"), install(source, tmp_path)
    ports, output, compared = {"8000": free_port()}, "", 0
    with ExitStack() as stack:
        for language, text in blocks:
            if language in FILES:
                (tmp_path / FILES[language]).write_text(localise(text, ports))
            elif language == "text":
                assert re.fullmatch(re.escape(text).replace(re.escape("..."), r"\d+"), output), output
                compared += 1
            elif text == "tollgate dev --policies policies.toml\n":
                cluster = stack.enter_context(dev_cluster(tmp_path / "policies.toml", deadline_ms=400))
                ports.update(zip(["7600", "7610", "7620"], cluster.ports, strict=True))
            elif text == SERVERS[source.split()[0]]:
                stack.enter_context(process(localise(text, ports).split(), cwd=tmp_path, env=environment))
                wait_until(lambda: is_listening(ports["8000"]))
            elif text not in SERVERS.values() and not text.startswith(("pip install", "npm install")):
                output = ""
                for command in localise(text, ports).replace("\\\n", "").splitlines():
                    if command == "kill -9 PID":
                        # A reader takes longer between two commands than replication, or a process's exit.
                        cluster.wait_for_replication()
                        subprocess.run([binary(), "status", "--strict", f"--to=127.0.0.1:{ports['7620']}"], check=True)
                        cluster.signal(0, 9)
                        wait_until(lambda: not is_listening(ports["7600"]))
                    else:
                        script = re.sub("^tollgate ", lambda _: f"{binary()} ", command)
                        output += subprocess.check_output(script, shell=True, env=environment, text=True)
    assert compared == sum(language == "text" for language, _ in blocks) > 0


@pytest.mark.parametrize(("option", "limit", "refill_per_second"), [("", 30, 0), ('policy="api"', 60, 1)])
def test_the_middleware_of_the_readme_enforces_its_policies(option, limit, refill_per_second, tmp_path):
    blocks = code_blocks("README.md")
    (app,) = [text for language, text in blocks if language == "python"]
    (policies,) = [text for language, text in blocks if language == "toml"]
    assert option in (ROOT / "README.md").read_text()
    (tmp_path / "policies.toml").write_text(policies)
    port = free_port()
    with dev_cluster(tmp_path / "policies.toml") as cluster:
        app = localise(app, {"7600": cluster.ports[0]}).removesuffix(")\n") + f", {option})\n"
        (tmp_path / "app.py").write_text(app + 'app.get("/v1/orders")(lambda: [])\n')
        with process([sys.executable, "-m", "uvicorn", "app:app", "--port", str(port)], cwd=tmp_path):
            wait_until(lambda: is_listening(port))
            start = time.monotonic()
            statuses = [send(port, "/v1/orders", [("X-API-Key", "k1")])[0] for _ in range(100)]
            refilled = (time.monotonic() - start) * refill_per_second
    assert set(statuses) == {200, 429}
    assert limit <= statuses.count(200) <= limit + refilled
