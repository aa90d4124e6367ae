"""Turns each HTTP request into a tool call through an MCP adapter, and its result into a status.

The header X-Call holds the tool's arguments as JSON. With `holds`, the tool keeps running.
"""

import asyncio
import json
import os
import sys
from typing import Any

import fastmcp
import uvicorn
from mcp.server import MCPServer
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.types import Receive, Scope, Send
from tollgate_ratelimit import AsyncClient
from tollgate_ratelimit.fastmcp import TollgateMiddleware
from tollgate_ratelimit.mcp import TollgateExtension

CLIENT = AsyncClient(os.environ["NODE"], timeout=int(os.environ["DEADLINE_MS"]) / 1000)
holding: asyncio.Queue[None] = asyncio.Queue()
held_calls: list[asyncio.Task[Any]] = []


async def tool(attributes: dict[str, str], holds: bool) -> str:
    if holds:
        holding.put_nowait(None)
        await asyncio.Event().wait()
    return "ok"


def new_server(library: str, policy: str) -> Any:
    if library == "fastmcp":
        middleware = TollgateMiddleware(
            CLIENT, policy=policy, attributes=lambda context: context.message.arguments["attributes"]
        )
        return fastmcp.FastMCP("contract", tools=[tool], middleware=[middleware])
    extension = TollgateExtension(
        CLIENT, policy=policy, attributes=lambda context: context.params["arguments"]["attributes"]
    )
    server = MCPServer("contract", log_level="WARNING", extensions=[extension])
    server.add_tool(tool)
    return server


async def serve() -> None:
    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        header = Request(scope).headers.get("x-call")
        arguments = json.loads(header) if header else {"attributes": {"path": scope["path"]}, "holds": False}
        call = asyncio.create_task(client.call_tool("tool", arguments, raise_on_error=False))
        held = asyncio.create_task(holding.get())
        await asyncio.wait([call, held], return_when=asyncio.FIRST_COMPLETED)
        held.cancel()
        if call.done():
            result = call.result()
            response = PlainTextResponse(result.content[0].text, 429 if result.is_error else 200)
        else:
            held_calls.append(call)
            response = PlainTextResponse("ok")
        await response(scope, receive, send)

    async with fastmcp.Client(new_server(sys.argv[1], os.environ["POLICY"])) as client:
        config = uvicorn.Config(app, port=int(os.environ["PORT"]), lifespan="off", access_log=False)
        await uvicorn.Server(config).serve()


asyncio.run(serve())
