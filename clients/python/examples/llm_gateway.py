import openai
from fastapi import FastAPI, Header, HTTPException
from fastapi.responses import StreamingResponse

from tollgate_ratelimit import AsyncClient, RateLimited, retry_after

TENANTS = {"Bearer acme-key": {"tenant": "acme", "plan": "pro"}, "Bearer globex-key": {"tenant": "globex"}}
USAGE = {"stream_options": {"include_usage": True}}
app, tollgate, vendor = FastAPI(), AsyncClient("http://127.0.0.1:7600"), openai.AsyncOpenAI(max_retries=0)


@app.post("/v1/chat/completions")
async def chat(body: dict, authorization: str = Header()) -> StreamingResponse:
    if authorization not in TENANTS or not body.get("stream"):
        raise HTTPException(400 if authorization in TENANTS else 401, "Send a known key and stream=true")
    prompt = len(str(body.get("messages"))) // 4
    call = {**TENANTS[authorization], "model": str(body.get("model")), "tokens": prompt + 500}
    try:
        reservation = await tollgate.open_reservation(call, policy="llm", ttl=600)
        stream = await vendor.chat.completions.create(model="", messages=[], stream=True, extra_body=body | USAGE)
    except RateLimited as error:
        hopeless = {} if error.decision.retry_after else {"x-should-retry": "false"}
        raise HTTPException(error.decision.status, str(error), error.decision.headers | hopeless) from None
    except openai.APIError as error:
        await reservation.refund()
        if isinstance(error, openai.RateLimitError):
            wait = retry_after(error.response.headers)
            await tollgate.pause(call, policy="llm", limit="tokens", seconds=wait.seconds)
        raise HTTPException(getattr(error, "status_code", 502), error.message) from None
    reservation.update({"tokens": prompt})

    async def relay(text: str = ""):
        async with reservation, stream:
            async for chunk in stream:
                text += "".join(choice.delta.content or "" for choice in chunk.choices)
                reservation.update({"tokens": chunk.usage.total_tokens if chunk.usage else prompt + len(text) // 4})
                yield f"data: {chunk.to_json(indent=None)}\n\n"

    return StreamingResponse(relay(), media_type="text/event-stream", headers=reservation.decision.headers)
