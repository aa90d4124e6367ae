"""A gateway whose tenants share one quota at a model provider.

    uvicorn llm_gateway:app
    curl -i 127.0.0.1:8000/complete -H 'x-tenant: acme' --json '{"prompt": "Say hello", "max_tokens": 500}'

The prompt "busy" makes the stand-in provider respond with 429.
"""

import math
import os
from dataclasses import dataclass
from typing import Annotated

from fastapi import Body, FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import JSONResponse

from tollgate_ratelimit import AsyncClient, RateLimited

PLANS = {"acme": "pro"}

app = FastAPI()
tollgate = AsyncClient(os.environ.get("TOLLGATE_URL", "http://127.0.0.1:7600"))


@dataclass
class ProviderBusy(Exception):
    retry_after: float


async def call_model(prompt: str, max_tokens: int) -> tuple[str, int]:
    """Replace this echo with your provider's call. Returns the text and the total number of tokens."""
    if prompt == "busy":
        raise ProviderBusy(retry_after=30)
    words = prompt.split()
    return " ".join(words[:max_tokens]), len(words) + len(words[:max_tokens])


@app.post("/complete")
async def complete(
    # In production, take the tenant from your authentication: every new name gets a share.
    x_tenant: Annotated[str, Header(pattern=r"^[\w-]{1,64}$")],
    prompt: Annotated[str, Body(max_length=8_000)],
    max_tokens: Annotated[int, Body(ge=1, le=10_000)],
    response: Response,
) -> dict[str, str | int]:
    call = {"tenant": x_tenant, "plan": PLANS.get(x_tenant), "tokens": len(prompt) // 4 + min(max_tokens, 500)}
    async with tollgate.reserve(call, policy="llm", ttl=600) as reservation:
        try:
            text, tokens = await call_model(prompt, max_tokens)
        except ProviderBusy as busy:
            await tollgate.pause(policy="llm", limit="tokens", seconds=busy.retry_after)
            await reservation.refund()
            raise HTTPException(429, headers={"retry-after": str(math.ceil(busy.retry_after))}) from None
        await reservation.settle({"tokens": tokens})
    response.headers.update(reservation.decision.headers)
    return {"text": text, "tokens": tokens}


@app.exception_handler(RateLimited)
async def refuse(_: Request, error: RateLimited) -> JSONResponse:
    return JSONResponse({"message": error.decision.message}, error.decision.status, error.decision.headers)
