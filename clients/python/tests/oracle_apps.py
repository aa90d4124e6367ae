"""The same routes in each framework, behind its documented middleware. A handler reports its name and arguments.

`oracle_app.js` is the same for Express. `NODE` is the node's URL.
"""

import json
import os
from typing import Annotated

from cluster import PATIENCE

from tollgate_ratelimit import Client

urlpatterns = []


def client():
    return Client(os.environ["NODE"], timeout=PATIENCE)


def report(*call):
    return {"x-call": json.dumps(call)}


def fastapi_app():
    from fastapi import Cookie, Depends, FastAPI, Response
    from fastapi.security import HTTPBasic, HTTPBasicCredentials, OAuth2PasswordBearer

    from tollgate_ratelimit.asgi import TollgateMiddleware

    app = FastAPI()
    app.add_middleware(TollgateMiddleware, client=client())

    def respond(*call):
        return Response(headers=report(*call))

    @app.get("/users/{id}")
    async def user(id: int):
        return respond("user", id)

    @app.get("/session")
    async def session(sid: Annotated[str, Cookie()] = ""):
        return respond("session", sid)

    @app.get("/basic")
    async def basic(given: Annotated[HTTPBasicCredentials, Depends(HTTPBasic())]):
        return respond("basic", given.username, given.password)

    @app.get("/bearer")
    async def bearer(token: Annotated[str, Depends(OAuth2PasswordBearer(""))]):
        return respond("bearer", token)

    app.post("/login")(lambda: respond("login"))
    app.get("/login")(lambda: respond("form"))
    app.get("/health")(lambda: respond("health"))
    app.get("/users")(lambda: respond("users"))
    app.add_route("/report", lambda _: respond("report"))
    app.get("/articles/{id}/{slug}")(lambda id, slug: respond("article", id))
    app.get("/files/{name:path}")(lambda name: respond("file", name))
    app.get("/search")(lambda key="": respond("search", key))
    app.mount("/rpc", respond("rpc"))
    return app


def flask_app():
    from flask import Flask, request

    from tollgate_ratelimit.wsgi import TollgateMiddleware

    app = Flask(__name__)
    app.wsgi_app = TollgateMiddleware(app.wsgi_app, client())

    def route(rule, name, arguments=lambda **_: (), method="GET"):
        app.add_url_rule(rule, name, lambda **given: ("", report(name, *arguments(**given))), methods=[method])

    route("/login", "login", method="POST")
    route("/login", "form")
    for name in ("health", "users", "report"):
        route(f"/{name}", name)
    route("/users/<int:id>", "user", lambda id: [id])
    route("/articles/<id>/<slug>", "article", lambda id, slug: [id])
    route("/files/<path:name>", "file", lambda name: [name])
    route("/rpc/<path:rest>", "rpc")
    route("/search", "search", lambda: [request.args.get("key", "")])
    route("/session", "session", lambda: [request.cookies.get("sid", "")])
    route("/basic", "basic", lambda: [getattr(request.authorization, it, None) for it in ("username", "password")])
    route("/bearer", "bearer", lambda: [getattr(request.authorization, "token", None)])
    return app


def django_app(is_asgi=False):
    import django
    from django.conf import settings
    from django.core.handlers.asgi import ASGIHandler
    from django.core.handlers.wsgi import WSGIHandler
    from django.http import HttpResponse
    from django.urls import path

    middleware = ["tollgate_ratelimit.django.TollgateMiddleware"]
    settings.configure(MIDDLEWARE=middleware, TOLLGATE={"client": client()}, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
    settings.INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth"]
    django.setup()
    from rest_framework.authentication import BasicAuthentication, TokenAuthentication
    from rest_framework.exceptions import AuthenticationFailed

    class Basic(BasicAuthentication):
        def authenticate_credentials(self, user, password, _):
            return user, password

    class Bearer(TokenAuthentication):
        keyword = "Bearer"

        def authenticate_credentials(self, key):
            return [key]

    def route(pattern, call):
        def view(request, **given):
            try:
                return HttpResponse(headers=report(*call(request, **given)))
            except AuthenticationFailed:
                return HttpResponse(status=401)

        urlpatterns.append(path(pattern, view))

    route("login", lambda request: ["login" if request.method == "POST" else "form"])
    for name in ("health", "users", "report"):
        route(name, lambda _, name=name: [name])
    route("users/<int:id>", lambda _, id: ["user", id])
    route("articles/<id>/<slug>", lambda _, id, slug: ["article", id])
    route("files/<path:name>", lambda _, name: ["file", name])
    route("rpc/<path:rest>", lambda _, rest: ["rpc"])
    route("search", lambda request: ["search", request.GET.get("key", "")])
    route("session", lambda request: ["session", request.COOKIES.get("sid", "")])
    route("basic", lambda request: ["basic", *(Basic().authenticate(request) or ())])
    route("bearer", lambda request: ["bearer", *(Bearer().authenticate(request) or ())])
    return ASGIHandler() if is_asgi else WSGIHandler()


def django_asgi_app():
    return django_app(is_asgi=True)
