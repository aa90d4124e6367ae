"""The calls of the HTTP API as operations, shared by the blocking and the async client."""

from __future__ import annotations

import hashlib
import json
import math
import os
import re
from collections.abc import Mapping, Sequence
from datetime import timedelta
from decimal import Decimal
from functools import cache
from ipaddress import IPv4Address, IPv6Address
from json.encoder import encode_basestring as _quote
from time import monotonic
from typing import Any, ClassVar
from uuid import UUID

from ._adjuster import PAUSE_PATH, Adjuster
from ._connection import Operation, pause
from ._decision import Decision, failed_closed, failed_open, invalid_request, overloaded, turned_off
from ._errors import InvalidCheck, MustWait, RequestError
from ._fields import Fields, KnownFields, MissingFields
from ._keeper import Keeper
from ._node import Node
from ._response import Response, is_foreign, json_object, rejection
from ._tally import logger
from ._tls import Path, TlsFiles
from ._token import Token
from ._transport import DEFAULT_URL, Call, Overloaded, Transport
from ._withdrawal import Withdrawal, Withdrawn
from ._worker import runs_threads

Attributes = Mapping[str, str | int | float | Decimal | bool | UUID | IPv4Address | IPv6Address | None]
InlineLimit = Mapping[str, Any]

DEFAULT_TIMEOUT = 0.5
MAX_BODY_BYTES = 1 << 20
MAX_VALUE_BYTES = 1024
_KEPT_CHARACTERS = 119
"""At each end of a shortened value. With four bytes for each, they and the hash fit in `MAX_VALUE_BYTES`."""
_MAX_FIELD_REPEATS = 4
"""Each repeat has a longer list, so only nodes whose policies differ cause a second one."""
_PEEK = ',"peek":true}'
_SUPPORTS = {
    (False, False): b"",
    (True, False): b"tollgate-supports: lease\r\n",
    (False, True): b"tollgate-supports: wait\r\n",
    (True, True): b"tollgate-supports: lease, wait\r\n",
}
"""By whether the caller renews its permits, and whether it can wait."""
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def default_urls() -> list[str]:
    """The URLs in `TOLLGATE_URL`, or else that of the local node."""
    return os.environ.get("TOLLGATE_URL", "").replace(",", " ").split() or [DEFAULT_URL]


def node_urls(urls: str | Sequence[str] | None) -> list[str]:
    """A client's URLs, or none if the library is off."""
    urls = default_urls() if urls is None else [urls] if isinstance(urls, str) else list(urls)
    if any([url.lower() for url in given] == ["off"] for given in (default_urls(), urls)):
        _warn_of_off(os.getpid())
        return []
    if not urls:
        raise ValueError("a client needs at least one node URL")
    return urls


@cache
def _warn_of_off(_process: int) -> None:
    logger.warning("Tollgate is off, so every check is admitted")


