"""Applications that respond 201 if their router finds /routed/login, and otherwise 200, for real servers to load.

Each has one middleware for every entry of `options()`, and the X-Options header chooses among them. `NODE` is the URL
of the process's node.
"""

import os
from functools import partial

from cluster import CASES, PATIENCE

from tollgate_ratelimit import Client, asgi, wsgi

NODE = os.environ.get("NODE", "")


def options():
    client = Client(NODE, timeout=PATIENCE)
    # The workers of a forking server inherit this connection.
    client.check()
    table = {policy: {"policy": policy} for policy in ("thousand", "routed", "unknown")}
    for case in CASES["requests"]:
        table[case["name"]] = {"policy": case["policy"], "trusted_proxies": case.get("trusted_proxies")}
    return {name: {"client": client, **settings} for name, settings in table.items()}.items()


def scope_user(scope):
    return {"user": dict(scope["headers"]).get(b"x-user", b"").decode("latin-1")}


def environ_user(environ):
    return {"user": environ.get("HTTP_X_USER")}


def fastapi_app(is_dependency=False):
    from fastapi import Depends, FastAPI, Request

    from tollgate_ratelimit.fastapi import RateLimit, Refusal, refusal_response

    async def handler(request: Request):
        return request.state.tollgate.allowed

    async def request_user(request):
        return scope_user(request.scope)

    apps = {}
    for name, settings in options():
        app = apps[name] = FastAPI(openapi_url=None, exception_handlers={Refusal: refusal_response})
        if is_dependency:
            app.router.dependencies.append(Depends(RateLimit(**settings, attributes=request_user)))
        else:
            app.add_middleware(asgi.TollgateMiddleware, **settings, attributes=scope_user)
        app.add_api_route("/routed/login", handler, status_code=201)
        app.add_api_route("{path:path}", handler, methods=["GET", "HEAD", "POST"])
    return asgi_dispatcher(apps)


def asgi_dispatcher(apps):
    async def dispatch(scope, receive, send):
        await apps[dict(scope["headers"])[b"x-options"].decode()]({**scope, "root_path": "/root"}, receive, send)

    return dispatch


dependency_app = partial(fastapi_app, is_dependency=True)


def flask_app():
    from flask import Flask, request

    app = Flask(__name__)
    app.add_url_rule("/routed/login", "login")
    app.before_request(lambda: (str(request.environ["tollgate"].allowed), 201 if request.endpoint else 200))
    apps = {name: wsgi.TollgateMiddleware(app.wsgi_app, **it, attributes=environ_user) for name, it in options()}
    app.wsgi_app = lambda environ, start: apps[environ["HTTP_X_OPTIONS"]](environ, start)
    return app


def django_app(is_asgi=False):
    import django
    from django.conf import settings
    from django.core.handlers.asgi import ASGIHandler
    from django.core.handlers.wsgi import WSGIHandler

    middleware = ["tollgate_ratelimit.django.TollgateMiddleware", "apps.django_responder"]
    console = {"handlers": {"console": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["console"]}}
    logging = {"version": 1, **console, "loggers": {"django.request": {"level": "ERROR"}}}
    settings.configure(MIDDLEWARE=middleware, ROOT_URLCONF="apps", ALLOWED_HOSTS=["*"], LOGGING=logging)
    django.setup()
    apps = {}
    for name, it in options():
        settings.TOLLGATE = {**it, "attributes": lambda request: environ_user(request.META)}
        apps[name] = ASGIHandler() if is_asgi else WSGIHandler()
    if is_asgi:
        return asgi_dispatcher(apps)
    return lambda environ, start: apps[environ["HTTP_X_OPTIONS"]](environ, start)


django_asgi_app = partial(django_app, is_asgi=True)
urlpatterns = []


def django_responder(_):
    from django.http import HttpResponse

    statuses = {"/routed/login": 201}
    return lambda request: HttpResponse(str(request.tollgate.allowed), status=statuses.get(request.path_info, 200))
