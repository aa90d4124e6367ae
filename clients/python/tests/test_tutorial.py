"""Runs the code blocks of the tutorial and the README, on free ports, with each way of installing the packages."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from cluster import PACKAGE, PATIENCE, binary, dev_cluster, free_port, is_listening, process, send, wait_until

ROOT = PACKAGE.parents[1]
SERVERS = {"python": "uvicorn app:app --port 8000\n", "node": "node app.js\n"}
FILES = {"toml": "policies.toml", "python": "app.py", "js": "app.js"}


def code_blocks(page, start=""):
    text = (ROOT / page).read_text()
    return re.findall(r"^```(\w+)\n(.*?)^```", text[text.index(start) :], re.DOTALL | re.MULTILINE)


def install(source, folder):
    """Stands in for the tutorial's install command, without a registry. Returns the service's environment."""
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "no_proxy": "*"}
    if source == "node checkout":
        npm = ["npm", "install", "--offline", "--silent", "--no-audit", "--prefix", ".", "--install-links"]
        subprocess.run([*npm, ROOT / "clients/node"], cwd=folder, check=True)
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


@pytest.mark.parametrize("source", ["python archive", "python git", "node checkout"])
def test_the_tutorial(source, tmp_path):
    blocks, environment = code_blocks("docs/guide/tutorial.md", "## 1."), install(source, tmp_path)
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
            elif text not in SERVERS.values():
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


SERVICE = """
from fastapi import FastAPI, Request, Response
from tollgate_ratelimit import AsyncClient

app = FastAPI()
app.get("/{status}")(lambda status: Response(status_code=int(status)))
identify = lambda scope: dict(Request(scope).query_params)
"""


@contextmanager
def readme_service(folder, policies, options=""):
    """Yields a cluster with these policies, and the port of a service that has the README's middleware."""
    (folder / "policies.toml").write_text(policies)
    middleware = dict(code_blocks("README.md"))["python"]
    middleware = middleware.replace("Middleware)", f"Middleware, client=AsyncClient(timeout={PATIENCE}){options})")
    (folder / "app.py").write_text(SERVICE + middleware)
    port = free_port()
    with dev_cluster(folder / "policies.toml", deadline_ms=4000) as cluster:
        environment = {**os.environ, "TOLLGATE_URL": ",".join(cluster.urls)}
        with process([sys.executable, "-m", "uvicorn", "app:app", "--port", str(port)], cwd=folder, env=environment):
            wait_until(lambda: is_listening(port))
            yield cluster, port


def test_the_middleware_of_the_readme_enforces_its_policy(tmp_path):
    with readme_service(tmp_path, dict(code_blocks("README.md"))["toml"]) as (_, port):
        for key in ["a", "b"]:
            responses = [send(port, "/200", headers=[("X-Api-Key", key)]) for _ in range(21)]
            assert [response[0] for response in responses] == [200] * 20 + [429]
            assert int(responses[-1][1]["retry-after"]) > 0
        assert [send(port, "/200")[0] for _ in range(21)] == [200] * 21


def test_middleware_enforces_the_plans_and_quotas_of_the_guide(tmp_path):
    _, policies = code_blocks("docs/guide/policies.md", "## Plans and quotas")[0]
    with readme_service(tmp_path, policies, ", attributes=identify") as (cluster, port):
        assert [send(port, "/200?customer=a&plan=free")[0] for _ in range(21)] == [200] * 20 + [429]
        assert [send(port, "/200?customer=b&plan=pro")[0] for _ in range(21)] == [200] * 21
        assert [send(port, "/200")[0] for _ in range(11)] == [200] * 10 + [429]
        assert send(port, "/500?customer=b&plan=pro")[0] == 500
        quota = "/v1/keys?policy=default&limit=monthly&attr.customer=b&attr.plan=pro"
        wait_until(lambda: json.loads(send(cluster.ports[0], quota)[2])["used"] == 21)
        cluster.signal(0, 9)
        wait_until(lambda: not is_listening(cluster.ports[0]))
        assert send(port, "/200?customer=b&plan=pro")[1]["x-ratelimit-limit"] == "600"
