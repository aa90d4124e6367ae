"""An MCP server whose tool calls are limited by user. README.md shows how to run it."""

import asyncio
import os

from mcp.server import MCPServer
from mcp.server.auth.provider import AccessToken
from mcp.server.auth.settings import AuthSettings
from pydantic import AnyHttpUrl
from tollgate_ratelimit.mcp import TollgateExtension

PORT = int(os.environ.get("PORT", "8000"))
USERS_BY_KEY = {"ada-laptop": "ada", "ada-phone": "ada", "bob-laptop": "bob"}
STOCK = {"red chair": 12, "red lamp": 0, "oak table": 3}


class DemoKeys:
    """Replace this with your own verifier. Limits count by the `subject` that it returns."""

    async def verify_token(self, token: str) -> AccessToken | None:
        user = USERS_BY_KEY.get(token)
        if user is None:
            return None
        return AccessToken(token=token, client_id="demo", scopes=[], subject=user)


nodes = os.environ.get("TOLLGATE_URL", "http://127.0.0.1:7600").split(",")
server = MCPServer(
    "shop",
    token_verifier=DemoKeys(),
    auth=AuthSettings(issuer_url=AnyHttpUrl(f"http://127.0.0.1:{PORT}"), resource_server_url=None),
    extensions=[TollgateExtension(nodes, policy="tools")],
)


@server.tool()
def search(query: str) -> list[str]:
    """Finds products by name."""
    return [product for product in STOCK if query.lower() in product]


@server.tool()
async def report() -> dict[str, int]:
    """Counts the stock of every product. This is slow and costly."""
    await asyncio.sleep(1)
    return STOCK


if __name__ == "__main__":
    server.run("streamable-http", host="127.0.0.1", port=PORT)
