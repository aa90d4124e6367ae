import openai
from fastapi import FastAPI, Header, HTTPException
from fastapi.responses import StreamingResponse

from tollgate_ratelimit import AsyncClient, RateLimited, retry_after

TENANTS = {"Bearer acme-key": {"tenant": "acme", "plan": "pro"}, "Bearer globex-key": {"tenant": "globex"}}
USAGE = {"stream_options": {"include_usage": True}}
app, limiter, vendor = FastAPI(), AsyncClient("http://127.0.0.1:7600"), openai.AsyncOpenAI(max_retries=0)


@app.post("/v1/chat/completions")
async def chat(body: dict, authorization: str = Header()) -> StreamingResponse:
    if authorization not in TENANTS or not body.get("stream"):
        raise HTTPException(400 if authorization in TENANTS else 401, "Send a known key and stream=true")
    prompt = len(str(body.get("messages"))) // 4
    call = {**TENANTS[authorization], "model": str(body.get("model")), "tokens": prompt + 500}
    try:
        reservation = await limiter.open_reservation(call, policy="llm", ttl=600)
        stream = await vendor.chat.completions.create(model="", messages=[], stream=True, extra_body=body | USAGE)
    except RateLimited as error:
        hopeless = {} if error.decision.retry_after else {"x-should-retry": "false"}
        raise HTTPException(error.decision.status, str(error), error.decision.headers | hopeless) from None
    except openai.APIError as error:
        await reservation.settle({"tokens": 0})
        if isinstance(error, openai.RateLimitError) and "Request too large" not in error.message:
            await limiter.pause(call, policy="llm", limit="tokens", seconds=retry_after(error.response.headers).seconds)
        raise HTTPException(getattr(error, "status_code", 502), error.message) from None
    reservation.update({"tokens": prompt})

    async def relay(text: str = ""):
        async with reservation, stream:
            async for chunk in stream:
                for new in (choice.delta for choice in chunk.choices):
                    text += (new.content or "") + "".join(use.function.arguments or "" for use in new.tool_calls or [])
                reservation.update({"tokens": chunk.usage.total_tokens if chunk.usage else prompt + len(text) // 4})
                yield f"data: {chunk.to_json(indent=None)}\n\n"

    return StreamingResponse(relay(), media_type="text/event-stream", headers=reservation.decision.headers)
