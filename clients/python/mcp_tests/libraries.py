"""The real server and client of the SDK and of FastMCP, behind one interface, over HTTP on loopback."""

import asyncio
import socket
import time
from contextlib import asynccontextmanager, nullcontext
from importlib.metadata import version

import fastmcp
import uvicorn
from cluster import PATIENCE
from fastmcp.server.auth import AccessToken, TokenVerifier

HAS_SDK_2 = not version("mcp").startswith("1.")
"""FastMCP 3 needs `mcp` 1, which has no extensions, and only the older revision."""
REVISIONS = ["2025-11-25", "2026-07-28"] if HAS_SDK_2 else ["2025-11-25"]


class Verifier(TokenVerifier):
    """Accepts any token of the form FIELD.USER.CLIENT. FIELD is where the user goes: `subject`, `claims` or `none`."""

    async def verify_token(self, token):
        field, user, client = token.split(".")
        identity = {"subject": {"subject": user}, "claims": {"claims": {"sub": user}}, "none": {}}[field]
        return AccessToken(token=token, client_id=client, scopes=[], **identity)


class Sdk:
    name = "mcp"

    def app(self, tools, *arguments, is_open=False, is_limited=True, **options):
        from mcp.server import MCPServer
        from mcp.server.auth.settings import AuthSettings

        from tollgate_ratelimit.mcp import TollgateExtension

        auth = AuthSettings(issuer_url="http://127.0.0.1", resource_server_url=None)
        server = MCPServer(
            "test",
            log_level="WARNING",
            extensions=[TollgateExtension(*arguments, **options)] if is_limited else [],
            **({} if is_open else {"auth": auth, "token_verifier": Verifier()}),
        )
        for tool in tools:
            server.add_tool(tool)
        return server.streamable_http_app()

    @asynccontextmanager
    async def connect(self, url, token=None, revision=REVISIONS[-1]):
        import httpx2
        from mcp import Client
        from mcp.client.streamable_http import streamable_http_client

        headers = {"authorization": f"Bearer {token}"} if token else {}
        async with (
            httpx2.AsyncClient(headers=headers, timeout=PATIENCE, trust_env=False) as http,
            Client(streamable_http_client(url, http_client=http), mode=mode(revision)) as client,
        ):
            assert client.protocol_version == revision
            yield client

    async def call(self, client, tool, **arguments):
        return await client.call_tool(tool, arguments)

    async def list_tools(self, client):
        return (await client.session.list_tools()).tools


class FastMcp:
    name = "fastmcp"

    def app(self, tools, *arguments, is_open=False, is_limited=True, **options):
        from tollgate_ratelimit.fastmcp import TollgateMiddleware

        middleware = [TollgateMiddleware(*arguments, **options)] if is_limited else []
        auth = None if is_open else Verifier()
        return fastmcp.FastMCP(
            "test", tools=tools, auth=auth, middleware=middleware, mask_error_details=True
        ).http_app()

    @asynccontextmanager
    async def connect(self, url, token=None, revision=REVISIONS[-1]):
        options = {"mode": mode(revision)} if HAS_SDK_2 else {}
        async with fastmcp.Client(url, auth=token, timeout=PATIENCE, **options) as client:
            assert (client.protocol_version if HAS_SDK_2 else client.initialize_result.protocolVersion) == revision
            yield client

    async def call(self, client, tool, **arguments):
        return await client.call_tool(tool, arguments, raise_on_error=False)

    async def list_tools(self, client):
        return (await client.session.list_tools()).tools


LIBRARIES = [Sdk(), FastMcp()] if HAS_SDK_2 else [FastMcp()]


def mode(revision):
    return "legacy" if revision == REVISIONS[0] else "auto"


def text(result):
    return result.content[0].text


async def until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        await asyncio.sleep(0.01)


@asynccontextmanager
async def serving(app):
    """Serves an application on the running event loop, and yields its URL."""
    config = uvicorn.Config(app, log_config=None, access_log=False, timeout_keep_alive=10 * PATIENCE, ws="none")
    config.timeout_graceful_shutdown = 1
    server = uvicorn.Server(config)
    # Through the signal handlers, the end of one server would end the event streams of all later ones.
    server.capture_signals = nullcontext
    with socket.socket(proto=socket.IPPROTO_TCP) as listener:
        listener.bind(("127.0.0.1", 0))
        task = asyncio.create_task(server.serve([listener]))
        await until(lambda: server.started)
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/mcp"
        finally:
            server.should_exit = True
            await task
