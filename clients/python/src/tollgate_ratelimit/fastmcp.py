"""Limits the tool calls of a FastMCP server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fastmcp.exceptions import ToolError
from fastmcp.server.dependencies import get_access_token
from fastmcp.server.middleware import CallNext, Middleware, MiddlewareContext

from ._async_client import AsyncClient
from ._tool_calls import AttributesOf, Refusal, ToolLimiter

if TYPE_CHECKING:
    from fastmcp.tools import ToolResult
    from mcp.types import CallToolRequestParams

__all__ = ["TollgateMiddleware"]


class TollgateMiddleware(Middleware):
    """Checks each tool call by `tool`, `user` and `client`, and holds a permit while the tool runs.

    `attributes` takes the middleware's context, and adds or replaces attributes. With `max_wait`, a call waits up to
    that many seconds for a turn.
    """

    def __init__(
        self,
        client: AsyncClient | str | Sequence[str] | None = None,
        *,
        policy: str = "default",
        attributes: AttributesOf[MiddlewareContext[CallToolRequestParams]] | None = None,
        max_wait: float | None = None,
    ) -> None:
        self._limiter = ToolLimiter(client, policy, attributes, max_wait)

    async def on_call_tool(
        self, context: MiddlewareContext[CallToolRequestParams], call_next: CallNext[CallToolRequestParams, ToolResult]
    ) -> ToolResult:
        result = await self._limiter.run(context.message.name, get_access_token(), context, call_next)
        if isinstance(result, Refusal):
            raise ToolError(result.text)
        return result
