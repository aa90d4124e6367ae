"""Limits the calls of LiteLLM's proxy: `litellm_settings: {callbacks: tollgate_ratelimit.litellm.hook}`.

Each attempt at a model has its own reservation, so a fallback is charged to the model that served it. The hook uses no
logging callback, because a caller can turn those off with `no-log`.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import litellm
from fastapi import HTTPException
from litellm.integrations.custom_logger import CustomLogger

from ._async_client import AsyncClient, AsyncReservation
from ._calls import DEFAULT_URL, Attributes
from ._errors import RateLimited, RequestError
from ._retry_after import retry_after
from ._tally import logger

__all__ = ["TollgateHook", "caller_attributes", "hook"]

_OUTPUT_LIMITS = ("max_completion_tokens", "max_tokens", "max_output_tokens")
_TEXT_FIELDS = ("content", "reasoning_content", "text", "thinking", "arguments", "partial_json", "delta")
_INPUT_FIELDS = ("system", "instructions", "input", "prompt", "tools")
_USAGE_FIELDS = ("input_tokens", "cache_creation_input_tokens", "cache_read_input_tokens", "output_tokens")
_TTL_SECONDS = 3600


def caller_attributes(auth: Any) -> Attributes:
    """The attributes of LiteLLM's `UserAPIKeyAuth`. The plan is the team's, because users can edit their own keys."""
    team, user, key = auth.team_id, auth.user_id, auth.token
    plan = (auth.team_metadata or {}).get("plan")
    return {"tenant": team or user or key, "team": team, "user": user, "key": key, "plan": plan and str(plan)}


class TollgateHook(CustomLogger):  # type: ignore[misc]
    """Reserves the prompt's tokens and at most `output_estimate` more, and settles what the vendor has used."""

    def __init__(
        self,
        client: AsyncClient,
        *,
        policy: str = "llm",
        attributes: Callable[[Any], Attributes] = caller_attributes,
        output_estimate: int = 500,
    ) -> None:
        super().__init__()
        self._client, self._policy, self._attributes = client, policy, attributes
        self._output_estimate = output_estimate
        self._current: ContextVar[_Call | None] = ContextVar("tollgate_call", default=None)
        self._endings: set[asyncio.Task[None]] = set()

    async def async_pre_call_hook(self, user_api_key_dict: Any, cache: Any, data: Any, call_type: str) -> None:
        is_batch = "," in str(data.get("model"))
        if is_batch and data.get("stream"):
            raise HTTPException(400, "The rate limiter cannot charge a stream from several models; name one model")
        self._begin(_Call(data.get("litellm_call_id"), self._attributes(user_api_key_dict), is_batch))

    async def async_filter_deployments(
        self, model: str, healthy_deployments: Any, messages: Any, request_kwargs: Any = None, **_: Any
    ) -> Any:
        """A refusal here leads to the model's fallbacks, and puts no deployment in cooldown."""
        if call := self._call_of(request_kwargs):
            listed = next((deployment.get("model_name") for deployment in healthy_deployments), None)
            attempt = await self._reserve(call, _model_name(listed, model), {**request_kwargs, "messages": messages})
            attempt.candidates = {deployment["model_info"]["id"] for deployment in healthy_deployments}
        return healthy_deployments

    async def async_pre_call_deployment_hook(self, kwargs: Any, call_type: Any) -> None:
        if call := self._call_of(kwargs):
            # A call that names one deployment skips the filter.
            metadata = _metadata(kwargs)
            model = _model_name(metadata.get("deployment_model_name"), metadata.get("model_group") or kwargs["model"])
            attempt = call.attempt or await self._reserve(call, model, kwargs)
            attempt.deployment = (metadata.get("model_info") or {}).get("id")
            attempt.is_sent = True

    async def async_post_call_success_deployment_hook(self, request_data: Any, response: Any, call_type: Any) -> None:
        if (call := self._call_of(request_data)) and call.attempt:
            call.attempt.read_usage(_as_dict(response, "usage"))
            self._end_attempt_in_background(call)

    async def async_post_call_failure_deployment_hook(
        self, request_data: Any, exception: Exception, call_type: Any, **_: Any
    ) -> None:
        if not (call := self._call_of(request_data)) or not (attempt := call.attempt):
            return
        status = getattr(exception, "status_code", None)
        # After a timeout the vendor may still do the work.
        attempt.is_sent = status == 408
        if status == 429:
            seconds = retry_after(getattr(exception, "litellm_response_headers", None) or {}).seconds
            call.failure_headers = call.failure_headers or _retry_headers(seconds)
            call.busy_deployments.add(attempt.deployment)
            # The router can still use a model's other deployments.
            if attempt.candidates and attempt.candidates <= call.busy_deployments:
                await self._pause(attempt.model, seconds)
        await call.end_attempt()

    async def async_post_call_success_hook(self, data: Any, user_api_key_dict: Any, response: Any) -> None:
        if (call := self._current.get()) and call.attempt:
            # Only a cached response skips the deployment's hook.
            call.attempt.is_sent = not _is_cached(data)
        elif call and not call.has_reserved:
            self._client._calls.transport.tally.warn("LiteLLM served a call without its router, which is not limited")

    async def async_post_call_streaming_iterator_hook(
        self, user_api_key_dict: Any, response: Any, request_data: Any
    ) -> AsyncIterator[Any]:
        call = self._current.get()
        async for chunk in response:
            if call and call.attempt:
                call.attempt.is_sent = not _is_cached(request_data)
                call.attempt.read_chunk(chunk)
            yield chunk

    async def async_post_call_response_headers_hook(
        self, data: Any, user_api_key_dict: Any, response: Any, **_: Any
    ) -> dict[str, str] | None:
        if not (call := self._current.get()):
            return None
        return call.failure_headers if response is None else call.headers

    def _begin(self, call: _Call) -> _Call:
        self._current.set(call)
        # No hook runs after every kind of end, but the request's task always ends.
        if task := asyncio.current_task():
            task.add_done_callback(lambda _: self._end_in_background(call))
        return call

    def _call_of(self, request: Mapping[str, Any] | None) -> _Call | None:
        """LiteLLM's own calls, such as a guardrail's or a health check, have another ID or no call."""
        call = self._current.get()
        if not call or not request or request.get("litellm_call_id") != call.id or call.is_ended:
            return None
        if call.is_batch:
            # Each model of the batch has a task, and so a context, of its own.
            call.has_reserved = True
            return self._begin(_Call(call.id, call.attributes))
        return call

    async def _reserve(self, call: _Call, model: str, request: Mapping[str, Any]) -> _Attempt:
        if call.attempt and call.attempt.model == model and not call.attempt.is_sent:
            return call.attempt
        await call.end_attempt()
        prompt = await asyncio.to_thread(_count_prompt, model, request)
        limits = [limit for name in _OUTPUT_LIMITS if isinstance(limit := request.get(name), int) and limit > 0]
        attributes = {**call.attributes, "model": model, "tokens": prompt + min([self._output_estimate, *limits])}
        try:
            reservation = await self._client.open_reservation(attributes, policy=self._policy, ttl=_TTL_SECONDS)
        except RateLimited as error:
            decision = error.decision
            call.failure_headers = call.failure_headers or {**decision.headers, **_retry_headers(decision.retry_after)}
            raise _Refusal(decision.status, decision.message, call.failure_headers) from None
        except RequestError as error:
            logger.error("Tollgate rejected a reservation: %s", error)
            raise _Refusal(500, "The rate limiter is misconfigured", _retry_headers(None)) from error
        call.attempt = _Attempt(reservation, model, prompt, is_stream=bool(request.get("stream")))
        call.headers, call.has_reserved = reservation.decision.headers, True
        return call.attempt

    async def _pause(self, model: str, seconds: float) -> None:
        """Pauses the limits that apply only because of the model, and so spares the other models."""
        attributes: Attributes = {"model": model, "tokens": 1}
        try:
            own = await self._client.check(attributes, policy=self._policy, peek=True)
            shared = await self._client.check({"tokens": 1}, policy=self._policy, peek=True)
            names = {limit["name"] for limit in own.limits} - {limit["name"] for limit in shared.limits}
            for name in names:
                await self._client.pause(attributes, policy=self._policy, limit=name, seconds=seconds)
            if not names and not own.unavailable:
                logger.warning("A vendor's 429 paused nothing: no limit of the policy counts by `model` alone")
        except RequestError as error:
            logger.error("A vendor's 429 paused nothing: %s", error)

    def _end_in_background(self, call: _Call) -> None:
        call.is_ended = True
        self._end_attempt_in_background(call)

    def _end_attempt_in_background(self, call: _Call) -> None:
        attempt, call.attempt = call.attempt, None
        if attempt:
            task = asyncio.create_task(attempt.end())
            self._endings.add(task)
            task.add_done_callback(self._endings.discard)


