"""What all middleware and per-view limiters share: their options, checking a described request, and the response."""

from __future__ import annotations

import asyncio
import inspect
import json
import math
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, MutableMapping, Sequence
from datetime import timedelta
from typing import Any, TypedDict

from ._async_client import AsyncClient
from ._calls import Attributes, InlineLimit, present
from ._client import Client
from ._connection import Operation, run, run_briefly
from ._decision import Decision, overloaded
from ._describe import GONE
from ._descriptors import max_descriptors
from ._driver import Driver
from ._errors import MustWait, RequestError
from ._fields import KnownFields
from ._proxies import TrustedProxies
from ._receiver import Receiver
from ._request_permit import RequestPermit
from ._tally import logger
from ._upload import Upload
from ._withdrawal import Withdrawal, Withdrawn

ClientOrUrls = Client | AsyncClient | str | Sequence[str] | None
Store = MutableMapping[str, Any]
"""A request's WSGI environ or ASGI scope."""

MAX_WARNINGS = 64
MAX_WAITING = 1000
"""The most requests of one client that wait for a turn."""
_DESCRIPTORS_PER_WAITER = 4
"""Each has two connections, and they leave half of the process's descriptors to other requests."""
TIMEOUT_STATUSES = (500, 503, 504)
"""What a server or an outer timeout may send after it has interrupted a handler."""
_TIMEOUT_SIGNS = frozenset((408, 503, 504))
"""The statuses that mean a timeout."""
_HOLD_TIMEOUTS = 2
"""How long a response waits for its report and refund."""
_DURATION = r"([0-9]+(ms|[smhdw]))+"


class Options(TypedDict, total=False):
    """The options of every limiter. Each function takes the framework's request."""

    policy: str | None
    limit: InlineLimit | None
    trusted_proxies: Sequence[str] | None
    attributes: Callable[[Any], Attributes | Awaitable[Attributes | None] | None] | None
    cost: int | Callable[[Any], int | Awaitable[int]] | None
    skip: Callable[[Any], object] | None
    on_refusal: Callable[[Any, Decision], Any] | None
    on_decision: Callable[[Any, Decision], object] | None
    failure_statuses: Collection[int] | None