class Calls:
    """Builds requests and interprets responses."""

    stand_in: ClassVar[Calls | None] = None
    """During a test, every client uses its transport, and fails as it does."""
    missed: str | None = None
    """Of `stand_in`: why a check got no decision."""

    def __init__(
        self,
        urls: list[str],
        timeout: float,
        fail_closed: bool,
        token: str | None,
        token_file: Path | None,
        files: TlsFiles,
    ) -> None:
        self._transport = Transport(urls, timeout, Token(token, token_file) if urls else None, files)
        self._fail_closed = parse_flag("fail_closed", fail_closed)
        self.outage_behaviour = "failing closed" if self._fail_closed else "failing open"
        """For the log about unavailable checks."""
        self._renews = runs_threads()
        self._start_workers()

    @property
    def transport(self) -> Transport:
        return (Calls.stand_in or self)._transport

    @property
    def keeper(self) -> Keeper:
        return (Calls.stand_in or self)._in_this_process()._keeper

    @property
    def adjuster(self) -> Adjuster:
        return (Calls.stand_in or self)._in_this_process()._adjuster

    def _in_this_process(self) -> Calls:
        """A forked child leaves its parent's leases and queue to the parent."""
        if self._process != os.getpid():
            self._start_workers()
        return self

    def _start_workers(self) -> None:
        self._keeper = Keeper(self._transport)
        self._adjuster = Adjuster(self._transport)
        self._process = os.getpid()

    def describe(self) -> str:
        """The arguments for a client's `repr`, without the token."""
        return f"{self.transport.urls}, timeout={self._transport.timeout}, fail_closed={self._fail_closed}"

    def decide(
        self, path: bytes, body: bytes, max_wait: float | None = None, withdrawal: Withdrawal | None = None
    ) -> Operation[Decision]:
        """`withdrawal` applies only with `max_wait`."""
        if max_wait is not None and not 0 <= max_wait < math.inf:
            raise ValueError(f"max_wait must be a number of seconds, not {max_wait!r}")
        headers = _SUPPORTS[self._renews, False] if path == b"/v1/acquire" else b""
        return self.decide_once(path, body, max_wait, headers, withdrawal=withdrawal)

    def admit(
        self, path: bytes, body: bytes, max_wait: float | None, withdrawal: Withdrawal | None = None
    ) -> Operation[Decision]:
        """Decides whether a block of code may run, and waits out a leaky bucket's delay."""
        return (yield from self._after_delay((yield from self.decide(path, body, max_wait, withdrawal))))

    def decide_request(
        self,
        description: dict[str, Any],
        known: KnownFields,
        can_wait: bool = False,
        max_wait: float | None = None,
        withdrawal: Withdrawal | None = None,
    ) -> Operation[Decision]:
        """Sends the fields that the node reads, and more if it asks for them.

        With `can_wait` but no `max_wait`, it may raise `MustWait`.
        """
        fields, repeats, is_check = known.latest, 0, "status" not in description
        while True:
            body, headers = _encode_request(fields.select(description))
            headers += _SUPPORTS[is_check and self._renews, can_wait]
            try:
                if len(body) > MAX_BODY_BYTES and self.transport.nodes:
                    raise InvalidCheck("the description of the request exceeds 1 MiB", 431)
                decision = yield from self.decide_once(
                    b"/v1/check-request", body, max_wait, headers, is_check, withdrawal
                )
            except RequestError as error:
                if isinstance(error, MustWait) and can_wait and max_wait is None:
                    raise
                repeats += 1
                if repeats > _MAX_FIELD_REPEATS or not isinstance(error, MissingFields):
                    return self.instead_of(error, is_check)
                fields = known.latest = error.fields
                continue
            if (text := decision._wanted_fields()) is not None:
                known.latest = Fields(text)
            return (yield from self._after_delay(decision)) if is_check and decision.delay else decision

    def _after_delay(self, decision: Decision) -> Operation[Decision]:
        if decision.allowed and decision.delay:
            keeper = self.keeper
            # The delay may be longer than a lease.
            if decision._renewal_seconds():
                keeper.add(decision)
            try:
                yield from pause(decision.delay)
            finally:
                keeper.remove(decision)
            decision._clear_delay()
        return decision

    def report_response(self, description: dict[str, Any], known: KnownFields, status: int) -> Operation[None]:
        decision = yield from self.decide_request({**description, "status": status}, known)
        if decision.id is None:
            self.transport.tally.warn("Tollgate did not count a response")

    def settle(self, decision: Decision, attributes: Attributes | None, cost: int | None) -> Operation[bool]:
        if attributes is None and cost is None:
            raise ValueError("settle needs the actual cost, in `attributes` or `cost`")
        fields = {"attributes": attributes and present(attributes), "cost": cost}
        return self._adjust_by_id(b"/v1/settle", decision, present(fields))

    def refund(self, decision: Decision) -> Operation[bool]:
        return self._adjust_by_id(b"/v1/refund", decision, {})

    def refund_limits(self, decision: Decision, limits: list[str]) -> Operation[bool]:
        return self._adjust_by_id(b"/v1/refund", decision, {"limits": limits})

    def withdraw(self, decision: Decision) -> Operation[bool]:
        """A refund that lets a leaky bucket's turn pass."""
        return self._adjust_by_id(b"/v1/refund", decision, {"withdraw": True})

    def report(self, decision: Decision, success: bool) -> Operation[bool]:
        return self._adjust_by_id(b"/v1/report", decision, {"outcome": "success" if success else "failure"})

    def pause_keys(
        self, attributes: Attributes | None, policy: str | None, limit: str | InlineLimit | None, seconds: float
    ) -> Operation[bool]:
        # A `Retry-After` date may have passed already.
        fields: dict[str, Any] = {"for_ms": max(0, _milliseconds("seconds", seconds))}
        if isinstance(limit, str):
            fields["limit"], limit = limit, None
        request = _with_fields(check_body(attributes, policy, limit, 1), fields)
        return (yield from self._adjust(PAUSE_PATH, request))

    def release(self, decision: Decision) -> Operation[bool]:
        if (permit_id := decision.permit_id) is None:
            return False
        return (yield from self._adjust(b"/v1/release", b'{"permit_id":"%b"}' % permit_id.encode()))

    def undo_acquire(self, decision: Decision) -> Operation[None]:
        """Returns the permits and the charges of a grant whose caller has gone."""
        if decision.allowed:
            yield from self.release(decision)
            yield from self.withdraw(decision)

    def decide_once(
        self,
        path: bytes,
        request: bytes,
        max_wait: float | None = None,
        headers: bytes = b"",
        is_recorded: bool = True,
        withdrawal: Withdrawal | None = None,
    ) -> Operation[Decision]:
        """Raises `RequestError` if the check is invalid, or if a node rejects it and no other decides.

        Without `is_recorded`, the caller chooses what to pass to `record_undecided`.
        """
        transport = self.transport
        if not transport.nodes:
            return turned_off()
        call = Call(path, request, transport.expiry(), headers, withdrawal=withdrawal)
        if max_wait is not None:
            call.wait_until = monotonic() + max_wait
            call.expires_at += max_wait
        rejected: RequestError | None = None
        flooded: tuple[tuple[Node, float], ...] = ()
        try:
            while result := (yield from transport.post(call)):
                node, response = result
                if isinstance(response, OSError):
                    if (yield from transport.recover(call, node, response)):
                        continue
                    transport.tally.error(f"Tollgate node {node.url} lost a check", response)
                    break
                status, head, body = response
                # In a JSON string the quotes would be escaped, and a limit has an `allowed` only in a decision.
                is_admission = status == 200 and body.startswith(b'{"id":"') and b'"allowed":true' in body
                if isinstance(allowed := is_admission or json_object(body).get("allowed"), bool):
                    node.decided_at = node.responded_at
                    return Decision(allowed, status, head, body)
                error = _cause_to_move_on(node, response)
                transport.tally.error(f"Tollgate node {node.url} did not decide a check ({status})", error)
                call.skipped += (node,)
                if not is_foreign(response):
                    rejected = rejected or (error if 400 <= status < 500 else None)
                elif status >= 500 or status == 429:
                    # A flood can cause a proxy's error. Any later decision of that node then shows that it is alive.
                    yield from node.examine(monotonic(), must_be_ready=False)
                    flooded += ((node, -math.inf if node.has_backlog else call.started_at),)
            if any(node.decided_at > since for node, since in flooded):
                raise Overloaded
            if rejected:
                raise rejected
            if withdrawal and withdrawal.is_requested:
                raise Withdrawn
            decision = self._unavailable("no node decided it")
        except Overloaded:
            self._note_miss("the client was overloaded")
            decision = overloaded()
        if is_recorded:
            self.record_undecided(decision, decision.allowed and not request.endswith(_PEEK.encode()))
        return decision

    def instead_of(self, error: RequestError, is_recorded: bool = True) -> Decision:
        """What middleware and adapters make of a rejected check, so that it fails no request."""
        if isinstance(error, InvalidCheck):
            self.transport.tally.error("Tollgate refused a request whose check is invalid", error)
            return invalid_request(is_too_large=error.status != 400)
        decision = self._unavailable(str(error))
        if is_recorded:
            self.record_undecided(decision, decision.allowed, error)
        return decision

    def record_undecided(self, decision: Decision, is_admitted: bool, error: RequestError | None = None) -> None:
        """Counts an unavailable or overloaded check for the log, and an admitted one for the cluster."""
        tally = self.transport.tally
        if is_admitted:
            tally.count_admission()
        if decision.unavailable:
            cause = error or ", ".join(f"{node.url}: {node.fault}" for node in self.transport.nodes if node.is_down)
            tally.error(f"Tollgate is unavailable, {(Calls.stand_in or self).outage_behaviour}", cause)
        else:
            tally.warn("Tollgate's client is overloaded, refusing checks")

    def _unavailable(self, cause: str) -> Decision:
        self._note_miss(cause)
        return failed_closed() if (Calls.stand_in or self)._fail_closed else failed_open()

    def _note_miss(self, cause: str) -> None:
        if Calls.stand_in:
            Calls.stand_in.missed = Calls.stand_in.missed or cause

    def _adjust_by_id(self, path: bytes, decision: Decision, fields: dict[str, Any]) -> Operation[bool]:
        if decision.id is None:
            return False
        uses = decision._adjustments = getattr(decision, "_adjustments", set())
        return (yield from self._adjust(path, _encode({"id": decision.id, **fields}), uses))

    def _adjust(self, path: bytes, request: bytes, uses: set[bytes] | None = None) -> Operation[bool]:
        adjuster = self.adjuster
        yield from adjuster.await_any_node()
        return (yield from adjuster.adjust(path, request, uses))

    def close(self) -> Operation[None]:
        """It waits for nothing if the adjuster is idle."""
        self.keeper.close()
        yield from self.adjuster.close()
        self.transport.close()


