"""Middleware for Flask and any other WSGI application."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from http.client import responses
from typing import TYPE_CHECKING, Any

from ._body import EndingBody, WatchedBody, is_stream
from ._describe import describe_environ
from ._middleware import ClientOrUrls, Decisions, Options, RequestChecker, is_refundable, redirect_of, refusal
from ._upload import meter_environ

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["TollgateMiddleware"]

_SHORT_BODY_BYTES = 1 << 16
"""A body of a known length up to this holds no permit. A test client need not read or close one."""


class TollgateMiddleware:
    """Checks each request. The decision is `environ["tollgate"]`.

    The options' functions take the environ. `on_refusal` returns a WSGI application, such as a Werkzeug `Response`.
    """

    def __init__(
        self, app: Callable[..., Iterable[bytes]], client: ClientOrUrls = None, **options: Unpack[Options]
    ) -> None:
        self.app = app
        self._checker = RequestChecker(client, **options)

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        decisions = Decisions.of(environ)
        is_short = False

        def start(status: str, headers: list[tuple[str, str]], *exc_info: Any) -> Any:
            nonlocal is_short
            if decisions.permits:
                lengths = (value for name, value in headers if name.lower() == "content-length")
                is_short = any(length.isdigit() and int(length) <= _SHORT_BODY_BYTES for length in lengths)
            return start_response(status, headers, *exc_info)

        try:
            body = self._respond(environ, start, decisions)
        except BaseException:
            decisions.end()
            raise
        if decisions.permits and not is_short and not hasattr(body, "__len__"):
            return EndingBody(body, decisions)
        decisions.end()
        return body

    def _respond(
        self, environ: dict[str, Any], start_response: Callable[..., Any], decisions: Decisions
    ) -> Iterable[bytes]:
        decision = self._checker.check(describe_environ(environ), environ, decisions, meter_environ)
        environ["tollgate"] = decisions.latest
        app = self.app
        if decision is not None and not decision.allowed:
            app = self._checker.call("on_refusal", environ, decision)
            if app is None:
                headers, body = refusal(decision)
                status = f"{decision.status} {responses.get(decision.status, 'Refused')}"
                start_response(status, list(headers.items()))
                return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]

        def start_with_headers(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
            if self._checker.needs_status(decision):
                code = int(status[:3])
                self._checker.report(decision, code, redirect_of(code, headers, environ.get("SCRIPT_NAME", "")))
            own = {name.lower() for name, _ in headers}
            added = [header for header in decisions.headers.items() if header[0] not in own]
            return start_response(status, [*headers, *added], exc_info)

        try:
            result = app(environ, start_with_headers)
        except BaseException as error:
            self._checker.refund_error(decision, error)
            raise
        if is_refundable(decision) and is_stream(result, environ):
            return WatchedBody(result, self._checker, decision)
        return result
