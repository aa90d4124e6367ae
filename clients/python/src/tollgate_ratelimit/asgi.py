"""Middleware for FastAPI, Starlette and any other ASGI application on asyncio."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from typing import Any

from ._calls import DEFAULT_URL
from ._decision import Decision
from ._describe import describe_scope
from ._middleware import AsyncAttributesFunction, ClientOrUrls, RequestChecker, refusal

__all__ = ["TollgateMiddleware"]

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

_RESPONSE_STARTS = ("http.response.start", "websocket.accept", "websocket.http.response.start")


class TollgateMiddleware:
    """Checks each HTTP request and WebSocket handshake. The decision is `scope["state"]["tollgate"]`.

    `attributes` takes the scope, and may be a coroutine function.
    """

    def __init__(
        self,
        app: Callable[[Message, Receive, Send], Awaitable[None]],
        client: ClientOrUrls = DEFAULT_URL,
        *,
        policy: str = "default",
        trusted_proxies: Sequence[str] = (),
        attributes: AsyncAttributesFunction | None = None,
    ) -> None:
        self.app = app
        self._checker = RequestChecker(client, policy, trusted_proxies, attributes)

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self.app(scope, receive, send)
        decision = await self._checker.check_async(describe_scope(scope), scope)
        if not decision.allowed:
            return await _refuse(decision, scope, send)
        scope.setdefault("state", {})["tollgate"] = decision

        async def send_with_headers(message: Message) -> None:
            if message["type"] in _RESPONSE_STARTS:
                headers = list(message.get("headers", ()))
                # The application's own headers win, such as those of a stricter limit on one route.
                own = {name.lower() for name, _ in headers}
                headers += (header for header in _encode(decision.headers) if header[0] not in own)
                message = {**message, "headers": headers}
            await send(message)

        await self.app(scope, receive, send_with_headers)


async def _refuse(decision: Decision, scope: Message, send: Send) -> None:
    kind = "http.response" if scope["type"] == "http" else "websocket.http.response"
    if scope["type"] == "websocket" and kind not in (scope.get("extensions") or ()):
        return await send({"type": "websocket.close", "code": 1013})
    headers, body = refusal(decision)
    await send({"type": f"{kind}.start", "status": decision.status, "headers": _encode(headers)})
    await send({"type": f"{kind}.body", "body": body})


def _encode(headers: dict[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
