"""Limits the tool calls of a server of the official MCP SDK, `mcp` 2."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from mcp.server.auth.middleware.auth_context import get_access_token
from mcp.server.context import CallNext, HandlerResult, ServerRequestContext
from mcp.server.extension import Extension
from mcp.types import CallToolRequestParams, CallToolResult, TextContent

from ._async_client import AsyncClient
from ._tool_calls import AttributesOf, Refusal, ToolLimiter

__all__ = ["TollgateExtension"]


class TollgateExtension(Extension):
    """Checks each tool call by `tool`, `user` and `client`, and holds a permit while the tool runs.

    `attributes` takes the request's context, and adds or replaces attributes. With `max_wait`, a call waits up to that
    many seconds for a turn.
    """

    identifier = "tollgate/rate-limit"

    def __init__(
        self,
        client: AsyncClient | str | Sequence[str] | None = None,
        *,
        policy: str = "default",
        attributes: AttributesOf[ServerRequestContext[Any, Any]] | None = None,
        max_wait: float | None = None,
    ) -> None:
        self._limiter = ToolLimiter(client, policy, attributes, max_wait)

    async def intercept_tool_call(
        self, params: CallToolRequestParams, ctx: ServerRequestContext[Any, Any], call_next: CallNext
    ) -> HandlerResult:
        result = await self._limiter.run(params.name, get_access_token(), ctx, call_next)
        if not isinstance(result, Refusal):
            return result
        return CallToolResult(
            content=[TextContent(type="text", text=result.text)],
            is_error=True,
            _meta={TollgateExtension.identifier: {"error": result.error, "retry_after_ms": result.retry_after_ms}},
        )
