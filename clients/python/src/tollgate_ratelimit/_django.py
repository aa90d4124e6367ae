"""Checks a Django request, for the middleware, the view decorator and the REST framework throttle."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.conf import settings
from django.core.exceptions import BadRequest, PermissionDenied, SuspiciousOperation
from django.http import Http404, HttpRequest, HttpResponse

from ._async_client import AsyncClient
from ._calls import DEFAULT_URL
from ._client import Client
from ._decision import Decision
from ._describe import describe_django
from ._middleware import ClientOrUrls, Decisions, RequestChecker, refusal

THROTTLED = "tollgate.throttled"
"""A key of `request.META`, set once a limiter has checked the request after REST framework's authentication."""

_ERROR_STATUSES = {BadRequest: 400, SuspiciousOperation: 400, PermissionDenied: 403, Http404: 404}

_shared_client = lru_cache(maxsize=16)(Client)


class DjangoChecker(RequestChecker):
    """A synchronous checker that also accepts coroutine functions."""

    def call(self, name: str, *arguments: object) -> Any:
        if name in self.functions and iscoroutinefunction(self.functions[name]):
            return async_to_sync(self.functions[name])(*arguments)
        return super().call(name, *arguments)

    def check_request(self, request: HttpRequest) -> Decision | None:
        decisions = decisions_of(request)
        decision = self.check(describe_django(request), request, decisions)
        request.tollgate = decisions.latest
        if _is_of_rest_framework(request):
            request.META[THROTTLED] = True
            if self.needs_status(decision):
                self._report_when_finalized(request.parser_context["view"], decision)
        return decision

    def report_result(self, request: HttpRequest, decision: Decision | None, result: object) -> None:
        """`result` is what the view has returned or raised."""
        if self.needs_status(decision) and not _is_of_rest_framework(request):
            if getattr(result, "status_code", None) == 404 and 404 not in self.failure_statuses:
                self._report_if_sent(result, decision)
            else:
                self.report(decision, getattr(result, "status_code", _status_of_error(result)))

    def _report_if_sent(self, response: Any, decision: Decision | None) -> None:
        """Outer middleware may replace a 404, as for `APPEND_SLASH`. Django closes only the response that it sends."""
        close = response.close

        def report_and_close() -> None:
            response.close = close
            try:
                self.report(decision, response.status_code)
            finally:
                close()

        response.close = report_and_close

    def _report_when_finalized(self, view: Any, decision: Decision | None) -> None:
        """REST framework makes a view for each request, and passes it the response, also that to a handled error."""
        finalize, reraise = view.finalize_response, view.raise_uncaught_exception

        def finalize_and_report(*arguments: Any, **keywords: Any) -> Any:
            response = finalize(*arguments, **keywords)
            self.report(decision, response.status_code)
            return response

        def refund_and_reraise(error: Exception) -> None:
            self.refund(decision, _status_of_error(error))
            reraise(error)

        view.finalize_response, view.raise_uncaught_exception = finalize_and_report, refund_and_reraise

    def warn_of_late_user(self, request: HttpRequest, user_at_check: object) -> None:
        """Call this after the view. REST framework authenticates inside it, and then sets `user` and `auth`."""
        if (
            "attributes" in self.functions
            and request.tollgate is not None
            and hasattr(request, "auth")
            and THROTTLED not in request.META
            and getattr(getattr(request, "user", None), "is_authenticated", False)
            and not getattr(user_at_check, "is_authenticated", False)
        ):
            self.warn_once(
                "REST framework authenticated a user after the check, so `attributes` saw an anonymous user and "
                "limits by user did not apply; use tollgate_ratelimit.rest_framework.throttle"
            )


def view_checker(client: ClientOrUrls | None, options: Mapping[str, Any]) -> DjangoChecker:
    """A checker whose client and proxies default to those of the `TOLLGATE` setting."""
    defaults = getattr(settings, "TOLLGATE", {})
    if client is None:
        client = defaults.get("client", DEFAULT_URL)
    if not isinstance(client, Client | AsyncClient):
        client = _shared_client(client if isinstance(client, str) else tuple(client))
    return DjangoChecker(client, **{"trusted_proxies": defaults.get("trusted_proxies"), **options})


def decisions_of(request: HttpRequest) -> Decisions:
    return Decisions.of(getattr(request, "scope", request.META))


def default_refusal(decision: Decision) -> HttpResponse:
    headers, body = refusal(decision)
    return HttpResponse(body, status=decision.status, headers=headers)


def _status_of_error(error: object) -> int:
    return next((status for kind, status in _ERROR_STATUSES.items() if isinstance(error, kind)), 500)


def _is_of_rest_framework(request: HttpRequest) -> bool:
    """Such a request has been authenticated by the time that a limiter sees it."""
    return hasattr(type(request), "auth")
