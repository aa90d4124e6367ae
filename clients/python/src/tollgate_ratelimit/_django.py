"""Checks a Django request, for the middleware, the view decorator and the REST framework throttle."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.conf import settings
from django.core.exceptions import BadRequest, PermissionDenied, SuspiciousOperation
from django.core.signals import got_request_exception
from django.http import Http404, HttpRequest, HttpResponse
from django.middleware.common import CommonMiddleware
from django.utils.encoding import escape_uri_path

from ._async_client import AsyncClient
from ._body import AsyncEndingBody, EndingBody, WatchedBody, watch_async_body
from ._client import Client
from ._decision import Decision
from ._describe import describe_django
from ._driver import running_loop
from ._middleware import ClientOrUrls, Decisions, RequestChecker, is_refundable, redirect_of, refusal
from ._upload import Upload, meter_input

_REFUNDABLE = "tollgate.refundable"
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
        decision = self.check(describe_django(request), request, decisions, _meter)
        request.tollgate = decisions.latest
        if _is_of_rest_framework(request) and self.needs_status(decision):
            self._report_when_finalized(request, decision)
        return decision

    def report_result(self, request: HttpRequest, decision: Decision | None, result: object) -> None:
        """`result` is what the view has returned or raised."""
        if isinstance(result, BaseException) and not isinstance(result, Exception):
            self.refund_error(decision, result)
        elif self.needs_status(decision) and not _is_of_rest_framework(request):
            if getattr(result, "status_code", None) == 404 and 404 not in self.failure_statuses:
                self._report_if_sent(result, decision)
                if is_refundable(decision) and _lacks_slash(request):
                    self.refund(decision, 301, redirect=f"301{escape_uri_path(request.path_info)}/")
            else:
                self.note_error(decision, result)
                status = getattr(result, "status_code", None) or _status_of_error(result)
                headers = result.items() if isinstance(result, HttpResponse) else ()
                self.report(decision, status, redirect_of(status, headers, request.META.get("SCRIPT_NAME", "")))
            self._refund_later_error(request, decision, result)

    def _refund_later_error(self, request: HttpRequest, decision: Decision | None, response: Any) -> None:
        """After the view, its template, an outer middleware or its stream can still fail."""
        if not is_refundable(decision):
            return
        request.META.setdefault(_REFUNDABLE, []).append((self, decision))
        if not getattr(response, "is_rendered", True):
            render = response.render

            def render_or_refund() -> Any:
                # A cache pickles the response during this call.
                vars(response).pop("render", None)
                return self._run_or_refund(decision, render)

            response.render = render_or_refund
        elif getattr(response, "streaming", False) and getattr(response, "file_to_stream", None) is None:
            watch = watch_async_body if getattr(response, "is_async", False) else WatchedBody
            response.streaming_content = watch(response.streaming_content, self, decision)

    def _run_or_refund(
        self, decision: Decision | None, function: Callable[..., Any], /, *arguments: Any, **keywords: Any
    ) -> Any:
        """Refunds a worker's timeout. The framework turns an ordinary exception into a response."""
        try:
            return function(*arguments, **keywords)
        except BaseException as error:
            if not isinstance(error, Exception):
                self.refund_error(decision, error)
            raise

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

    def _report_when_finalized(self, request: HttpRequest, decision: Decision | None) -> None:
        """REST framework makes a view for each request, and passes it the response, also that to a handled error."""
        view, method = request.parser_context["view"], request.method.lower()
        handler = method in view.http_method_names and getattr(view, method, None)
        if is_refundable(decision) and handler and not iscoroutinefunction(handler):
            setattr(view, method, partial(self._run_or_refund, decision, handler))
        finalize, reraise = view.finalize_response, view.raise_uncaught_exception

        def finalize_and_report(*arguments: Any, **keywords: Any) -> Any:
            response = finalize(*arguments, **keywords)
            self.report(decision, response.status_code)
            self._refund_later_error(request, decision, response)
            return response

        def refund_and_reraise(error: Exception) -> None:
            self.note_error(decision, error)
            self.refund(decision, _status_of_error(error))
            reraise(error)

        view.finalize_response, view.raise_uncaught_exception = finalize_and_report, refund_and_reraise


def view_checker(client: ClientOrUrls, options: Mapping[str, Any]) -> DjangoChecker:
    """A checker whose client and proxies default to those of the `TOLLGATE` setting."""
    defaults = getattr(settings, "TOLLGATE", {})
    if client is None:
        client = defaults.get("client")
    if not isinstance(client, Client | AsyncClient):
        client = _shared_client(client if client is None or isinstance(client, str) else tuple(client))
    return DjangoChecker(client, **{"trusted_proxies": defaults.get("trusted_proxies"), **options})


def decisions_of(request: HttpRequest) -> Decisions:
    return Decisions.of(getattr(request, "scope", request.META))


def end_with(request: HttpRequest, response: Any) -> None:
    """Releases the request's permits now, or at the end of a stream. `response` is None after an error."""
    decisions = decisions_of(request)
    if _hold_for_stream(decisions, response):
        return
    if hasattr(request, "scope") and running_loop():
        decisions.start_end()
    else:
        decisions.end()


async def end_with_async(request: HttpRequest, response: Any) -> None:
    decisions = decisions_of(request)
    if not _hold_for_stream(decisions, response):
        await decisions.end_async()


def _hold_for_stream(decisions: Decisions, response: Any) -> bool:
    if not decisions.permits or not getattr(response, "streaming", False):
        return False
    body = AsyncEndingBody if getattr(response, "is_async", False) else EndingBody
    # `streaming_content` refers to the response, so a replaced response would wait for the garbage collector.
    response.streaming_content = body(getattr(response, "_iterator", None) or response.streaming_content, decisions)
    return True


def default_refusal(decision: Decision) -> HttpResponse:
    headers, body = refusal(decision)
    return HttpResponse(body, status=decision.status, headers=headers)


def _meter(request: HttpRequest) -> Upload | None:
    """Django has already wrapped `wsgi.input`. Under ASGI, it reads the whole body before any middleware runs."""
    if hasattr(request, "scope"):
        return None
    return meter_input(request.META, vars(getattr(request, "_request", request)), "_stream")


def _refund_unhandled_error(request: HttpRequest | None = None, **_: object) -> None:
    for checker, decision in getattr(request, "META", {}).pop(_REFUNDABLE, ()):
        checker.refund(decision, 500)


got_request_exception.connect(_refund_unhandled_error)


def _lacks_slash(request: HttpRequest) -> bool:
    """Whether `CommonMiddleware` replaces this request's 404 with a redirect."""
    return bool(CommonMiddleware(HttpResponse).should_redirect_with_slash(request))


def _status_of_error(error: object) -> int:
    return next((status for kind, status in _ERROR_STATUSES.items() if isinstance(error, kind)), 500)


def _is_of_rest_framework(request: HttpRequest) -> bool:
    """Such a request has been authenticated by the time that a limiter sees it."""
    return hasattr(type(request), "auth")
