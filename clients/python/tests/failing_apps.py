"""Applications whose host intervenes after the check. The path names the failure.

`KIND` names the limiter. `failing_app.js` and clients/go/internal/failing do the same.
"""

import asyncio
import logging
import os
import signal
import sys
import time

from cluster import PATIENCE

from tollgate_ratelimit import Client, asgi, wsgi

logging.basicConfig()
KIND = os.environ["KIND"]
CLIENT = Client(os.environ["NODE"], timeout=PATIENCE)
urlpatterns = []


def user_of(request):
    if isinstance(request, dict):
        return {"user": request.get("PATH_INFO") or request["path"]}
    return {"user": request.url.path if hasattr(request, "path_params") else request.path}


OPTIONS = {"client": CLIENT, "attributes": user_of}


def fail(*_):
    raise RuntimeError("the test's failure")


def outlast_worker(*_):
    """Sends the signal of gunicorn's timeout. A real timeout would also end slow requests."""
    os.kill(os.getpid(), signal.SIGABRT)
    time.sleep(PATIENCE)


def stream(*chunks, end=fail):
    yield from chunks
    end()


async def async_stream(*chunks):
    for chunk in chunks:
        yield chunk
    fail()


def endless():
    try:
        while True:
            yield b"a" * 65536
    finally:
        print("the stream is closed", file=sys.stderr)


STREAMS = {
    "stream": stream,
    "stream-timeout": lambda: stream(end=outlast_worker),
    "broken-stream": lambda: stream(b"a"),
    "left-stream": endless,
}


def under_gunicorn(app):
    """Adds an outer timeout, which the view starts, and logs the use of `sendfile`."""
    import gevent

    sendfile = os.sendfile
    os.sendfile = lambda *arguments: print("sendfile", file=sys.stderr) or sendfile(*arguments)

    def with_timeout(environ, start_response):
        environ["outlast"] = lambda: (gevent.Timeout(0.01).start(), gevent.sleep(PATIENCE))
        try:
            return app(environ, start_response)
        except gevent.Timeout:
            start_response("504 Gateway Timeout", [])
            return []

    return with_timeout


def flask_app():
    from flask import Flask, Response, render_template, request, send_file

    from tollgate_ratelimit.flask import RateLimit

    app = Flask(__name__)
    views = {
        "worker-timeout": outlast_worker,
        "outer-timeout": lambda: request.environ["outlast"](),
        "render": lambda: render_template("missing.html"),
        "outer-error": lambda: "ok",
        "replaced": lambda: "ok",
        "redirect/": lambda: "ok",
        "file": lambda: send_file(__file__),
    } | {name: lambda body=body: Response(body()) for name, body in STREAMS.items()}
    for name, view in views.items():
        app.add_url_rule(f"/{name}", name, RateLimit(**OPTIONS)(view) if KIND == "flask" else view)

    @app.after_request
    def intervene(response):
        if request.path == "/outer-error" and response.status_code == 200:
            fail()
        return Response(status=503) if request.path == "/replaced" else response

    if KIND == "wsgi":
        app.wsgi_app = wsgi.TollgateMiddleware(app.wsgi_app, **OPTIONS)
    return under_gunicorn(app)


def outer_middleware(get_response):
    def respond(request):
        response = get_response(request)
        return fail() if request.path == "/outer-error" else response

    return respond


def django_app():
    import django
    from django.conf import settings
    from django.core.handlers.asgi import ASGIHandler
    from django.core.handlers.wsgi import WSGIHandler

    middleware = ["django.middleware.common.CommonMiddleware", "failing_apps.outer_middleware"]
    has_middleware = KIND in ("django", "django-asgi")
    settings.configure(
        MIDDLEWARE=middleware + ["tollgate_ratelimit.django.TollgateMiddleware"] * has_middleware,
        TOLLGATE=OPTIONS,
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    )
    django.setup()
    add_django_views()
    return ASGIHandler() if KIND.endswith("-asgi") else under_gunicorn(WSGIHandler())


