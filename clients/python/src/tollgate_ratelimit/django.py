"""Middleware for Django, under WSGI or ASGI. Its options are the keys of the `TOLLGATE` setting."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.conf import settings
from django.http import HttpRequest, HttpResponse

from ._middleware import RequestChecker, describe_environ, describe_scope, refusal

__all__ = ["TollgateMiddleware"]


class TollgateMiddleware:
    """Checks each request. The decision is `request.tollgate`, and `attributes` takes the request.

    It is synchronous, so that `attributes` can read `request.user`. Under ASGI, Django runs it in a thread.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self._get_response = get_response
        self._checker = RequestChecker(**getattr(settings, "TOLLGATE", {}))

    def __call__(self, request: HttpRequest) -> HttpResponse:
        decision = self._checker.check(_describe(request), request)
        if not decision.allowed:
            headers, body = refusal(decision)
            return HttpResponse(body, status=decision.status, headers=headers)
        request.tollgate = decision
        response = self._get_response(request)
        for name, value in decision.headers.items():
            response.setdefault(name, value)
        return response


def _describe(request: HttpRequest) -> dict[str, Any]:
    if scope := getattr(request, "scope", None):
        return describe_scope(scope, request.path_info)
    # Django replaces the environ's path with decoded text.
    return describe_environ(request.META, request.path_info.encode("utf-8", "replace"))