def _cause_to_move_on(node: Node, response: Response) -> RequestError:
    """For a response without a decision. Raises if the check must not go to the next node."""
    status, _, body = response
    if status == 428 and (wanted := Decision(False, *response)._wanted_fields()):
        raise MissingFields(wanted)
    if status == 428 and (seconds := Decision(False, *response)._wanted_wait()) is not None:
        raise MustWait(seconds)
    error, problem = rejection(node.url, response), json_object(body)
    is_own, field = "detail" in problem, str(problem.get("field") or "").partition(".")[0]
    if status in (413, 431) or (is_own and status == 400 and field not in ("", "policy", "limit")):
        raise InvalidCheck(str(error), status)
    if status == 408 or (is_own and status == 503 and field != "policy"):
        raise Overloaded
    return error


def check_body(
    attributes: Attributes | None, policy: str | None, limit: InlineLimit | None, cost: int, peek: bool = False
) -> bytes:
    """The body of a check, a reservation or an acquire. Setting up a JSON encoder costs more than writing this."""
    members = []
    for name, value in attributes.items() if attributes else ():
        if value is not None:
            members.append(f"{_quote(name)}:{_quote(_fit(value)) if isinstance(value, str) else _to_json(value)}")
    text = '{"attributes":{' if limit is None else f'{{"limit":{_to_json(dict(limit))},"key":{{'
    text += ",".join(members) + "}"
    if policy is not None:
        text += f',"policy":{_quote(policy)}'
    if cost != 1:
        text += f',"cost":{_to_json(cost)}'
    return (text + (_PEEK if peek else "}")).encode("utf-8", "replace")