class RequestChecker:
    """Checks requests against one policy or inline limit, and calls the application's functions."""

    def __init__(self, client: ClientOrUrls = None, **options: Any) -> None:
        if unknown := options.keys() - Options.__annotations__.keys():
            raise TypeError(f"unknown option {min(unknown)!r}; expected client, {', '.join(Options.__annotations__)}")
        options = present(options)
        self._proxies = TrustedProxies(options.get("trusted_proxies"))
        self._fields: dict[str, Any] = {}
        # An empty list tells the node that there is no proxy.
        if options.pop("trusted_proxies", None) is not None:
            self._fields["trusted_proxies"] = self._proxies.names
        self._known = KnownFields()
        if "limit" not in options:
            self._fields["policy"] = options.pop("policy", "default")
        elif "policy" in options:
            raise ValueError("give either policy or limit, not both")
        elif isinstance(limit := options.pop("limit"), Mapping) and {"name", "limit"} <= limit.keys():
            self._fields["limit"] = _with_valid_period(dict(limit))
        else:
            raise TypeError('limit must be a mapping such as {"name": "search", "limit": 60, "window": "1m"}')
        self.failure_statuses = _valid_statuses(options.pop("failure_statuses", ()))
        if self.failure_statuses and "limit" in self._fields:
            raise ValueError('failure_statuses needs a policy with count = "failures", not an inline limit')
        if "cost" in options and not callable(options["cost"]):
            self._fields["cost"] = _valid_cost(options.pop("cost"))
        for name, function in options.items():
            if not callable(function):
                raise TypeError(f"{name} must be a function, not {type(function).__name__}")
        self.functions: dict[str, Callable[..., Any]] = options
        self._calls = (client if isinstance(client, Client | AsyncClient) else Client(client))._calls
        self._driver = Driver(self._calls)
        self._warned: set[str] = set()
        self._has_refunds: bool | None = None
        """Whether any decision of `check` has been refundable; None before the first."""

    def check(
        self, description: dict[str, Any], request: Any, decisions: Decisions, meter: Callable[[Any], Upload | None]
    ) -> Decision | None:
        """Returns None if the request is skipped, or this checker has admitted it. End `decisions` afterwards.

        `meter` starts to measure the waits for the request's body, unless it has already.
        """
        if self._has_refunds is not False and self.functions:
            # Those functions may read the body.
            meter(request)
        if self in decisions.admitted_by or self.call("skip", request):
            return None
        attributes, cost = self.call("attributes", request), self.call("cost", request)
        decision = run(self._decide(description, decisions, attributes, cost))
        self._record(decision, description, decisions)
        if hasattr(decision, "_refunds"):
            decision._upload, self._has_refunds = meter(request), True
        elif self._has_refunds is None:
            self._has_refunds = False
        self.call("on_decision", request, decision)
        return decision

    async def check_async(
        self,
        description: dict[str, Any],
        request: object,
        decisions: Decisions,
        receiver: Receiver,
        known: Mapping[str, Any] | None = None,
    ) -> Decision | None:
        """Raises `Withdrawn` if the end user disconnects while the request waits for a turn.

        `known` holds the values of `skip`, `attributes` or `cost` that the framework has computed.
        """
        if self in decisions.admitted_by:
            return None
        values = dict(known or ())
        for name in ("skip", "attributes", "cost"):
            if name in self.functions:
                values[name] = await self.call_async(name, request)
            if values.get("skip"):
                return None
        deciding = self._decide(description, decisions, values.get("attributes"), values.get("cost"), can_wait=True)
        try:
            if self._known.latest.may_take_permit:
                decision = await self._driver.run_shielded(deciding, undo=self._calls.release)
            else:
                decision = await self._driver.run(deciding)
        except MustWait as wait:
            decision = await self._wait(description, wait.seconds, receiver)
        self._record(decision, description, decisions)
        if "on_decision" in self.functions:
            await self.call_async("on_decision", request, decision)
        return decision

    def needs_status(self, decision: Decision | None) -> bool:
        """Whether some status of the response would lead to a report."""
        return decision is not None and (
            hasattr(decision, "_request") or hasattr(decision, "_refunds") or self._awaits_outcome(decision)
        )

    def report(self, decision: Decision | None, status: int, redirect: str = "") -> None:
        """Reports the response to the limits that wait for it, if any. It logs an error instead of raising it."""
        if operation := self._corrections(decision, status, (status,), redirect):
            run_briefly(operation, self._hold_seconds)

    async def report_async(self, decision: Decision | None, status: int, redirect: str = "") -> None:
        """An end user cannot cancel the report by disconnecting."""
        if operation := self._corrections(decision, status, (status,), redirect):
            await self._driver.run_briefly(operation, self._hold_seconds)

    def refund(self, decision: Decision | None, *statuses: int, redirect: str = "") -> None:
        """Refunds the limits that list any of the statuses, once. It logs a rejection."""
        if operation := self._corrections(decision, None, statuses, redirect):
            run_briefly(operation, self._hold_seconds)

    async def refund_async(self, decision: Decision | None, *statuses: int) -> None:
        if operation := self._corrections(decision, None, statuses):
            await self._driver.run_briefly(operation, self._hold_seconds)

    def refund_error(self, decision: Decision | None, error: BaseException) -> None:
        """Handles whatever has ended a request before the first bytes of its body."""
        if isinstance(error, Exception):
            self.note_error(decision, error)
            self.refund(decision, 500)
        elif isinstance(error, asyncio.CancelledError | GeneratorExit):
            self.forfeit_refund(decision)
        else:
            # Such as the `SystemExit` of gunicorn's timeout, or `gevent.Timeout`.
            self.refund(decision, *TIMEOUT_STATUSES)

    def note_error(self, decision: Decision | None, error: object) -> None:
        """Call it before refunding an exception, which counts as 500 but may be a timeout."""
        # The two classes differ in Python 3.10.
        if isinstance(error, TimeoutError | asyncio.TimeoutError) and decision is not None and is_refundable(decision):
            self._forfeit_if_slow(decision, is_timeout=True)

    def forfeit_refund(self, decision: Decision | None) -> None:
        """An end user must not get a refund by disconnecting, which makes many handlers fail."""
        if decision is not None and is_refundable(decision):
            decision._refunds.clear()
            self._calls.transport.tally.warn(
                "Tollgate: a request was abandoned before its response, and gets no refund; "
                "time handlers out inside the limiter, and before a proxy gives up"
            )

    def call(self, name: str, *arguments: object) -> Any:
        """Calls the function that an option names, if it is set."""
        result = self.functions[name](*arguments) if name in self.functions else None
        # A coroutine is true, so as the result of `skip` it would turn the limit off.
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError(f"{name} returned a coroutine, but this limiter is synchronous")
        return result

    async def call_async(self, name: str, *arguments: object) -> Any:
        result = self.functions[name](*arguments) if name in self.functions else None
        return await result if inspect.isawaitable(result) else result

    def warn_once(self, text: str, key: str | None = None) -> None:
        """Logs the first warning with this key, which is by default the text."""
        if (key or text) in self._warned or len(self._warned) >= MAX_WARNINGS:
            return
        self._warned.add(key or text)
        logger.warning("Tollgate: %s", text)
        if len(self._warned) == MAX_WARNINGS:
            logger.warning("Tollgate: this limiter has logged %d different warnings, and logs no more", MAX_WARNINGS)

    async def _wait(self, description: dict[str, Any], seconds: float, receiver: Receiver) -> Decision:
        """Repeats a check on a connection of its own, which the node holds until the request's turn."""
        calls, waiting = self._calls, self._calls.transport.waiting
        if len(waiting) >= min(MAX_WAITING, max_descriptors() / _DESCRIPTORS_PER_WAITER):
            return await self._driver.run_shielded(calls.decide_request(description, self._known), undo=calls.release)
        withdrawal = Withdrawal()
        deciding = calls.decide_request(description, self._known, True, seconds, withdrawal)
        receiver.watch(self._driver, withdrawal.request)
        waiting.add(withdrawal)
        try:
            decision = await self._driver.run_shielded(deciding, False, calls.release, withdrawal)
        finally:
            waiting.discard(withdrawal)
            receiver.stop()
        if not withdrawal.is_requested:
            return decision
        permit = self._permit(decision)
        permit.start_release()
        await permit.await_release()
        raise Withdrawn

    def _record(self, decision: Decision, description: dict[str, Any], decisions: Decisions) -> None:
        if decision._holds_permit():
            decisions.permits.append(self._permit(decision))
        if warning := decision._warning():
            self.warn_once(warning)
        decisions.add(decision)
        if not decision.allowed:
            return
        decisions.admitted_by[self] = decision
        if wanted := decision._wanted_reports():
            if any(map(str.isdigit, wanted)):
                decision._request = description
            if refunds := [entry for entry in wanted if entry.startswith("refund ")]:
                decision._refunds, decision._upload = refunds, None

    def _permit(self, decision: Decision) -> RequestPermit:
        return RequestPermit(self._calls, decision, self._driver, self._hold_seconds, self.warn_once)

    def _forfeit_if_slow(self, decision: Decision, is_timeout: bool) -> bool:
        """An end user must not get a refund by causing a timeout. Returns whether the request has lost its refund."""
        upload = decision._upload
        if upload is None or not (upload.has_timed_out or (is_timeout and upload.is_slow())):
            return False
        decision._refunds.clear()
        self._calls.transport.tally.warn("Tollgate: a request timed out after a slow upload, and gets no refund")
        return True

    def _awaits_outcome(self, decision: Decision) -> bool:
        return bool(self.failure_statuses and decision) and "outcome" in (decision._wanted_reports() or ["outcome"])

    @property
    def _hold_seconds(self) -> float:
        return _HOLD_TIMEOUTS * self._calls.transport.timeout

    def _corrections(
        self, decision: Decision | None, status: int | None, refunded: tuple[int, ...], redirect: str = ""
    ) -> Operation[None] | None:
        """The report of `status` and the refund of the `refunded` statuses, if a limit waits for either."""
        if not decision:
            return None
        # An ID has one use, so the outcome of a login goes first. A free redirect has none.
        has_outcome = self._awaits_outcome(decision) and not decision._refunded_limits((), redirect)
        if status is not None and not (_counts(decision, status) or has_outcome):
            status = None
        if limits := decision._refunded_limits(refunded, redirect):
            decision._refunds.clear()
            if self._forfeit_if_slow(decision, is_timeout=not _TIMEOUT_SIGNS.isdisjoint(refunded)):
                limits = []
        return self._correct(decision, status, has_outcome, limits) if limits or status is not None else None

    def _correct(self, decision: Decision, status: int | None, has_outcome: bool, limits: list[str]) -> Operation[None]:
        if status is not None:
            yield from self._report(decision, status, has_outcome)
        try:
            if limits:
                yield from self._calls.refund_limits(decision, limits)
        except RequestError as error:
            self.warn_once(f"a refund for refund_statuses was rejected: {error}", f"refund {error.status}")

    def _report(self, decision: Decision, status: int, has_outcome: bool) -> Operation[None]:
        if _counts(decision, status):
            request = decision._request
            del decision._request
            yield from self._calls.report_response(request, self._known, status)
        is_failure = status in self.failure_statuses
        # A guesser may be able to provoke any other error, so that request stays charged.
        if not has_outcome or not decision.limits or (status >= 400 and not is_failure):
            return
        try:
            yield from self._calls.report(decision, not is_failure)
        except RequestError as error:
            advice = '; use the option only where a limit with count = "failures" applies' * (error.status == 400)
            self.warn_once(f"a report for failure_statuses was rejected: {error}{advice}", f"report {error.status}")

    def _charged(self, decisions: Decisions) -> str:
        """The names of this checker's limits that other limiters have applied to the request."""
        earlier = (decision for checker, decision in decisions.admitted_by.items() if checker._scope() == self._scope())
        return " ".join(limit["name"] for decision in earlier for limit in decision.limits)

    def _scope(self) -> object:
        return self._calls.transport.urls, self._fields.get("policy"), self._fields.get("limit")

    def _decide(
        self,
        description: dict[str, Any],
        decisions: Decisions,
        attributes: object,
        cost: object,
        can_wait: bool = False,
    ) -> Operation[Decision]:
        if description["peer"] == GONE and self._calls.transport.nodes:
            # Any stand-in address would give an exhausted end user a fresh counter.
            self.warn_once("a request without a client address was refused; its end user had probably disconnected")
            return overloaded()
        if decisions.peer_port is not None and "x-forwarded-for" in description["headers"]:
            self._proxies.restore_peer(description, decisions.peer_port)
        if decisions.admitted_by and (charged := self._charged(decisions)):
            description["charged"] = charged
        description.update(self._fields)
        if attributes:
            if not hasattr(attributes, "items"):
                raise TypeError(
                    f'attributes must return a mapping like {{"user": 42}}, not {type(attributes).__name__}'
                )
            # An inline limit also counts by the address if an attribute is empty.
            absent = dict.fromkeys(attributes, "") if "limit" in self._fields else {}  # type: ignore[call-overload]
            description["attributes"] = {**absent, **present(attributes)}  # type: ignore[arg-type]
        if cost is not None:
            description["cost"] = _valid_cost(cost)
        return (yield from self._calls.decide_request(description, self._known, can_wait))


