"""Middleware for Django, under WSGI or ASGI. Its options are the keys of the `TOLLGATE` setting."""

from __future__ import annotations

from collections.abc import Callable

from django.conf import settings
from django.http import HttpRequest, HttpResponse

from ._describe import describe_django
from ._middleware import RequestChecker, refusal

__all__ = ["TollgateMiddleware"]


class TollgateMiddleware:
    """Checks each request. The decision is `request.tollgate`, and `attributes` takes the request.

    It is synchronous, so that `attributes` can read `request.user`. Under ASGI, Django runs it in a thread.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self._get_response = get_response
        self._checker = RequestChecker(**getattr(settings, "TOLLGATE", {}))

    def __call__(self, request: HttpRequest) -> HttpResponse:
        decision = self._checker.check(describe_django(request), request)
        if not decision.allowed:
            headers, body = refusal(decision)
            return HttpResponse(body, status=decision.status, headers=headers)
        request.tollgate = decision
        response = self._get_response(request)
        for name, value in decision.headers.items():
            response.setdefault(name, value)
        return response
