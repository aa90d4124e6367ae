"""The Python applications of the flood test and the contract test. Each imports only its own framework."""

import asyncio
import os
import time
from collections.abc import Iterator
from typing import Any

NODE = os.environ["NODE"]
MODE = os.environ["MODE"]
OPTIONS = {"client": NODE.split(","), "policy": "default"}
RESERVATION = {"policy": "default", "max_wait": 30 if MODE == "wait" else None}
STORAGE = NODE.replace("http", "tollgate")
STORAGE_LIMIT = "30/year"
WORK_SECONDS = int(os.environ["WORK_MS"]) / 1000
METHODS = ["GET", "HEAD", "POST"]
urlpatterns = []


def user_of(request: Any) -> dict[str, str | None]:
    """`request` is a framework's request, an ASGI scope or a WSGI environ."""
    if not isinstance(request, dict):
        return {"user": request.headers.get("x-attribute-user")}
    if "headers" in request:
        return {"user": dict(request["headers"]).get(b"x-attribute-user", b"").decode("latin-1")}
    return {"user": request.get("HTTP_X_ATTRIBUTE_USER")}


if "POLICY" in os.environ:
    import tollgate_ratelimit

    OPTIONS = {
        "client": tollgate_ratelimit.Client(NODE.split(","), timeout=int(os.environ["DEADLINE_MS"]) / 1000),
        "policy": os.environ["POLICY"],
        "trusted_proxies": os.environ["TRUSTED_PROXIES"].split(","),
        "attributes": user_of,
    }
    if "FAILURE_STATUSES" in os.environ:
        OPTIONS["failure_statuses"] = [int(status) for status in os.environ["FAILURE_STATUSES"].split(",")]
# Django's views take these two from the settings.
VIEW_OPTIONS = {name: value for name, value in OPTIONS.items() if name not in ("client", "trusted_proxies")}


def requested_status(request: Any) -> int:
    return int(request.headers.get("x-status", 200))


def requested_delay(request: Any) -> float:
    return int(request.headers.get("x-delay-ms", 0)) / 1000


def handle(name):
    if name == "flood":
        os.write(1, b"\n")
    return "ok"


def work():
    end = time.thread_time() + WORK_SECONDS
    while time.thread_time() < end:
        pass


def busy_asgi(app):
    async def call(scope, receive, send):
        work()
        await app(scope, receive, send)

    return call


def busy_wsgi(app):
    def call(environ, start_response):
        work()
        return app(environ, start_response)

    return call


def fastapi_with(decorator=lambda view: view, dependencies=()):
    from fastapi import Depends, FastAPI, HTTPException, Request

    app = FastAPI(dependencies=[Depends(dependency) for dependency in dependencies])

    @app.api_route("/{name:path}", methods=METHODS)
    @decorator
    async def view(request: Request, name: str):
        if delay := requested_delay(request):
            await asyncio.sleep(delay)
        if (status := requested_status(request)) != 200:
            raise HTTPException(status)
        return handle(name)

    return app


async def asgi_stream(_scope: Any, receive: Any, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"open", "more_body": True})
    if (await receive()).get("body") == b"x":
        os._exit(0)
    await send({"type": "http.response.body"})


def asgi_app():
    from starlette.routing import Mount
    from tollgate_ratelimit.asgi import TollgateMiddleware

    if MODE:
        return reserving_asgi()
    app = fastapi_with()
    app.routes.insert(0, Mount("/stream", asgi_stream))
    app.add_middleware(TollgateMiddleware, **OPTIONS)
    return busy_asgi(app)


def status_of(refusal):
    return 429 if refusal.decision.reason == "limit_exceeded" else 503


def reserving_asgi():
    from fastapi import HTTPException, Request
    from tollgate_ratelimit import AsyncClient, RateLimited

    client = AsyncClient(OPTIONS["client"], fail_closed=MODE == "reserve")

    async def reserve(request: Request):
        try:
            async with client.reserve({"ip": request.client.host}, **RESERVATION):
                pass
        except RateLimited as refusal:
            raise HTTPException(status_of(refusal)) from None

    return fastapi_with(dependencies=[reserve])


