"""Middleware for FastAPI, Starlette and any other ASGI application."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from ._decision import Decision
from ._describe import describe_scope
from ._middleware import (
    TIMEOUT_STATUSES,
    ClientOrUrls,
    Decisions,
    Options,
    RequestChecker,
    is_refundable,
    redirect_of,
    refusal,
)
from ._receiver import Message, Receive, Receiver
from ._tally import logger
from ._upload import Upload, upload_of
from ._withdrawal import Withdrawn

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["TollgateMiddleware"]

Send = Callable[[Message], Awaitable[None]]

CLIENT_CLOSED_REQUEST = 499
"""The status that nginx logs for a request whose end user has gone."""
_RESPONSE_STARTS = ("http.response.start", "websocket.accept", "websocket.http.response.start")
_HANDSHAKE_STATUSES = {"websocket.accept": 101, "websocket.close": 403}
_DISCONNECT_TURNS = 50
"""Enough turns of the event loop for a pending disconnection to pass through other middleware."""


class TollgateMiddleware:
    """Checks each HTTP request and WebSocket handshake. The decision is `scope["state"]["tollgate"]`.

    The options' functions take the scope, and may be coroutine functions. `on_refusal` returns an ASGI application,
    such as a Starlette `Response`.
    """

    def __init__(
        self,
        app: Callable[[Message, Receive, Send], Awaitable[None]],
        client: ClientOrUrls = None,
        **options: Unpack[Options],
    ) -> None:
        self.app = app
        self._error: Exception | None = None
        try:
            self._checker = RequestChecker(client, **options)
        except Exception as error:
            # Starlette creates middleware during the lifespan call. Servers take an exception from that call to mean
            # that the application has no lifespan, and start anyway.
            if not any(frame.name == "build_middleware_stack" for frame in traceback.extract_stack()):
                raise
            logger.error("Tollgate's middleware is misconfigured: %s", error)
            self._error = error

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if self._error is not None:
            if scope["type"] == "lifespan":
                await receive()
                await send({"type": "lifespan.startup.failed", "message": f"TollgateMiddleware: {self._error}"})
            raise self._error.with_traceback(None)
        if scope["type"] not in ("http", "websocket"):
            return await self.app(scope, receive, send)
        decisions = Decisions.of(scope)
        try:
            await self._respond(scope, receive, send, decisions)
        except GeneratorExit:
            # The event loop has dropped this request, so only the keeper can release its permits.
            decisions.abandon()
            raise
        finally:
            if decisions.permits:
                await decisions.end_async()
            decisions.admitted_by.clear()

    async def _respond(self, scope: Message, receive: Receive, send: Send, decisions: Decisions) -> None:
        # A FastAPI application that this middleware wraps has yet to set its root path.
        description = describe_scope(scope, root_path=getattr(self.app, "root_path", ""))
        receiver = Receiver(receive)
        try:
            decision = await self._checker.check_async(description, scope, decisions, receiver)
        except Withdrawn:
            return await _respond_to_nobody(scope, send)
        receive = receiver.receive
        scope.setdefault("state", {})["tollgate"] = decisions.latest
        app = self.app
        if decision is not None and not decision.allowed:
            if scope["type"] == "websocket" and "websocket.http.response" not in (scope.get("extensions") or ()):
                return await send({"type": "websocket.close", "code": 1013})
            app = await self._checker.call_async("on_refusal", scope, decision)
            if app is None:
                return await _refuse(decision, scope, send)

        async def send_with_headers(message: Message) -> None:
            if message["type"] in _RESPONSE_STARTS:
                headers = list(message.get("headers", ()))
                own = {name.lower() for name, _ in headers}
                headers += [line for line in decisions.header_lines if line[0] not in own]
                message = {**message, "headers": headers}
            elif message["type"] == "http.response.body" and not message.get("more_body"):
                # The application may go on with a background task.
                decisions.start_end()
            await send(message)

        if self._checker.needs_status(decision):
            upload = None
            if decision is not None and is_refundable(decision):
                upload = decision._upload = upload_of(scope)
            return await _run_and_report(app, scope, receive, send_with_headers, [(self._checker, decision)], upload)
        await app(scope, receive, send_with_headers)


async def _run_and_report(
    app: Callable[[Message, Receive, Send], Awaitable[None]],
    scope: Message,
    receive: Receive,
    send: Send,
    unreported: list[tuple[RequestChecker, Decision | None]],
    upload: Upload | None,
) -> None:
    """Runs an application. The start of its response empties `unreported`. `upload` gets its waits for the body."""
    before_body: list[tuple[RequestChecker, Decision | None]] = []
    # Starlette's `@app.middleware` ends a failed stream normally, and only then raises its error.
    empty_streams: list[tuple[RequestChecker, Decision | None]] = []
    head: Message = {}

    def forfeit_refunds() -> None:
        for checker, decision in unreported + before_body:
            checker.forfeit_refund(decision)

    async def receive_and_watch() -> Message:
        nonlocal upload
        if upload is None:
            message = await receive()
        else:
            with upload:
                message = await receive()
            if not message.get("more_body"):
                # Any further call waits for a disconnection.
                upload = None
        if message["type"].endswith(".disconnect"):
            forfeit_refunds()
        return message

    async def report_and_send(message: Message) -> None:
        nonlocal head
        if "headers" in message:
            # Any iterable is allowed, and these are read twice.
            message = {**message, "headers": list(message["headers"])}
        while unreported and (status := message.get("status") or _HANDSHAKE_STATUSES.get(message["type"])):
            checker, decision = unreported.pop()
            before_body.append((checker, decision))
            headers = ((name.decode("latin-1"), value.decode("latin-1")) for name, value in message.get("headers", ()))
            root = scope.get("app_root_path", scope.get("root_path")) or ""
            await checker.report_async(decision, status, redirect_of(status, headers, root))
        is_empty = message.get("body") == b""
        if message["type"] == "http.response.start":
            head = message
        elif not (is_empty and message.get("more_body")):
            if is_empty and before_body and _is_stream(head):
                empty_streams.extend(before_body)
            before_body.clear()
        try:
            await send(message)
        except OSError:
            forfeit_refunds()
            raise

    try:
        await app(scope, receive_and_watch, report_and_send)
    except Exception as error:
        # The server or an outer middleware responds with 500, or aborts an empty stream.
        for checker, decision in unreported + before_body + empty_streams:
            checker.note_error(decision, error)
            await checker.refund_async(decision, 500)
        raise
    except asyncio.CancelledError:
        # An outer timeout cancels the application, and so do some servers after a disconnection.
        if refundable := [pair for pair in unreported + before_body if is_refundable(pair[1])]:
            if not await _is_connected(receive):
                forfeit_refunds()
            for checker, decision in refundable:
                with suppress(asyncio.CancelledError):
                    await checker.refund_async(decision, *TIMEOUT_STATUSES)
        raise


def _is_stream(head: Message) -> bool:
    names = (name.lower() for name, _ in head.get("headers", ()))
    return head.get("status") not in (204, 304) and b"content-length" not in names


async def _is_connected(receive: Receive) -> bool:
    async def await_disconnection() -> None:
        while not (await receive())["type"].endswith(".disconnect"):  # noqa: ASYNC110
            # Some middleware replays a body forever, without suspending.
            await asyncio.sleep(0)

    waiting = asyncio.ensure_future(await_disconnection())
    for _ in range(_DISCONNECT_TURNS):
        # A cancel scope of AnyIO cancels every further wait.
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
    return waiting.cancel()


async def _respond_to_nobody(scope: Message, send: Send) -> None:
    """Outer middleware may fail without a response, although the end user has gone."""
    if scope["type"] == "http":
        with suppress(OSError):
            await send({"type": "http.response.start", "status": CLIENT_CLOSED_REQUEST, "headers": []})
            await send({"type": "http.response.body", "body": b""})


async def _refuse(decision: Decision, scope: Message, send: Send) -> None:
    kind = "http.response" if scope["type"] == "http" else "websocket.http.response"
    headers, body = refusal(decision)
    await send({"type": f"{kind}.start", "status": decision.status, "headers": _encode(headers)})
    await send({"type": f"{kind}.body", "body": body})


def _encode(headers: dict[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
