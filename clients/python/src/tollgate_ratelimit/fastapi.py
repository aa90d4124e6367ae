"""A FastAPI dependency, which limits single routes or routers."""

from collections.abc import Sequence

from fastapi import HTTPException, Request, Response

from ._calls import DEFAULT_URL
from ._decision import Decision
from ._describe import describe_scope
from ._middleware import AsyncAttributesFunction, ClientOrUrls, RequestChecker, refusal

__all__ = ["RateLimit", "Refusal"]


class RateLimit:
    """Checks the request and returns the decision: `Depends(RateLimit(policy="login"))`.

    `attributes` takes the `Request`, and may be a coroutine function.
    """

    def __init__(
        self,
        client: ClientOrUrls = DEFAULT_URL,
        *,
        policy: str = "default",
        trusted_proxies: Sequence[str] = (),
        attributes: AsyncAttributesFunction | None = None,
    ) -> None:
        self._checker = RequestChecker(client, policy, trusted_proxies, attributes)

    async def __call__(self, request: Request, response: Response) -> Decision:
        decision = await self._checker.check_async(describe_scope(request.scope), request)
        if not decision.allowed:
            # A dependency cannot return a response. Without this handler, FastAPI sends the same status and headers
            # with a body of its own.
            handlers, _ = request.scope.get("starlette.exception_handlers", ({}, {}))
            handlers.setdefault(Refusal, _respond)
            raise Refusal(decision)
        request.state.tollgate = decision
        response.headers.update(decision.headers)
        return decision


class Refusal(HTTPException):
    """Raised by `RateLimit`. Register an exception handler for it to change the response."""

    def __init__(self, decision: Decision) -> None:
        super().__init__(decision.status, decision.message, decision.headers)
        self.decision = decision


async def _respond(_: Request, error: Refusal) -> Response:
    headers, body = refusal(error.decision)
    return Response(body, error.decision.status, headers)