def add_django_views():
    from django.http import FileResponse, HttpResponse, StreamingHttpResponse
    from django.template.response import TemplateResponse
    from django.urls import path
    from rest_framework.response import Response
    from rest_framework.views import APIView

    from tollgate_ratelimit.django import RateLimit
    from tollgate_ratelimit.rest_framework import throttle

    class SlowTemplate:
        render = outlast_worker

    views = {
        "worker-timeout": outlast_worker,
        "outer-timeout": lambda request: request.META["outlast"](),
        "render": lambda request: TemplateResponse(request, "missing.html"),
        "render-timeout": lambda request: TemplateResponse(request, SlowTemplate()),
        "outer-error": lambda _: HttpResponse(),
        "redirect/": lambda _: HttpResponse(),
        "file": lambda _: FileResponse(open(__file__, "rb")),  # noqa: SIM115
    } | {name: lambda _, body=body: StreamingHttpResponse(body()) for name, body in STREAMS.items()}
    if KIND.startswith("rest"):
        views["render"] = lambda _: Response(float("nan"))
    if KIND.endswith("-asgi"):
        views["stream"] = lambda _: StreamingHttpResponse(async_stream())
        views["broken-stream"] = lambda _: StreamingHttpResponse(async_stream(b"a"))
        views["left"] = None

    def asynchronous(view):
        async def respond(request):
            if view is None:
                print("the handler waits", file=sys.stderr)
                await asyncio.sleep(PATIENCE)
            return view(request)

        return respond

    def api(view):
        return type("Api", (APIView,), {"get": lambda _, request: view(request)})

    wrap = {
        "django": lambda view: view,
        "django-asgi": asynchronous,
        "django-view": RateLimit(**OPTIONS),
        "django-view-asgi": lambda view: RateLimit(**OPTIONS)(asynchronous(view)),
        "rest-throttle": lambda view: api(view).as_view(throttle_classes=[throttle(**OPTIONS)]),
        "rest-view": lambda view: RateLimit(**OPTIONS)(api(view)).as_view(),
    }[KIND]
    urlpatterns.extend(path(name, wrap(view)) for name, view in views.items())


def outer_asgi_middleware(app):
    """Adds timeouts, which the handler starts, and cancels as some servers do after a disconnection."""
    import anyio
    from starlette.responses import Response

    async def respond(scope, receive, send):
        try:
            with anyio.fail_after(None) as cancel_scope:
                async with asyncio.timeout(None) as timeout:
                    scope["timeouts"] = {"asyncio": timeout, "anyio": cancel_scope, "receive": receive}
                    await app(scope, receive, send)
        except TimeoutError:
            await Response(status_code=504)(scope, receive, send)

    return respond


def fastapi_app():
    from fastapi import Depends, FastAPI, Request, Response
    from fastapi.responses import FileResponse, StreamingResponse
    from starlette.background import BackgroundTask
    from starlette.middleware.base import BaseHTTPMiddleware

    from tollgate_ratelimit.fastapi import RateLimit, ReportMiddleware

    app = FastAPI(dependencies=[Depends(RateLimit(**OPTIONS))] if KIND == "fastapi" else [])
    app.get("/render")(lambda: float("nan"))
    app.get("/redirect/")(lambda: "ok")
    app.get("/file")(lambda: FileResponse(__file__))
    app.get("/stream")(lambda: StreamingResponse(async_stream()))
    app.get("/broken-stream")(lambda: StreamingResponse(async_stream(b"a")))
    app.get("/inner-stream")(lambda: StreamingResponse(async_stream()))
    app.get("/failed-task")(lambda: Response(background=BackgroundTask(fail)))

    @app.get("/outer-timeout")
    async def outer_timeout(request: Request):
        request.scope["timeouts"]["asyncio"].reschedule(0)
        await asyncio.sleep(PATIENCE)

    @app.get("/cancel-scope")
    async def cancel_scope(request: Request):
        request.scope["timeouts"]["anyio"].deadline = 0
        await asyncio.sleep(PATIENCE)

    @app.get("/inner-timeout")
    async def inner_timeout(request: Request):
        request.scope["timeouts"]["inner"].reschedule(0)
        await asyncio.sleep(PATIENCE)

    @app.get("/left")
    async def left(request: Request):
        print("the handler waits", file=sys.stderr)
        while (await request.receive())["type"] != "http.disconnect":
            pass
        fail()

    @app.get("/left-cancelled")
    async def left_cancelled(request: Request):
        print("the handler waits", file=sys.stderr)
        while (await request.scope["timeouts"]["receive"]())["type"] != "http.disconnect":
            pass
        await outer_timeout(request)

    async def time_out(request, call_next):
        try:
            async with asyncio.timeout(None) as request.scope["timeouts"]["inner"]:
                return await call_next(request)
        except TimeoutError:
            return Response(status_code=504)

    def inner_middleware(app):
        """What `@app.middleware("http")` adds. It would change the other failures, so they skip it."""
        timed = BaseHTTPMiddleware(app, time_out)
        return lambda scope, *rest: (timed if "/inner-" in scope["path"] else app)(scope, *rest)

    app.add_middleware(inner_middleware)
    if KIND == "fastapi":
        app.add_middleware(ReportMiddleware)
    else:
        app.add_middleware(asgi.TollgateMiddleware, **OPTIONS)
    app.add_middleware(outer_asgi_middleware)
    return app
