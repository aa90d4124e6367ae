"""Stands in for an agent: asks server.py for three reports at once, and prints each result as it arrives."""

import asyncio
import os

import httpx2
from mcp import Client
from mcp.client.streamable_http import streamable_http_client
from mcp.types import TextContent

URL = f"http://127.0.0.1:{os.environ.get('PORT', '8000')}/mcp"


async def print_report(client: Client) -> None:
    result = await client.call_tool("report")
    texts = [part.text for part in result.content if isinstance(part, TextContent)]
    print(" ".join(texts) if result.is_error else result.structured_content)


async def main() -> None:
    async with (
        httpx2.AsyncClient(headers={"authorization": "Bearer ada-laptop"}, timeout=30, trust_env=False) as http,
        Client(streamable_http_client(URL, http_client=http)) as client,
    ):
        await asyncio.gather(*(print_report(client) for _ in range(3)))


if __name__ == "__main__":
    asyncio.run(main())
