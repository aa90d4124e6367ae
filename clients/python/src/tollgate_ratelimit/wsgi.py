"""Middleware for Flask and any other WSGI application."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from http.client import responses
from typing import Any

from ._calls import DEFAULT_URL
from ._describe import describe_environ
from ._middleware import AttributesFunction, ClientOrUrls, RequestChecker, refusal

__all__ = ["TollgateMiddleware"]


class TollgateMiddleware:
    """Checks each request. The decision is `environ["tollgate"]`, and `attributes` takes the environ."""

    def __init__(
        self,
        app: Callable[..., Iterable[bytes]],
        client: ClientOrUrls = DEFAULT_URL,
        *,
        policy: str = "default",
        trusted_proxies: Sequence[str] = (),
        attributes: AttributesFunction | None = None,
    ) -> None:
        self.app = app
        self._checker = RequestChecker(client, policy, trusted_proxies, attributes)

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        decision = self._checker.check(describe_environ(environ), environ)
        if not decision.allowed:
            headers, body = refusal(decision)
            start_response(f"{decision.status} {responses.get(decision.status, 'Refused')}", list(headers.items()))
            return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]
        environ["tollgate"] = decision

        def start_with_headers(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
            own = {name.lower() for name, _ in headers}
            added = [header for header in decision.headers.items() if header[0] not in own]
            return start_response(status, [*headers, *added], exc_info)

        return self.app(environ, start_with_headers)
