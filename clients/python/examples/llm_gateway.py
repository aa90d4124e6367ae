"""A gateway that streams chat completions, and charges each tenant for its tokens."""

from collections.abc import AsyncIterator
from typing import Any, Literal

import openai
from fastapi import FastAPI, Header, HTTPException
from fastapi.responses import StreamingResponse
from openai.types.chat import ChatCompletionChunk
from pydantic import BaseModel

from tollgate_ratelimit import AsyncClient, AsyncReservation, RateLimited, retry_after

CHARACTERS_PER_TOKEN = 4
TYPICAL_OUTPUT_TOKENS = 500
LONGEST_STREAM_SECONDS = 600
# An alias of a model would get a budget of its own, so list each model under one name.
MODELS = ("gpt-4o-mini", "gpt-4o")
# Replace this table with your own authentication.
TENANTS = {
    "Bearer acme-key": {"tenant": "acme", "plan": "pro"},
    "Bearer globex-key": {"tenant": "globex"},
}

app = FastAPI()
limiter = AsyncClient("http://127.0.0.1:7600")
vendor = openai.AsyncOpenAI(max_retries=0)  # The SDK's retries would bypass the limits.


class ChatRequest(BaseModel, extra="allow"):
    model: str
    messages: list[Any]
    stream: Literal[True]


@app.post("/v1/chat/completions")
async def chat(request: ChatRequest, authorization: str = Header()) -> StreamingResponse:
    tenant = TENANTS.get(authorization)
    if tenant is None:
        raise HTTPException(401, "Unknown API key")
    if request.model not in MODELS:
        raise HTTPException(404, f"Unknown model; the models are {', '.join(MODELS)}")

    prompt_tokens = len(str(request.messages)) // CHARACTERS_PER_TOKEN
    attributes = {**tenant, "model": request.model, "tokens": prompt_tokens + TYPICAL_OUTPUT_TOKENS}
    try:
        reservation = await limiter.open_reservation(attributes, policy="llm", ttl=LONGEST_STREAM_SECONDS)
    except RateLimited as error:
        headers = dict(error.decision.headers)
        if error.decision.retry_after is None:
            headers["x-should-retry"] = "false"  # Tells OpenAI's SDKs that waiting will not help.
        raise HTTPException(error.decision.status, str(error), headers) from None

    options = {**(request.model_extra or {}), "stream_options": {"include_usage": True}}
    try:
        stream = await vendor.chat.completions.create(
            model=request.model, messages=request.messages, stream=True, extra_body=options
        )
    except openai.APIError as error:
        await reservation.settle({"tokens": 0})
        if "Request too large" in error.message:
            raise HTTPException(429, "Request too large for this model") from None
        if isinstance(error, openai.RateLimitError):
            wait = retry_after(error.response.headers)
            await limiter.pause(attributes, policy="llm", limit="tokens", seconds=wait.seconds)
        if isinstance(error, openai.BadRequestError):
            raise HTTPException(400, error.message) from None
        # Any other text is about your own account with the provider.
        status = 429 if isinstance(error, openai.RateLimitError) else 502
        raise HTTPException(status, "The model is unavailable") from None

    reservation.update({"tokens": prompt_tokens})
    events = relay(stream, reservation, prompt_tokens)
    return StreamingResponse(events, media_type="text/event-stream", headers=reservation.decision.headers)


async def relay(
    stream: openai.AsyncStream[ChatCompletionChunk], reservation: AsyncReservation, prompt_tokens: int
) -> AsyncIterator[str]:
    """Passes the stream on. However it ends, leaving the block settles the latest total."""
    characters = 0
    async with reservation, stream:
        async for chunk in stream:
            characters += output_length(chunk)
            estimate = prompt_tokens + characters // CHARACTERS_PER_TOKEN
            reservation.update({"tokens": chunk.usage.total_tokens if chunk.usage else estimate})
            yield f"data: {chunk.to_json(indent=None)}\n\n"


def output_length(chunk: ChatCompletionChunk) -> int:
    """Counts the characters of a chunk's text and tool calls."""
    length = 0
    for choice in chunk.choices:
        length += len(choice.delta.content or "")
        for call in choice.delta.tool_calls or []:
            if call.function:
                length += len(call.function.arguments or "")
    return length
