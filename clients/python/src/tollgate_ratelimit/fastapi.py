"""A FastAPI dependency, which limits single routes or routers."""

from collections.abc import AsyncIterator, Callable
from copy import copy
from functools import partial
from inspect import Parameter, Signature, isawaitable, iscoroutinefunction, signature
from typing import Annotated, Any

from fastapi import Depends, HTTPException, Response, WebSocketException, params
from fastapi.exception_handlers import http_exception_handler
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException as StarletteHTTPException
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from ._decision import Decision
from ._describe import describe_scope
from ._middleware import ClientOrUrls, Decisions, RequestChecker, is_refundable, refusal, response_headers
from ._receiver import Receiver
from ._upload import upload_of
from ._withdrawal import Withdrawn
from .asgi import CLIENT_CLOSED_REQUEST, _run_and_report

__all__ = ["RateLimit", "Refusal", "ReportMiddleware", "refusal_response"]

_UNREPORTED = "tollgate.unreported"
_UPLOAD = "tollgate.upload"


async def _add_headers_to_errors(connection: HTTPConnection) -> AsyncIterator[None]:
    """FastAPI drops a dependency's headers if the handler raises an exception. This also releases the permits."""
    try:
        yield
    except StarletteHTTPException as error:
        # A subclass need not call the constructor that sets `headers`.
        headers = getattr(error, "headers", None) or {}
        own = {name.lower() for name in headers}
        added = {name: value for name, value in Decisions.of(connection.scope).headers.items() if name not in own}
        # A copy would lack the values in slots.
        if not added or any(vars(kind).get("__slots__") for kind in type(error).__mro__):
            raise
        # An application may raise one instance for many requests. `copy` would call its constructor wrongly.
        clone = type(error).__new__(type(error), *error.args)
        vars(clone).update(vars(error), headers={**added, **headers})
        raise clone.with_traceback(error.__traceback__) from error.__cause__
    finally:
        await Decisions.of(connection.scope).end_async()


class RateLimit:
    """Checks a request or WebSocket handshake and returns the decision: `Depends(RateLimit(policy="login"))`.

    It takes the middleware's options. Their functions take the `Request` or `WebSocket`, and may be coroutine
    functions. `attributes`, `cost` and `skip` may also be `Depends(function)`, which can depend on the current user.
    A refusal raises `Refusal`, unless `on_refusal` raises another exception.
    With `failure_statuses`, or a limit with `statuses` or `refund_statuses`, the application needs `ReportMiddleware`.
    """

    def __init__(self, client: ClientOrUrls = None, **options: Any) -> None:
        names = [name for name in ("skip", "attributes", "cost") if isinstance(options.get(name), params.Depends)]
        if names:
            values = _collector({name: options.pop(name) for name in names})
            *others, last = signature(self.__call__).parameters.values()
            self.__signature__ = Signature([*others, last.replace(annotation=Any, default=Depends(values))])
        self._checker = RequestChecker(client, **options)

    async def __call__(
        self,
        request: HTTPConnection,
        response: Response,
        _values: Annotated[Any, Depends(_add_headers_to_errors)] = None,
    ) -> Decision | Any:
        """Returns None only if `skip` applies, or this limiter has already admitted the request."""
        scope, decisions = request.scope, Decisions.of(request.scope)
        decision = await self._check(request, decisions, _values)
        if _UNREPORTED in scope:
            scope[_UNREPORTED].append((self._checker, decision))
            if decision is not None and is_refundable(decision):
                decision._upload = scope[_UPLOAD]
        elif self._checker.needs_status(decision):
            self._checker.warn_once(
                "a dependency cannot see the response, so failure_statuses, statuses and refund_statuses have no "
                "effect; add app.add_middleware(ReportMiddleware)"
            )
        request.state.tollgate = decisions.latest
        decisions.mirror(response.headers)
        if decision is None or decision.allowed:
            return decision
        if await self._checker.call_async("on_refusal", request, decision) is not None:
            self._checker.warn_once("a dependency cannot send the result of on_refusal; raise an exception instead")
        if scope["type"] == "websocket" and "websocket.http.response" not in (scope.get("extensions") or ()):
            raise WebSocketException(1013)
        _add_default_handler(scope.get("starlette.exception_handlers"))
        raise Refusal(decision)

    async def _check(self, request: Any, decisions: Decisions, values: Any) -> Decision | None:
        """Starlette has no public way to return the messages that were read during a wait."""
        receiver = Receiver(request._receive, has_body=not getattr(request, "_stream_consumed", False))
        try:
            return await self._checker.check_async(describe_scope(request.scope), request, decisions, receiver, values)
        except Withdrawn:
            is_websocket = request.scope["type"] == "websocket"
            raise WebSocketException(1013) if is_websocket else HTTPException(CLIENT_CLOSED_REQUEST, "") from None
        finally:
            request._receive = receiver.receive


class ReportMiddleware:
    """Passes the response's status to each `RateLimit`. FastAPI hides it from dependencies."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # FastAPI reads the body before it runs dependencies, so this cannot wait for a decision.
        upload = scope[_UPLOAD] = upload_of(scope)
        await _run_and_report(self.app, scope, receive, send, scope.setdefault(_UNREPORTED, []), upload)


class Refusal(HTTPException):
    """Raised by `RateLimit`. Register an exception handler for it to change the response."""

    def __init__(self, decision: Decision) -> None:
        super().__init__(decision.status, decision.message, response_headers(decision))
        self.decision = decision


async def refusal_response(_: HTTPConnection, error: Any) -> Response:
    """An exception handler for `Refusal` that responds as the middleware does."""
    headers, body = refusal(error.decision)
    return Response(body, error.decision.status, headers)


def _add_default_handler(tables: object) -> None:
    """A dependency cannot return a response, and Starlette has no public way to add a handler to a running application.

    If its private table changes, a refusal has the same status and headers, with FastAPI's body.
    """
    match tables:
        case (dict() as handlers, _) if Refusal not in handlers:
            inherited = next((handlers[kind] for kind in Refusal.__mro__ if kind in handlers), http_exception_handler)
            handlers[Refusal] = partial(_respond, inherited)


async def _respond(inherited: Callable[..., Any], connection: HTTPConnection, error: Refusal) -> Any:
    """An application's own handler for `HTTPException` makes the response, and cannot lose `Retry-After`."""
    if inherited is http_exception_handler:
        if error.decision._page():
            return await refusal_response(connection, error)
        body = {"allowed": False, "error": error.decision.error, "message": error.decision.message}
        return JSONResponse({**body, "detail": error.detail}, error.status_code, error.headers)
    handle = partial(inherited, connection, error)
    response = handle() if iscoroutinefunction(inherited) else await run_in_threadpool(handle)
    if isawaitable(response):
        response = await response
    if not isinstance(response, Response):
        return response
    # A handler may return one instance for many requests.
    clone = copy(response)
    headers = MutableHeaders(raw=list(response.raw_headers))
    for name, value in response_headers(error.decision).items():
        headers.setdefault(name, value)
    clone.raw_headers = headers.raw
    return clone


def _collector(dependencies: dict[str, Any]) -> Callable[..., Any]:
    """Returns a dependency whose value holds the values of `dependencies`, by name."""

    async def collect(**values: Any) -> dict[str, Any]:
        return values

    defaults = {"_errors": Depends(_add_headers_to_errors), **dependencies}
    parameters = [Parameter(name, Parameter.KEYWORD_ONLY, default=default) for name, default in defaults.items()]
    collect.__signature__ = Signature(parameters)  # type: ignore[attr-defined]
    return collect