class Decisions:
    """The decisions of all limiters about one request. The response has the headers of the strictest."""

    __slots__ = ("_mirror", "_strictest", "admitted_by", "latest", "peer_port", "permits")

    def __init__(self, peer_port: int | None) -> None:
        self.peer_port = peer_port
        """Under ASGI, whose servers may take the peer from a header."""
        self.admitted_by: dict[RequestChecker, Decision] = {}
        self.permits: list[RequestPermit] = []
        self.latest: Decision | None = None
        self._strictest: Decision | None = None
        self._mirror: Any = None

    @staticmethod
    def of(store: Store) -> Decisions:
        decisions: Decisions | None = store.get("tollgate.decisions")
        if decisions is None:
            client = store.get("client")
            decisions = store["tollgate.decisions"] = Decisions(client[1] if client else None)
        return decisions

    def end(self) -> None:
        """Releases the request's permits in this thread. A WSGI worker may run no other while it is idle."""
        self.admitted_by.clear()
        while self.permits:
            self.permits.pop().release()

    def start_end(self) -> None:
        """As `end`, in tasks of the current event loop."""
        self.admitted_by.clear()
        for permit in self.permits:
            permit.start_release()

    async def end_async(self) -> None:
        """Also waits for the releases, because the event loop may close next."""
        self.start_end()
        while self.permits:
            await self.permits.pop().await_release()

    def abandon(self) -> None:
        """Leaves the releases to the keeper, so a finalizer may call it."""
        while self.permits:
            self.permits.pop().abandon()

    @property
    def headers(self) -> dict[str, str]:
        return {} if self._strictest is None else response_headers(self._strictest)

    @property
    def header_lines(self) -> list[tuple[bytes, bytes]]:
        """The same, as ASGI has them."""
        if self._strictest is None:
            return []
        lines = self._strictest._header_lines()
        return lines if self._strictest.allowed else [*lines, (b"cache-control", b"no-store")]

    def add(self, decision: Decision) -> None:
        self.latest = decision
        if self._strictest is not None and _leniency(decision) > _leniency(self._strictest):
            return
        if self._mirror is not None:
            for name in self.headers:
                if name in self._mirror:
                    del self._mirror[name]
            self._mirror.update(response_headers(decision))
        self._strictest = decision

    def mirror(self, headers: Any) -> None:
        """Fills a mapping now and after each stricter decision, for limiters that never see the response."""
        self._mirror = headers
        headers.update(self.headers)


