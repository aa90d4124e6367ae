"""The example, the recipe and the remedies of examples/mcp-server/README.md."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys

import anyio
import fastmcp
import pytest
from cluster import PACKAGE, PATIENCE, dev_cluster, free_port, is_listening, process, send, wait_until
from fastmcp.server.middleware.error_handling import ErrorHandlingMiddleware
from fastmcp.server.providers.addressing import hashed_backend_name
from fastmcp.server.transforms.search import RegexSearchTransform
from libraries import HAS_SDK_2, REVISIONS, FastMcp, Sdk, text
from mcp.types import CallToolResult

from tollgate_ratelimit import Client
from tollgate_ratelimit.fastmcp import TollgateMiddleware

pytestmark = pytest.mark.anyio
ROOT = PACKAGE.parents[1]
EXAMPLE = ROOT / "examples/mcp-server"
README = (EXAMPLE / "README.md").read_text()
EXPRESS = """
import {{ createRequire }} from 'node:module';
const express = createRequire(import.meta.url)('express');
const app = express().use(express.json(), (request, response, next) => {{
  request.auth = {{ clientId: 'app', extra: {{ sub: '{user}' }} }};
  next();
}});
{recipe}
limitToolCalls(app);
app.post('/mcp', (request, response) => response.json({{ result: 'ran' }}));
app.listen({port}, '127.0.0.1');
"""


@pytest.mark.skipif(not HAS_SDK_2, reason="needs mcp 2")
async def test_the_example_enforces_its_three_limits(tmp_path):
    sdk, port = Sdk(), free_port()
    commands = re.findall(r"```sh\n(.*?)```", README, re.DOTALL)[1]
    commands = commands.replace("target/mcp/bin/python", shlex.quote(sys.executable))
    (*dev, policies), server, agent = map(shlex.split, commands.splitlines())
    assert dev == ["target/debug/tollgate", "dev", "--policies"]
    with dev_cluster(shutil.copy(ROOT / policies, tmp_path)) as cluster:
        tollgate = Client(cluster.urls, timeout=PATIENCE)
        environment = {**os.environ, "PORT": str(port), "TOLLGATE_URL": ",".join(cluster.urls)}
        with process(server, cwd=ROOT, env=environment, stderr=subprocess.DEVNULL):
            wait_until(lambda: is_listening(port))
            assert send(port, "/mcp", [("Authorization", "Bearer guess")], "POST")[0] == 401
            async with sdk.connect(f"http://127.0.0.1:{port}/mcp", "ada-phone", REVISIONS[0]) as client:
                assert text(await sdk.call(client, "search", query="Oak")) == "oak table"
                report = {"user": "ada", "tool": "report"}
                with tollgate.permit(report, policy="tools"):
                    assert (await sdk.call(client, "report")).structured_content["oak table"] == 3
                    with tollgate.permit(report, policy="tools"):
                        done = await anyio.run_process(agent, cwd=ROOT, env=environment)
                        refusal, *others = done.stdout.decode().splitlines()
                        assert "Too many calls are running" in refusal
                        assert others == [refusal] * 2
                        assert f"```text\n{refusal}\n" in README
                assert exhaust(tollgate, report) == ["daily-reports"]
                assert "Too many requests" in text(await sdk.call(client, "report"))
                assert not (await sdk.call(client, "search", query="red")).is_error
                assert exhaust(tollgate, {"user": "ada", "tool": "search"}) == ["per-user"]
                assert "Too many requests" in text(await sdk.call(client, "search", query="red"))


def exhaust(tollgate, attributes):
    while decision := tollgate.check(attributes, policy="tools"):
        pass
    return decision.denied_by


@pytest.mark.parametrize(
    ("policy", "expected"),
    [("required", r"Too many requests, retry in \d+ seconds"), ("message", r"Retry in \d+ seconds\. Upgrade .*")],
)
def test_the_typescript_recipe_refuses_with_a_tool_error(cluster, user, tmp_path, policy, expected):
    def post(message):
        status, _, body = send(port, "/mcp", [("Content-Type", "application/json")], "POST", json.dumps(message))
        return json.loads(body) if status == 200 else status

    def call(name):
        return {"jsonrpc": "2.0", "id": 7, "method": "tools/call", "params": {"name": name}}

    recipe = (EXAMPLE / "limit-tool-calls.mjs").read_text()
    recipe = recipe.replace("http://127.0.0.1:7600", cluster.urls[0]).replace("policy: 'tools'", f"policy: '{policy}'")
    port = free_port()
    (tmp_path / "app.mjs").write_text(EXPRESS.format(recipe=recipe, user=user, port=port))
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules/tollgate-ratelimit").symlink_to(PACKAGE.parent / "node")
    with process(["node", tmp_path / "app.mjs"], env={**os.environ, "NODE_PATH": "/usr/share/nodejs"}):
        wait_until(lambda: is_listening(port))
        assert [post(call(name)) for name in ("search", "x" * 10_000, None)] == [{"result": "ran"}] * 3
        refusal = post(call("search"))
        assert post({"jsonrpc": "2.0", "id": 8, "method": "tools/list"}) == {"result": "ran"}
        assert post([call("search")]) == 400
    assert refusal["id"] == 7 and refusal["result"]["isError"]
    advice = text(CallToolResult.model_validate(refusal["result"]))
    assert re.fullmatch(rf"The tool 'search' did not run\. {expected}", advice)


@pytest.fixture
def server(tollgate, user):
    limiter = TollgateMiddleware(tollgate, policy="aliases", attributes=lambda context: {"user": user})
    return fastmcp.FastMCP("test", middleware=[limiter])


async def test_a_call_through_tool_search_is_limited_as_the_inner_tool(server, tools):
    server.tool(tools.search)
    server.add_transform(RegexSearchTransform())
    async with fastmcp.Client(server) as client:
        results = [await client.call_tool("call_tool", {"name": "search"}, raise_on_error=False) for _ in range(3)]
    assert tools.searches == 2
    assert "'search' did not run" in text(results[-1])


async def test_both_names_of_an_apps_tool_share_a_limit(server, tools):
    app = fastmcp.FastMCPApp("shop")
    app.tool(model=True)(tools.search)
    server.add_provider(app)
    async with fastmcp.Client(server) as client:
        results = [await FastMcp().call(client, name) for name in ["search", hashed_backend_name("shop", "search")] * 2]
    assert [result.is_error for result in results] == [False, False, True, True]
    assert tools.searches == 2


async def test_a_mounted_tool_is_checked_with_its_namespace(tollgate, user, tools):
    child = fastmcp.FastMCP("child", tools=[tools.search])
    for policy, errors in [("three", [False] * 4), ("aliases", [False, False, True, True])]:
        limiter = TollgateMiddleware(tollgate, policy=policy, attributes=lambda context: {"user": user})
        parent = fastmcp.FastMCP("parent", middleware=[limiter])
        parent.mount(child, namespace="crm")
        async with fastmcp.Client(parent) as client:
            results = [await FastMcp().call(client, "crm_search") for _ in range(4)]
        assert [result.is_error for result in results] == errors
    assert "'crm_search' did not run" in text(results[-1])


async def test_a_refusal_stays_a_tool_error_before_the_error_handling(server, tools):
    server.tool(tools.search)
    server.add_middleware(ErrorHandlingMiddleware())
    async with fastmcp.Client(server) as client:
        results = [await FastMcp().call(client, "search") for _ in range(3)]
    assert results[-1].is_error and "'search' did not run" in text(results[-1])
