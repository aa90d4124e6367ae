"""Runs the README's examples of installation, the client, FastAPI and Flask. `views.py` has those of Django."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated

import fastapi
import flask
import flask_limiter
import pytest
from cluster import CASES, PATIENCE, binary, process
from fastapi.middleware.cors import CORSMiddleware
from fastapi.testclient import TestClient
from test_tutorial import ROOT, code_blocks

from tollgate_ratelimit import Client
from tollgate_ratelimit.testing import fresh_node

POLICIES = """limit = [
    { name = "all", limit = 2, window = "1h" },
    { policy = "api", name = "all", limit = 2, window = "1h" },
]"""
USER = SimpleNamespace(id=42)


def example(words):
    (text,) = [text for _, text in code_blocks("clients/python/README.md") if words in text]
    return text


def run(words, **names):
    exec(example(words), names)  # noqa: S102
    return names["app"]


@pytest.fixture
def node(tmp_path):
    (tmp_path / "policies.toml").write_text(POLICIES)
    with fresh_node(tmp_path / "policies.toml") as url:
        yield url


def test_the_client_works_with_the_policies_of_dev(tmp_path):
    command = [binary(), "dev", "--nodes", "1", "--base-port", "0", "--json"]
    with process(command, stdout=subprocess.PIPE, env={**os.environ, "TMPDIR": str(tmp_path)}) as dev:
        (node,) = json.loads(dev.stdout.readline())["nodes"]
        environment = {**os.environ, "TOLLGATE_URL": node["http"]}
        script = example("client.reserve") + "assert attempt.id"
        assert subprocess.check_output([sys.executable, "-c", script], env=environment, text=True) == "exporting\n"
        dev.terminate()
        dev.wait()


def test_the_asgi_middleware(node):
    app = run("CORSMiddleware", app=fastapi.FastAPI(), CORSMiddleware=CORSMiddleware)
    responses = [TestClient(app).get("/", headers={"origin": "https://example.org"}) for _ in range(3)]
    assert [it.status_code for it in responses] == [404, 404, 429]
    assert "access-control-allow-origin" in responses[-1].headers


def test_the_wsgi_middleware(node):
    app = run("wsgi_app", app=flask.Flask(__name__))
    assert [app.test_client().get("/").status_code for _ in range(3)] == [404, 404, 429]


def test_the_fastapi_dependency(node):
    names = {"FastAPI": fastapi.FastAPI, "Depends": fastapi.Depends, "Annotated": Annotated, "User": SimpleNamespace}
    app = run("Depends(exports)", current_user=lambda: USER, **names)
    assert [TestClient(app).post("/exports").status_code for _ in range(4)] == [200, 200, 200, 429]


def test_the_flask_decorator_and_blueprint(node):
    app, blueprint = flask.Flask(__name__), flask.Blueprint("blueprint", __name__)
    blueprint.add_url_rule("/page", "page", lambda: "")
    run("blueprint", app=app, blueprint=blueprint, login_required=lambda view: view, g=SimpleNamespace(user=USER))
    app.register_blueprint(blueprint)
    assert [app.test_client().post("/exports").status_code for _ in range(4)] == [200, 200, 200, 429]
    assert [app.test_client().get("/page").status_code for _ in range(3)] == [200, 200, 429]


def shell_environment(**variables):
    return {
        **os.environ,
        "PATH": f"{Path(binary()).parent}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        **variables,
    }


@pytest.mark.parametrize("command", example("pip install").splitlines(), ids=["checkout", "git"])
def test_the_installation(command, tmp_path):
    shutil.copytree(ROOT / "clients/python", tmp_path / "clients/python")
    commit = "git init -q; git add .; git -c user.name=test -c user.email=test@example.org commit -qm test"
    offline = f"{commit}; {command} --quiet --no-index --no-build-isolation --target site"
    subprocess.run(["bash", "-ec", offline], cwd=tmp_path, env=shell_environment(), check=True)
    assert (tmp_path / "site/tollgate_ratelimit/asgi.py").exists()


def test_the_command_unlocks_the_user(node):
    app, address = flask.Flask(__name__), node.removeprefix("http://")
    names = {"Limiter": flask_limiter.Limiter, "get_remote_address": lambda: "admin"}
    exec(example("storage_uri="), names)  # noqa: S102
    names["limiter"].init_app(app)
    # The README's minute is aligned to the clock, and could end between two requests.
    app.add_url_rule("/login", "web.login", names["limiter"].limit("3 per 1 year")(lambda: ""))
    assert [app.test_client().get("/login").status_code for _ in range(4)] == [200, 200, 200, 429]
    command = example("limits clear").replace("127.0.0.1:7600", address).replace("1 minute", "1 year")
    subprocess.run(["bash", "-ec", command], env=shell_environment(), check=True)
    assert app.test_client().get("/login").status_code == 200


def test_the_contracts_commands_start_nodes_for_the_cases(tmp_path):
    ((_, script),) = code_blocks("clients/README.md")
    (tmp_path / "clients").symlink_to(ROOT / "clients")
    command = ["bash", "-ec", script.replace("tollgate dev", "exec tollgate dev")]
    with process(command, cwd=tmp_path, stdout=subprocess.PIPE, env=shell_environment(TMPDIR=str(tmp_path))) as dev:
        url = json.loads(dev.stdout.readline())["nodes"][0]["http"]
        assert (tmp_path / "cases.toml").read_text() == "\n".join(CASES["policies"]) + "\n"
        policy = CASES["requests"][0]["policy"]
        assert not Client(url, timeout=PATIENCE).check({}, policy=policy).unavailable
        dev.terminate()
        dev.wait()
