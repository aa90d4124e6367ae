"""The result of a check. Its fields are parsed on first use, because most callers read only `allowed`."""

from __future__ import annotations

import json
import re
from typing import Any, TypedDict

from ._upload import Upload

_RATE_LIMIT_HEADER = re.compile(rb"\n((?:x-)?ratelimit[a-z-]*|retry-after|tollgate-degraded): *([^\r]*)")
_REPORT_HEADER = re.compile(rb"\ntollgate-report: *([ -~]*)")
_FIELDS_HEADER = re.compile(rb"\ntollgate-fields: *([ -~]*)")
_WAIT_HEADER = re.compile(rb"\ntollgate-wait: *([0-9]{1,9})")
_PERMIT_ID = re.compile(rb'"permit_id": *"([^"]*)"')
_RENEW_MS = re.compile(rb'"renew_ms": *([0-9]{1,9})')
_WARNING_HEADER = re.compile(rb"\ntollgate-warning: *([ -~]*)")


class LimitState(TypedDict):
    """The state of one limit, as in the HTTP API."""

    name: str
    algorithm: str
    limit: int
    window_ms: int
    used: int
    remaining: int
    retry_after_ms: int | None
    reset_after_ms: int
    allowed: bool
    decided_by: str
    node: str
    degraded: bool
    shadow: bool


