"""Follows docs/guide/deploy.md on free ports of one host, with one replica in each language.

It also rotates their token, as docs/guide/security.md says.
"""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from cluster import PATIENCE, binary, free_port, is_listening, process, send, wait_until
from test_tutorial import ROOT, code_blocks

# The existing services. The guide's code goes in place of `%s`.
FASTAPI = """from types import SimpleNamespace
from fastapi import FastAPI, Response
app, CUSTOMERS = FastAPI(), {key: SimpleNamespace(id=key, plan="free") for key in ("42", "43")}
app.get("/{path:path}")(lambda: None)
app.post("/login")(lambda: Response(status_code=401))
%s"""
EXPRESS = """import { createRequire } from 'node:module';
const app = createRequire(import.meta.url)('express')();
app.use((request, response, next) => {
  if (request.get('x-api-key')) request.user = { id: request.get('x-api-key'), plan: 'free' };
  next();
});
%s
app.post('/login', (request, response) => response.status(401).end());
app.use((request, response) => response.end()).listen(process.argv[2], '127.0.0.1');"""
GO = """package main
import ("net/http"; "net/netip"; "os"; "tollgate")
func customerOf(r *http.Request) (string, string) { return r.Header.Get("x-api-key"), "free" }
func main() {
    mux := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
        if r.Method == "POST" { w.WriteHeader(401) }
    })
    %s
    panic(http.ListenAndServe("127.0.0.1:" + os.Args[1], limit(mux)))
}"""


def block(words):
    """The test itself is the load balancer."""
    (text,) = [text for _, text in code_blocks("docs/guide/deploy.md") if words in text]
    return text.replace("10.0.0.9", "127.0.0.1").replace("/path/to/tollgate", str(ROOT))


def shell(script, folder, environment):
    return subprocess.check_output(["bash", "-ec", script], cwd=folder, env=environment, text=True)


def build_services(folder, environment):
    """Returns commands that take a port. The tests themselves run with the Python library installed."""
    (folder / "app.py").write_text(FASTAPI % block("add_middleware"))
    (folder / "app.mjs").write_text(EXPRESS % block("app.use"))
    (folder / "main.go").write_text(GO % block("tollgate.Middleware"))
    assert ("sh", block("npm install").replace(str(ROOT), "/path/to/tollgate")) in code_blocks("clients/node/README.md")
    (folder / "package.json").write_text("{}")
    shell(
        f"{block('npm install')}go mod init app\n{block('go mod edit')}go build -race -buildvcs=false",
        folder,
        environment,
    )
    return [[sys.executable, "-m", "uvicorn", "app:app", "--port"], ["node", "app.mjs"], [folder / "app"]]


def rotate_token(folder: Path, nodes: list[int], replicas: list[int], environment: dict[str, str]) -> None:
    """Every replica must have its requests checked throughout."""

    def accepts(token: str) -> set[bool]:
        for port in replicas:
            status, headers, _ = send(port, headers=[("X-Forwarded-For", "203.0.113.8")])
            assert status in (200, 429)
            assert any("ratelimit" in name.lower() for name in headers), "a request was not checked"
        headers = [("Authorization", f"Bearer {token.strip()}"), ("Content-Type", "application/json")]
        return {send(port, "/v1/check", headers, "POST", "{}")[0] != 401 for port in nodes}

    def follow(words: str) -> None:
        (command,) = [line for line in (ROOT / "docs/guide/security.md").read_text().splitlines() if words in line]
        for index in range(len(nodes)):
            shell(command.replace("/etc/tollgate", f"host{index}").replace("/etc/shop", "files"), folder, environment)

    shell("tollgate keygen --out new.token", folder, environment)
    old, new = ((folder / name).read_text() for name in ("files/shop.token", "new.token"))
    follow(">> /etc/tollgate")
    wait_until(lambda: accepts(new) == {True})
    follow("new.token > /etc/shop")
    assert accepts(old) == {True}
    follow("new.token > /etc/tollgate")
    wait_until(lambda: accepts(old) == {False})
    assert accepts(new) == {True}