def response_headers(decision: Decision) -> dict[str, str]:
    """The decision's headers. A browser must not keep a refusal after the limit has ended."""
    return decision.headers if decision.allowed else {**decision.headers, "cache-control": "no-store"}


def refusal(decision: Decision) -> tuple[dict[str, str], bytes]:
    """The headers and body of the response to a refused request."""
    if page := decision._page():
        headers = {"content-type": "text/html; charset=utf-8"}
        body = page.encode()
    else:
        headers = {"content-type": "application/json"}
        fields = {"allowed": False, "error": decision.error, "message": decision.message}
        body = json.dumps(fields, separators=(",", ":")).encode()
    return {**response_headers(decision), **headers, "content-length": str(len(body))}, body


def redirect_of(status: int, headers: Iterable[tuple[str, str]], root: str) -> str:
    """A redirect as the node lists it for a refund, such as `307/reset`. Like a check's path, it excludes `root`."""
    location = next((value for name, value in headers if name.lower() == "location"), "")
    match = re.match(r"(?:https?://[^/]*)?(/[^?#]*)", location)
    return f"{status:d}{match[1].removeprefix(root)}" if match else ""


def is_refundable(decision: Decision | None) -> bool:
    return bool(getattr(decision, "_refunds", None))


def _counts(decision: Decision, status: int) -> bool:
    return hasattr(decision, "_request") and str(int(status)) in (decision._wanted_reports() or ())