class Decision:
    """Whether a request may proceed, and why. A decision is true if it is allowed."""

    __slots__ = (
        "_adjustments",
        "_body",
        "_head",
        "_parsed",
        "_refunds",
        "_request",
        "_upload",
        "allowed",
        "status",
        "unavailable",
    )

    _adjustments: set[bytes]
    """The requests that may have used the ID. Unset until the first adjustment."""

    _refunds: list[str]
    """Entries such as `refund quota 5xx 422`. Set only if a limit has `refund_statuses`, and emptied by a refund."""

    _request: dict[str, Any]
    """The description of the request. Set only while its response may need a report."""

    _upload: Upload | None
    """The waits for the request's body, if it has one. Set with `_refunds`."""

    def __init__(self, allowed: bool, status: int, head: bytes, body: bytes, unavailable: bool = False) -> None:
        """The header names in `head` must be in lower case."""
        self.allowed = allowed
        """Whether to proceed."""
        self.status = status
        """The HTTP status for the end user: 200, or that of the refusal."""
        self.unavailable = unavailable
        """No node decided, so `allowed` comes from the client's `fail_closed`."""
        self._head = head
        self._body = body
        self._parsed: dict[str, Any] | None = None

    def __bool__(self) -> bool:
        return self.allowed

    def __repr__(self) -> str:
        return f"Decision(allowed={self.allowed}, reason={self.reason!r}, remaining={self.remaining})"

    @property
    def reason(self) -> str | None:
        """Why the check was refused, such as `limit_exceeded` or `overloaded`; `unavailable` if no node decided."""
        return self._fields().get("reason")

    @property
    def cause(self) -> str | None:
        """Narrows the reason: `fair_share` if the tenant's share refused the check, or `paused`."""
        return self._fields().get("cause")

    @property
    def error(self) -> str | None:
        """The kind of refusal, for an end user's program."""
        return self._fields().get("error")

    @property
    def message(self) -> str:
        """A sentence about a refusal that is safe to show to the end user. Empty if allowed."""
        return str(self._fields().get("message", ""))

    @property
    def degraded(self) -> bool:
        """Whether counts may be missing from this decision."""
        return self.unavailable or any(limit["degraded"] for limit in self.limits)

    @property
    def limit(self) -> int | None:
        """The capacity of the most restrictive limit, or None if no limit applied."""
        return self._fields().get("limit")

    @property
    def remaining(self) -> int | None:
        """The units left of the most restrictive limit, or None if no limit applied."""
        return self._fields().get("remaining")

    @property
    def retry_after(self) -> float | None:
        """Seconds until the same check can be admitted, or None if it never will be or no limit applied."""
        return self._seconds("retry_after_ms")

    @property
    def reset_after(self) -> float | None:
        """Seconds until the most restrictive limit's counter is empty."""
        return self._seconds("reset_after_ms")

    @property
    def delay(self) -> float:
        """Seconds to wait before proceeding, for a leaky bucket."""
        if self._parsed is None and b'"delay_ms":0,' in self._body:
            return 0.0
        return self._seconds("delay_ms") or 0.0

    @property
    def denied_by(self) -> list[str]:
        """The names of the limits that refused."""
        return list(self._fields().get("denied_by", ()))

    @property
    def limits(self) -> list[LimitState]:
        """The state of each limit that was evaluated."""
        return list(self._fields().get("limits", ()))

    @property
    def id(self) -> str | None:
        """The decision ID, which any node accepts for one adjustment."""
        return self._fields().get("id")

    @property
    def permit_id(self) -> str | None:
        """The ID of the permits, if any were taken."""
        match = _PERMIT_ID.search(self._body)
        return match[1].decode() if match else None

    @property
    def headers(self) -> dict[str, str]:
        """The rate limit headers for the end user's response, with lower-case names."""
        return {name.decode(): value.decode("latin-1") for name, value in self._header_lines()}

    def _header_lines(self) -> list[tuple[bytes, bytes]]:
        return _RATE_LIMIT_HEADER.findall(self._head)

    def _warning(self) -> str | None:
        """The node's warning about the application's set-up, which is not for the end user."""
        match = _WARNING_HEADER.search(self._head)
        return match[1].decode() if match else None

    def _wanted_fields(self) -> str | None:
        """The parts of a request that the policy reads, if the call had another list."""
        match = _FIELDS_HEADER.search(self._head)
        return match[1].decode() if match else None

    def _wanted_wait(self) -> float | None:
        """The seconds for which the node would hold this check, if it is repeated alone."""
        match = _WAIT_HEADER.search(self._head)
        return int(match[1]) / 1000 if match else None

    def _holds_permit(self) -> bool:
        return b'"permit_id":' in self._body and self.permit_id is not None

    def _renewal_seconds(self) -> float:
        """How often the permits must be renewed, or 0 if they are not leased."""
        match = _RENEW_MS.search(self._body)
        return int(match[1]) / 1000 if match else 0

    def _wanted_reports(self) -> list[str] | None:
        """The statuses that limits count, and `outcome` if one counts failures. None if the node does not say."""
        match = _REPORT_HEADER.search(self._head)
        return match[1].decode().split(", ") if match else None

    def _refunded_limits(self, statuses: tuple[int, ...], redirect: str) -> list[str]:
        """The limits under which this redirect, or a response with any of these statuses, costs nothing."""
        limits = []
        for entry in getattr(self, "_refunds", ()):
            _, name, *listed = entry.split()
            if redirect in listed or any(f"{it:d}" in listed or f"{it // 100}xx" in listed for it in statuses):
                limits.append(name)
        return limits

    def _page(self) -> str | None:
        """The refusal as HTML, if the policy has `refusal_page` and the end user accepts HTML."""
        return self._fields().get("page")

    def _clear_delay(self) -> None:
        self._fields()["delay_ms"] = 0

    def _seconds(self, field: str) -> float | None:
        milliseconds: int | None = self._fields().get(field)
        return None if milliseconds is None else milliseconds / 1000

    def _fields(self) -> dict[str, Any]:
        if self._parsed is None:
            self._parsed = json.loads(self._body)
        return self._parsed


def failed_open() -> Decision:
    return Decision(True, 200, b"", b'{"reason":"unavailable"}', unavailable=True)


def failed_closed() -> Decision:
    body = (
        b'{"reason":"unavailable","retry_after_ms":1000,"error":"temporarily_undecided",'
        b'"message":"The rate limiter is unavailable, retry in 1 second"}'
    )
    return Decision(False, 503, b"\r\nretry-after: 1", body, unavailable=True)


def overloaded() -> Decision:
    body = (
        b'{"reason":"overloaded","retry_after_ms":1000,"error":"overloaded",'
        b'"message":"The service is overloaded, retry in 1 second"}'
    )
    return Decision(False, 503, b"\r\nretry-after: 1", body)


def invalid_request(is_too_large: bool) -> Decision:
    message = b"The request is too large" if is_too_large else b"The request is invalid"
    body = b'{"reason":"invalid_request","error":"invalid_request","message":"%b"}' % message
    return Decision(False, 431 if is_too_large else 400, b"", body)


def turned_off() -> Decision:
    return Decision(True, 200, b"", b"{}")
