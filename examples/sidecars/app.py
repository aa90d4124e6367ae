"""A service with Tollgate's middleware, which finds its nodes and its token in the environment."""

from collections.abc import Mapping
from typing import Any

from fastapi import FastAPI, HTTPException
from tollgate_ratelimit.asgi import TollgateMiddleware

# Its address in compose.yml.
BALANCER = "10.76.0.2"
# Stands in for your database of API keys.
CUSTOMERS = {b"key-of-acme": {"customer": "acme", "plan": "free"}, b"key-of-globex": {"customer": "globex", "plan": "pro"}}


def identify(scope: Mapping[str, Any]) -> dict[str, str]:
    return CUSTOMERS.get(dict(scope["headers"]).get(b"x-api-key", b""), {})


app = FastAPI()
app.add_middleware(TollgateMiddleware, attributes=identify, trusted_proxies=[BALANCER])


@app.get("/")
async def home() -> str:
    return "hello"


@app.get("/broken")
async def broken() -> None:
    raise HTTPException(500)


@app.post("/login")
async def log_in() -> None:
    raise HTTPException(401, "This example has no accounts")
