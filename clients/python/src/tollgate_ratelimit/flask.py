"""A decorator for Flask, which limits single views or blueprints."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import isfunction
from typing import TYPE_CHECKING, Any, TypeVar, cast
from weakref import WeakSet

from flask import (
    Flask,
    Response,
    after_this_request,
    current_app,
    got_request_exception,
    request,
    request_finished,
    request_started,
    request_tearing_down,
)

from ._body import EndingBody, WatchedBody, is_stream
from ._describe import describe_environ
from ._middleware import ClientOrUrls, Decisions, Options, RequestChecker, is_refundable, redirect_of, refusal
from ._tally import logger
from ._upload import Upload, meter_environ, meter_input

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["RateLimit"]

View = TypeVar("View", bound=Callable[..., Any])

_REFUNDABLE = "tollgate.refundable"
_UNENDED = "tollgate.unended"

_undecorated: WeakSet[Callable[..., Any]] = WeakSet()
"""The functions that `RateLimit` has wrapped. A route that leads straight to one of them bypasses its limit."""


class RateLimit:
    """Decorates a view function, method or class. The decision is `request.environ["tollgate"]`.

    The options' functions take the request, and can use `session` and `g`. `on_refusal` returns what a view would.
    """

    def __init__(self, client: ClientOrUrls = None, **options: Unpack[Options]) -> None:
        self._checker = RequestChecker(client, **options)

    def __call__(self, view: View) -> View:
        if isinstance(view, type):
            # The first decorator is the innermost, so it runs after those that authenticate.
            view.decorators = [self, *view.decorators]  # type: ignore[attr-defined]
            return view

        @wraps(view)
        def limited(*arguments: Any, **keywords: Any) -> Any:
            response = self.check()
            return current_app.ensure_sync(view)(*arguments, **keywords) if response is None else response

        if isfunction(view):
            _undecorated.add(view)
        return cast(View, limited)

    def check(self) -> Any:
        """Checks the current request, and returns the response if it is refused. It suits `before_request`."""
        decisions = request.environ[_UNENDED] = Decisions.of(request.environ)
        decision = self._checker.check(describe_environ(request.environ), request, decisions, _meter)
        request.environ["tollgate"] = decisions.latest
        if is_refundable(decision):
            request.environ.setdefault(_REFUNDABLE, []).append((self._checker, decision))

        @after_this_request
        def finish(response: Response) -> Response:
            status = response.status_code
            self._checker.report(decision, status, redirect_of(status, response.headers, request.script_root))
            for name, value in decisions.headers.items():
                response.headers.setdefault(name, value)
            return response

        if decision is None or decision.allowed:
            return None
        if (response := self._checker.call("on_refusal", request, decision)) is not None:
            return response
        headers, body = refusal(decision)
        return body, decision.status, headers


def _meter(request: Any) -> Upload | None:
    """Werkzeug keeps its stream once anything has asked for it, such as `request.form` with a JSON body."""
    if "stream" in vars(request):
        return meter_input(request.environ, vars(request), "stream")
    return meter_environ(request.environ)


@request_finished.connect
def _refund_final_response(_app: Flask, response: Any, **_: object) -> None:
    """An `after_request` function may have replaced the view's response, or failed."""
    environ = request.environ
    for checker, decision in environ.pop(_REFUNDABLE, ()):
        checker.refund(decision, response.status_code)
        if is_stream(response.response, environ):
            response.response = WatchedBody(response.response, checker, decision)
    if _UNENDED in environ and environ[_UNENDED].permits and response.is_streamed:
        response.response = EndingBody(response.response, environ.pop(_UNENDED))


@got_request_exception.connect
def _refund_error(_app: Flask, exception: BaseException, **_: object) -> None:
    """In debug and testing mode, Flask makes no response for an unhandled exception."""
    for checker, decision in request.environ.get(_REFUNDABLE, ()):
        checker.refund_error(decision, exception)


@request_tearing_down.connect
def _tear_down(app: Flask, exc: BaseException | None = None, **_: object) -> None:
    """Refunds only a timeout. An ordinary exception may come from a thread that has a copy of the request's context."""
    if exc is not None and not isinstance(exc, Exception):
        _refund_error(app, exc)
    if decisions := request.environ.pop(_UNENDED, None):
        decisions.end()


@request_started.connect
def _warn_of_bypass(app: Flask, **_: object) -> None:
    view = app.view_functions.get(request.endpoint or "")
    if isfunction(view) and view in _undecorated:
        _undecorated.discard(view)
        logger.warning("Tollgate: the view %s is not limited; put @RateLimit below its @route", request.endpoint)