def test_three_replicas_share_the_limits_and_outlive_a_node(tmp_path):
    offline = {"npm_config_offline": "true", "npm_config_audit": "false", "GOPROXY": "off", "GOTOOLCHAIN": "local"}
    path = f"{Path(binary()).parent}:{os.environ['PATH']}"
    environment = {**os.environ, **offline, "PATH": path, "NODE_PATH": "/usr/share/nodejs"}
    http, quic, ports = ([free_port() for _ in range(3)] for _ in range(3))
    files, services = tmp_path / "files", build_services(tmp_path, environment)
    files.mkdir()
    shell(block("keygen"), files, environment)
    (files / "policies.toml").write_text(block("[[limit]]"))
    # No busy machine makes a node give up on a key's owner before it has died.
    settings = f"check_deadline_ms = {PATIENCE * 200}\nforward_timeout_ms = {PATIENCE * 50}\n" + block("seeds =")
    settings = re.sub(r"10\.0\.0\.(\d):7601", lambda host: f"127.0.0.1:{quic[int(host[1]) - 1]}", settings)
    start, wait = block("tollgate node --config"), block("tollgate wait").splitlines()[0]

    def variables(index):
        """As the guide sets them, with this host's node first."""
        urls = iter(http[index:] + http[:index])
        text = block("TOLLGATE_URL").replace("/etc/shop", str(files))
        return re.sub(r"[\d.]+:7600", lambda _: f"127.0.0.1:{next(urls)}", text)

    operator = {**environment, "TOLLGATE_TO": f"127.0.0.1:{http[0]}"}

    def command(words):
        return shell(block(words), tmp_path / "host0", operator)

    def status(index, target="/", key=None):
        headers = [("X-Forwarded-For", "203.0.113.7")] + [("X-Api-Key", key)] * bool(key)
        return send(ports[index % 3], target, headers)[0]

    with ExitStack() as stack:
        nodes = []
        for index in range(3):
            host = shutil.copytree(files, tmp_path / f"host{index}")
            (host / "node.toml").write_text(settings.replace("0.0.0.0:7600", f"127.0.0.1:{http[index]}"))
            listen = {**environment, "TOLLGATE_QUIC": f"127.0.0.1:{quic[index]}"}
            nodes.append(stack.enter_context(process(start.split(), cwd=host, env=listen)))
        for index, (service, port) in enumerate(zip(services, ports, strict=True)):
            shell(f"{wait.strip()} --to 127.0.0.1:{http[index]}", tmp_path / f"host{index}", environment)
            script = f'set -a\n{variables(index)}exec "$@"'
            stack.enter_context(
                process(["bash", "-ec", script, "-", *service, str(port)], cwd=tmp_path, env=environment)
            )
        wait_until(lambda: all(map(is_listening, ports)))

        rotate_token(tmp_path, http, ports, environment)
        assert [status(index) for index in range(31)] == [200] * 30 + [429]
        assert [status(index, "/healthz") for index in range(3)] == [200] * 3
        assert [status(index, "/api/a", "42") for index in range(62)] == [200] * 60 + [429] * 2
        assert re.search(r"\b2 +(default/)?rate +limit_exceeded", command("keys show"))
        wait_until(lambda: re.search(r"\b42\b.*\b60\b", command("tollgate usage\n")))

        def login(index):
            return send(ports[index % 3], "/login", [("X-Forwarded-For", "203.0.113.9")], "POST")[0]

        assert [login(index) for index in range(10)] == [401] * 10
        wait_until(lambda: "203.0.113.9" in shell("tollgate bans", tmp_path / "host0", operator))
        assert [login(index) for index in range(3)] == [429] * 3

        command("--all-keys")
        wait_until(
            lambda: all(
                "monthly"
                in shell(f"tollgate overrides list --to 127.0.0.1:{port}", tmp_path / f"host{index}", environment)
                for index, port in enumerate(http)
            )
        )
        assert [status(index, "/api/a", "43") for index in range(21)] == [200] * 20 + [429]

        nodes[0].terminate()
        nodes[0].wait()
        assert [status(index, key="42") for index in range(3)] == [429] * 3


def test_the_loop_limits_websocket_messages(cluster, unique, monkeypatch):
    class Socket:
        async def iter_text(self):
            for _ in range(102):
                yield "hello"

        async def send_text(self, text):
            sent.append(text)

    sent, names = [], {"reply_to": str.upper}
    monkeypatch.setenv("TOLLGATE_URL", ",".join(cluster.urls))
    exec(block("iter_text").replace("AsyncClient()", f"AsyncClient(timeout={PATIENCE})"), names)  # noqa: S102
    asyncio.run(names["serve"](Socket(), unique))
    assert sent == ["HELLO"] * 100 + ["Too many messages"] * 2