def with_ttl(body: bytes, ttl: float | None) -> bytes:
    return body if ttl is None else _with_fields(body, {"ttl_ms": _milliseconds("ttl", ttl)})


def _with_fields(body: bytes, fields: dict[str, Any]) -> bytes:
    return body[:-1] + b"," + _encode(fields)[1:]


def _milliseconds(name: str, seconds: float) -> int:
    if not math.isfinite(seconds):
        raise ValueError(f"{name} must be a number of seconds, not {seconds!r}")
    return math.ceil(seconds * 1000)


def present(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


def parse_flag(name: str, value: object) -> bool:
    """Settings often arrive as text, in which "false" must not count as true."""
    if not isinstance(value, str):
        return bool(value)
    text = value.strip().lower()
    if text not in ("true", "yes", "on", "1", "false", "no", "off", "0", ""):
        raise ValueError(f"{name} must be true or false")
    return text in ("true", "yes", "on", "1")


def _fit(value: str) -> str:
    """Turns a value that a node would reject into its beginning, hash and end, so different values stay different."""
    if len(value) <= MAX_VALUE_BYTES // 4 and value.isprintable():
        return value
    encoded, legal = value.encode("utf-8", "replace"), _CONTROL_CHARACTER.sub("", value)
    if len(encoded) <= MAX_VALUE_BYTES and len(legal) == len(value):
        return value
    head, tail = legal[:_KEPT_CHARACTERS], legal[_KEPT_CHARACTERS:][-_KEPT_CHARACTERS:]
    return f"{head}~{hashlib.sha256(encoded).hexdigest()}~{tail}"


def _as_json(value: object) -> str | int:
    if isinstance(value, UUID | IPv4Address | IPv6Address):
        return str(value)
    if isinstance(value, timedelta):
        return f"{round(value / timedelta(milliseconds=1))}ms"
    if isinstance(value, Decimal):
        return _from_decimal(value)
    # Other objects may print as their address in memory, which would give each request its own counter.
    advice = "convert an identifier with str()"
    raise TypeError(f"a value must be a string, a number or a boolean, not {type(value).__name__}; {advice}")


def _from_decimal(value: Decimal) -> str | int:
    """Equal numbers get equal text, and a whole number can be a cost."""
    # Without its exponent, a number such as 1E+999999999 would fill the memory.
    if not value.is_finite() or abs(value.adjusted()) > MAX_VALUE_BYTES:
        return _fit(str(value))
    if value != value.to_integral_value():
        return _fit(f"{value:f}".rstrip("0"))
    return int(value) if value.adjusted() < 18 else _fit(str(int(value)))


_to_json = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"), default=_as_json).encode


def _encode(fields: dict[str, Any]) -> bytes:
    # An end user can cause lone surrogates, which a node would reject.
    return _to_json(fields).encode("utf-8", "replace")


def _encode_request(fields: dict[str, Any]) -> tuple[bytes, bytes]:
    """The body and the headers. It takes `reading` and `charged` out of `fields`, and sends them as headers."""
    headers = b"tollgate-reading: %b\r\n" % fields.pop("reading").encode()
    if "charged" in fields:
        headers += b"tollgate-charged: %b\r\n" % fields.pop("charged").encode()
    # As in `check_body`, an encoder would cost more than the usual members do.
    members = [f'"{name}":{_member(value)}' for name, value in fields.items()]
    return f"{{{','.join(members)}}}".encode("utf-8", "replace"), headers + b"tollgate-report: refund\r\n"


def _member(value: object) -> str:
    if isinstance(value, str):
        return _quote(value)
    return f"[{','.join(map(_member, value))}]" if isinstance(value, list) else _to_json(value)