def reserving_wsgi():
    from flask import request
    from tollgate_ratelimit import Client, RateLimited

    client = Client(OPTIONS["client"], fail_closed=MODE == "reserve")

    def view(name):
        try:
            with client.reserve({"ip": request.remote_addr}, **RESERVATION):
                return handle(name)
        except RateLimited as refusal:
            return "", status_of(refusal)

    return flask_with(view)


def fastapi_view_app():
    from tollgate_ratelimit.fastapi import RateLimit

    app = fastapi_with(dependencies=[RateLimit(**OPTIONS)])
    if "failure_statuses" in OPTIONS:
        from tollgate_ratelimit.fastapi import ReportMiddleware

        app.add_middleware(ReportMiddleware)
    return busy_asgi(app)


def slowapi_app():
    import tollgate_ratelimit.limits  # noqa: F401
    from slowapi import Limiter
    from slowapi.util import get_remote_address

    return busy_asgi(fastapi_with(Limiter(get_remote_address, storage_uri=STORAGE).limit(STORAGE_LIMIT)))


def limits_aio_app():
    import limits
    import tollgate_ratelimit.limits  # noqa: F401
    from fastapi import HTTPException, Request

    limiter = limits.aio.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(f"async+{STORAGE}"))

    async def hit(request: Request):
        if not await limiter.hit(limits.parse(STORAGE_LIMIT), request.client.host):
            raise HTTPException(429)

    return busy_asgi(fastapi_with(dependencies=[hit]))


def flask_view(name: str) -> tuple[str, int]:
    from flask import request

    if delay := requested_delay(request):
        time.sleep(delay)
    return handle(name), requested_status(request)


def flask_with(view):
    from flask import Flask

    app = Flask(__name__)
    app.route("/", methods=METHODS, defaults={"name": ""})(view)
    app.route("/<path:name>", methods=METHODS)(view)
    return app


def flask_stream(name: str) -> Iterator[bytes]:
    from flask import request

    body = request.stream

    def chunks() -> Iterator[bytes]:
        yield b"open"
        if body.read(1) == b"x":
            os._exit(0)

    return chunks()


def wsgi_app():
    from tollgate_ratelimit.wsgi import TollgateMiddleware

    if MODE:
        return reserving_wsgi()
    app = flask_with(flask_view)
    app.post("/stream/<name>")(flask_stream)
    return busy_wsgi(TollgateMiddleware(app, **OPTIONS))


def flask_view_app():
    from tollgate_ratelimit.flask import RateLimit

    return busy_wsgi(flask_with(RateLimit(**OPTIONS)(flask_view)))


def flask_limiter_app():
    import tollgate_ratelimit.limits  # noqa: F401
    from flask_limiter import Limiter
    from flask_limiter.util import get_remote_address

    app = flask_with(flask_view)
    Limiter(get_remote_address, app=app, storage_uri=STORAGE, default_limits=[STORAGE_LIMIT])
    return busy_wsgi(app)


def django_with(decorator=None):
    """Without a decorator for the view, the middleware limits it."""
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.urls import re_path

    def view(request, name):
        return HttpResponse(handle(name), status=requested_status(request))

    settings.configure(
        ALLOWED_HOSTS=["*"],
        MIDDLEWARE=[] if decorator else ["tollgate_ratelimit.django.TollgateMiddleware"],
        REST_FRAMEWORK={"DEFAULT_AUTHENTICATION_CLASSES": [], "UNAUTHENTICATED_USER": None},
        ROOT_URLCONF=__name__,
        TOLLGATE=OPTIONS,
    )
    app = get_wsgi_application()
    urlpatterns.append(re_path("(?P<name>.*)", decorator(view) if decorator else view))
    return app


def django_app():
    return busy_wsgi(django_with())


def django_asgi_app():
    from django.core.asgi import get_asgi_application

    django_with()
    return busy_asgi(get_asgi_application())


def django_view_app():
    from tollgate_ratelimit.django import RateLimit

    return busy_wsgi(django_with(lambda view: RateLimit(**VIEW_OPTIONS)(view)))


def rest_framework_app():
    def throttled(view):
        from rest_framework.decorators import api_view, throttle_classes
        from tollgate_ratelimit.rest_framework import throttle

        return api_view(METHODS)(throttle_classes([throttle(**VIEW_OPTIONS)])(view))

    return busy_wsgi(django_with(throttled))
