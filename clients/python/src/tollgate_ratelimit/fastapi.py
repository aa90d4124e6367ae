"""A FastAPI dependency, which limits single routes or routers."""

from collections.abc import AsyncIterator, Callable
from inspect import Parameter, Signature, signature
from typing import Annotated, Any

from fastapi import Depends, HTTPException, Response, WebSocketException, params
from starlette.exceptions import HTTPException as StarletteHTTPException
from starlette.requests import HTTPConnection

from ._calls import DEFAULT_URL
from ._decision import Decision
from ._describe import describe_scope
from ._middleware import ClientOrUrls, Decisions, RequestChecker, refusal

__all__ = ["RateLimit", "Refusal", "refusal_response"]


async def _add_headers_to_errors(connection: HTTPConnection) -> AsyncIterator[None]:
    """FastAPI drops a dependency's headers if the handler raises an exception."""
    try:
        yield
    except StarletteHTTPException as error:
        own = {name.lower() for name in error.headers or ()}
        added = {name: value for name, value in Decisions.of(connection.scope).headers.items() if name not in own}
        if not added:
            raise
        # An application may raise one instance for many requests. `copy` would call its constructor wrongly.
        clone = type(error).__new__(type(error), *error.args)
        vars(clone).update(vars(error), headers={**added, **(error.headers or {})})
        raise clone.with_traceback(error.__traceback__) from error.__cause__


class RateLimit:
    """Checks a request or WebSocket handshake and returns the decision: `Depends(RateLimit(policy="login"))`.

    It takes the middleware's options. Their functions take the `Request` or `WebSocket`, and may be coroutine
    functions. `attributes`, `cost` and `skip` may also be `Depends(function)`, which can depend on the current user.
    A refusal raises `Refusal`, unless `on_refusal` raises another exception.
    """

    def __init__(self, client: ClientOrUrls = DEFAULT_URL, **options: Any) -> None:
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
    ) -> Decision | None:
        scope, decisions = request.scope, Decisions.of(request.scope)
        decision = await self._checker.check_async(describe_scope(scope), request, decisions, _values)
        request.state.tollgate = decisions.latest
        decisions.mirror(response.headers)
        if decision is None or decision.allowed:
            return decision
        if await self._checker.call_async("on_refusal", request, decision) is not None:
            self._checker.warn_once("a dependency cannot send the result of on_refusal; raise an exception instead")
        if scope["type"] == "websocket" and "websocket.http.response" not in (scope.get("extensions") or ()):
            raise WebSocketException(1013)
        raise Refusal(decision)


class Refusal(HTTPException):
    """Raised by `RateLimit`. Register an exception handler for it to change the response."""

    def __init__(self, decision: Decision) -> None:
        super().__init__(decision.status, decision.message, decision.headers)
        self.decision = decision


async def refusal_response(_: HTTPConnection, error: Any) -> Response:
    """An exception handler for `Refusal` that responds as the middleware does."""
    headers, body = refusal(error.decision)
    return Response(body, error.decision.status, headers)


def _collector(dependencies: dict[str, Any]) -> Callable[..., Any]:
    """Returns a dependency whose value holds the values of `dependencies`, by name."""

    async def collect(**values: Any) -> dict[str, Any]:
        return values

    defaults = {"_errors": Depends(_add_headers_to_errors), **dependencies}
    parameters = [Parameter(name, Parameter.KEYWORD_ONLY, default=default) for name, default in defaults.items()]
    collect.__signature__ = Signature(parameters)  # type: ignore[attr-defined]
    return collect