def _leniency(decision: Decision) -> tuple[bool, float, float]:
    remaining = math.inf if decision.remaining is None else decision.remaining
    return decision.allowed, remaining, -(decision.reset_after or 0)


def _with_valid_period(limit: dict[str, Any]) -> dict[str, Any]:
    """Finds the usual mistake at start-up. The node checks the other fields with each request."""
    period = limit.get("window", limit.get("ttl"))
    is_duration = isinstance(period, timedelta) or (isinstance(period, str) and re.fullmatch(_DURATION, period))
    is_optional = "calendar" in limit or limit.get("algorithm") == "concurrency"
    if not is_duration and (period is not None or not is_optional):
        raise ValueError(f'limit needs a window such as "10s", "1m" or "1d", not {period!r}')
    return limit


def _valid_statuses(statuses: object) -> frozenset[int]:
    if not isinstance(statuses, Collection) or not all(status in range(200, 600) for status in statuses):
        raise ValueError(f"failure_statuses must list statuses from 200 to 599, such as [401, 403], not {statuses!r}")
    return frozenset(statuses)


def _valid_cost(cost: object) -> int:
    if not isinstance(cost, int) or isinstance(cost, bool) or cost < 0:
        raise ValueError(f"cost must be a whole number that is not negative, not {cost!r}")
    return cost
