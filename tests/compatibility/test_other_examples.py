"""Runs the examples of the previous release's manual that its own tests do not run.

released_clients.py copies this file to the release's `clients/python/mcp_tests`, so `cluster` and `libraries` are the
release's modules.
"""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import fastmcp
import pytest
from cluster import (
    PACKAGE,
    Cluster,
    dev_cluster,
    free_port,
    is_listening,
    process,
    send,
    wait_until,
)
from libraries import FastMcp, Sdk, serving, text
from mcp.server import MCPServer

ROOT = PACKAGE.parents[1]


def code_blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


@contextmanager
def service(command: list[str], folder: Path, port: int, policies: Path) -> Iterator[Cluster]:
    """Runs a service that finds its nodes in the environment."""
    with (
        dev_cluster(policies) as cluster,
        process(command, cwd=folder, env=os.environ | {"TOLLGATE_URL": ",".join(cluster.urls)}),
    ):
        wait_until(lambda: is_listening(port))
        yield cluster


@pytest.mark.anyio
@pytest.mark.parametrize("library", [Sdk(), FastMcp()], ids=["mcp", "fastmcp"])
async def test_the_mcp_guides_server_limits_tool_calls(library: Sdk | FastMcp, tmp_path: Path) -> None:
    blocks = code_blocks("examples/mcp-server/README.md", "python")
    (block,) = [block for block in blocks if f"tollgate_ratelimit.{library.name} " in block]
    (tmp_path / "policies.toml").write_text(
        'limit = [{ policy = "tools", name = "calls", key = ["tool"], limit = 2, window = "1h" }]'
    )

    def search() -> str:
        return "found"

    names: dict[str, Any] = {"MCPServer": MCPServer, "FastMCP": fastmcp.FastMCP}
    with dev_cluster(tmp_path / "policies.toml") as cluster:
        exec(block.replace("http://127.0.0.1:7600", cluster.urls[0]), names)  # noqa: S102
        server = names["server"]
        server.add_tool(search)
        app = server.streamable_http_app() if isinstance(library, Sdk) else server.http_app()
        async with serving(app) as url, library.connect(url) as client:
            results = [text(await library.call(client, "search")) for _ in range(3)]
    assert results[:2] == ["found", "found"]
    assert "Too many requests" in results[2]


def test_the_go_readmes_server_counts_down(tmp_path: Path) -> None:
    port = free_port()
    (program,) = code_blocks("clients/go/README.md", "go")
    (tmp_path / "main.go").write_text(program.replace(":8000", f":{port}"))
    install = code_blocks("clients/go/README.md", "sh")[0].replace("/path/to/tollgate", str(ROOT))
    offline = os.environ | {"GOPROXY": "off", "GOTOOLCHAIN": "local"}
    subprocess.run(["sh", "-ec", f"go mod init app\n{install}go build"], cwd=tmp_path, env=offline, check=True)
    (tmp_path / "policies.toml").write_text('limit = [{ name = "all", key = ["ip"], limit = 2, window = "1h" }]')
    with service(["./app"], tmp_path, port, tmp_path / "policies.toml"):
        assert [send(port)[2] for _ in range(2)] == [b"1 requests left\n", b"0 requests left\n"]
        assert send(port)[0] == 429


def test_the_sidecars_service_limits_refunds_and_bans(tmp_path: Path) -> None:
    """Makes the README's requests, without its containers."""
    example = ROOT / "examples/sidecars"
    policies = tmp_path / "policies.toml"
    # No unit may return between two requests.
    policies.write_text((example / "config/policies.toml").read_text().replace('"1m"', '"1h"'))
    port = free_port()

    def status(path: str, customer: str, method: str = "GET") -> int:
        return send(port, path, [("X-Api-Key", f"key-of-{customer}")], method)[0]

    command = ["frameworks-python", "-m", "uvicorn", "app:app", f"--port={port}"]
    with service(command, example, port, policies) as cluster:
        assert [send(port)[0] for _ in range(12)] == [200] * 10 + [429] * 2
        assert [status(path, "acme") for path in ["/broken", "/broken", "/"]] == [500, 500, 200]
        quota = "/v1/keys?policy=default&limit=monthly&attr.customer=acme&attr.plan=free"
        wait_until(lambda: json.loads(send(cluster.ports[0], quota)[2])["used"] == 1)
        assert [status("/login", "globex", "POST") for _ in range(7)] == [401] * 5 + [429] * 2