class _Refusal(HTTPException):
    num_retries = 0
    """Otherwise the router holds the caller while it retries."""


@dataclass
class _Call:
    """One request to the proxy."""

    id: str | None
    attributes: Attributes
    is_batch: bool = False
    attempt: _Attempt | None = None
    busy_deployments: set[str | None] = field(default_factory=set)
    has_reserved: bool = False
    is_ended: bool = False
    headers: dict[str, str] = field(default_factory=dict)
    failure_headers: dict[str, str] = field(default_factory=dict)
    """Those of the first failure, which is the one that the router reports."""

    async def end_attempt(self) -> None:
        attempt, self.attempt = self.attempt, None
        if attempt:
            await attempt.end()


@dataclass
class _Attempt:
    reservation: AsyncReservation
    model: str
    prompt_tokens: int
    is_stream: bool
    is_sent: bool = False
    candidates: set[str] = field(default_factory=set)
    """The deployments that the router chose from."""
    deployment: str | None = None
    usage: dict[str, int] = field(default_factory=dict)
    text: list[str] = field(default_factory=list)
    """The output since the vendor last stated its usage."""

    def read_chunk(self, chunk: Any) -> None:
        for event in _events(chunk):
            choices = event.get("choices") or ()
            deltas = [event.get("delta"), *(choice.get("delta") or choice.get("text") for choice in choices)]
            self.text.extend(_texts(deltas))
            self.read_usage(event.get("message") or event.get("response") or event)

    def read_usage(self, body: Any) -> None:
        usage = body.get("usage") if isinstance(body, Mapping) else None
        counts = {name: value for name, value in (usage or {}).items() if isinstance(value, int) and value > 0}
        if counts:
            self.usage.update(counts)
            self.text.clear()

    async def end(self) -> None:
        try:
            if not self.is_sent:
                await self.reservation.settle({"tokens": 0})
            elif self.usage or self.is_stream:
                stated = self.usage.get("total_tokens") or sum(self.usage.get(name, 0) for name in _USAGE_FIELDS)
                output = await asyncio.to_thread(_count, self.model, "".join(self.text)) if self.text else 0
                await self.reservation.settle({"tokens": (stated or self.prompt_tokens) + output})
        except RequestError as error:
            logger.error("Tollgate rejected a settlement: %s", error)


