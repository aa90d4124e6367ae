"""The FastAPI service of bench/cpu/services.py: fastapi_app.py LIMITER_URL PACKAGE PORT"""

import sys

import limits.aio.strategies
import uvicorn
from fastapi import FastAPI, Response
from limits.storage import storage_from_string
from starlette.types import ASGIApp, Receive, Scope, Send

URL, PACKAGE, PORT = sys.argv[1:]
LIMIT = limits.parse("10000000 per minute")


class RedisMiddleware:
    """Sets no headers, for which `limits` would need a second call."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app
        storage = storage_from_string(f"async+{URL}", implementation="redispy")
        self.limiter = limits.aio.strategies.FixedWindowRateLimiter(storage)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_admitted = scope["type"] != "http" or await self.limiter.hit(LIMIT, scope["client"][0])
        await (self.app if is_admitted else Response(status_code=429))(scope, receive, send)


app = FastAPI()
if URL.startswith("redis:"):
    app.add_middleware(RedisMiddleware)
else:
    sys.path.insert(0, PACKAGE)
    from tollgate_ratelimit import AsyncClient
    from tollgate_ratelimit.asgi import TollgateMiddleware

    client = AsyncClient(URL, timeout=5, fail_closed=True)
    app.add_middleware(TollgateMiddleware, client=client, trusted_proxies=["127.0.0.1"])


@app.get("/products/{number}")
async def product(number: int) -> dict[str, int | str]:
    return {"id": number, "name": "Kettle", "price": 39}


uvicorn.run(app, host="127.0.0.1", port=int(PORT), log_level="warning")
