"""A gateway that limits each customer's requests and tokens.

The number of output tokens is known only afterwards. The gateway reserves the most that a call can use, and settles
what it did use.

    uvicorn llm_gateway:app
    curl -i 127.0.0.1:8000/complete -H 'x-customer: acme' --json '{"prompt": "Say hello", "max_tokens": 500}'
"""

import os
from typing import Annotated

from fastapi import Body, FastAPI, Header, Request, Response
from fastapi.responses import JSONResponse

from tollgate_ratelimit import AsyncClient, RateLimited

app = FastAPI()
tollgate = AsyncClient(os.environ.get("TOLLGATE_URL", "http://127.0.0.1:7600"))


async def call_model(prompt: str, max_tokens: int) -> tuple[str, int]:
    """Replace this echo with your provider's call. Returns the text and the total number of tokens."""
    words = prompt.split()
    return " ".join(words[:max_tokens]), len(words) + len(words[:max_tokens])


@app.post("/complete")
async def complete(
    # In production, take the customer from your authentication.
    x_customer: Annotated[str, Header(pattern=r"^[\w-]{1,64}$")],
    prompt: Annotated[str, Body()],
    max_tokens: Annotated[int, Body(ge=1, le=100_000)],
    response: Response,
):
    estimate = len(prompt) // 4 + max_tokens
    async with tollgate.reserve({"customer": x_customer, "tokens": estimate}, policy="llm") as reservation:
        try:
            text, tokens = await call_model(prompt, max_tokens)
        except ConnectionRefusedError:
            # After any other error the provider may have done the work, so the estimate stays charged.
            await reservation.refund()
            raise
        await reservation.settle({"tokens": tokens})
    response.headers.update(reservation.decision.headers)
    return {"text": text, "tokens": tokens}


@app.exception_handler(RateLimited)
async def refuse(_: Request, error: RateLimited):
    return JSONResponse({"message": error.decision.message}, error.decision.status, error.decision.headers)