def _retry_headers(seconds: float | None) -> dict[str, str]:
    if seconds is None:
        return {"x-should-retry": "false"}
    return {"retry-after": str(math.ceil(seconds)), "retry-after-ms": str(math.ceil(seconds * 1000))}


def _metadata(request: Mapping[str, Any]) -> Mapping[str, Any]:
    return request.get("litellm_metadata") or request.get("metadata") or {}


def _model_name(listed: str | None, requested: str) -> str:
    """A caller can also reach a model by a deployment's ID or its vendor's name, which must not have a budget each."""
    return listed if listed and "*" not in listed else requested


def _is_cached(request: Mapping[str, Any]) -> bool:
    details = getattr(request.get("litellm_logging_obj"), "caching_details", None)
    return bool(details and details.get("cache_hit"))


def _count(model: str, text: str) -> int:
    return int(litellm.token_counter(model=model, text=text))


def _count_prompt(model: str, request: Mapping[str, Any]) -> int:
    others = [
        value if isinstance(value, str) else json.dumps(value) for value in map(request.get, _INPUT_FIELDS) if value
    ]
    tokens, messages = _count(model, "".join(others)), request.get("messages") or []
    # The vendor judges the request. Without the default, LiteLLM would download its images.
    with suppress(Exception):
        return tokens + int(litellm.token_counter(model=model, messages=messages, use_default_image_token_count=True))
    return tokens + _count(model, "".join(_texts(messages)))


def _as_dict(value: Any, *fields: str) -> Any:
    return value.model_dump(include=set(fields), warnings=False) if hasattr(value, "model_dump") else value


def _events(chunk: Any) -> Iterator[Mapping[str, Any]]:
    """The chunks of Anthropic's route are server-sent events as text."""
    if isinstance(chunk, bytes | str):
        text = chunk.decode(errors="replace") if isinstance(chunk, bytes) else chunk
        for line in text.split("\n"):
            if line.startswith("data:"):
                with suppress(ValueError):
                    yield from _events(json.loads(line[5:]))
    elif isinstance(event := _as_dict(chunk, "choices", "delta", "response", "usage"), Mapping):
        yield event


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, list):
        for item in value:
            yield from _texts(item)
    elif isinstance(value, Mapping):
        for name in (*_TEXT_FIELDS, "tool_calls", "function"):
            yield from _texts(value.get(name))


hook = TollgateHook(
    AsyncClient(os.environ.get("TOLLGATE_URL", DEFAULT_URL).split(","), token=os.environ.get("TOLLGATE_TOKEN")),
    policy=os.environ.get("TOLLGATE_POLICY", "llm"),
)
"""Configured by the variables `TOLLGATE_URL`, `TOLLGATE_TOKEN` and `TOLLGATE_POLICY`."""
