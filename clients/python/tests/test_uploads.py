"""The `uploads` of the shared cases in every limiter: a timeout after a slow upload earns no refund."""

import asyncio
import io
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import django
import flask
import pytest
from cluster import CASES, PATIENCE
from django.conf import settings
from django.core.handlers.wsgi import WSGIRequest
from django.http import HttpResponse
from fastapi import Depends, FastAPI, Request, Response
from test_refunds import paid_units
from werkzeug.test import create_environ

from tollgate_ratelimit import Client, _tally, _upload, asgi, fastapi, wsgi
from tollgate_ratelimit import flask as flask_limiter

Options = dict[str, Any]
SLOW = {"body": "slow", "wait_ms": 300, "status": None}


@dataclass
class Run:
    """One case, on a clock that only it moves."""

    case: dict[str, Any]
    interruption: type[BaseException] | None = None
    now: float = 0

    def spend(self, step: str) -> None:
        self.now += self.case.get(step, 0) / 1000

    @property
    def data(self) -> bytes:
        return b"" if self.case["body"] == "none" else b"a"

    def finish(self, default: type[BaseException]) -> int:
        self.spend("after_ms")
        if self.case["status"] is None:
            raise self.interruption or default
        return self.case["status"]

    def handle(self, read: Callable[[], bytes]) -> int:
        """`SystemExit` is what gunicorn's timeout raises."""
        self.spend("before_ms")
        with suppress(GaveUp):
            assert read() == self.data
        return self.finish(SystemExit)

    async def handle_async(self, read: Callable[[], Any]) -> int:
        self.spend("before_ms")
        with suppress(GaveUp):
            await read()
        return self.finish(asyncio.CancelledError)

    def wait(self) -> None:
        self.spend("wait_ms")
        if self.case["body"] == "unfinished":
            self.spend("wait_ms")
            raise GaveUp

    def environ(self) -> dict[str, Any]:
        run = self

        class Input(io.RawIOBase):
            rest = io.BytesIO(run.data)

            def readinto(self, buffer: Any) -> int:
                if not self.rest.tell():
                    run.wait()
                return self.rest.readinto(buffer)

        return create_environ(method="POST", data=self.data) | {"wsgi.input": Input(), "REMOTE_ADDR": "127.0.0.1"}

    def call_asgi(self, app: Any) -> None:
        messages = [{"type": "http.request", "body": self.data}]
        headers = [(b"content-length", b"%d" % len(self.data))]
        scope = {"type": "http", "method": "POST", "path": "/", "query_string": b"", "headers": headers}

        async def receive() -> dict[str, Any]:
            if not messages:
                await asyncio.Event().wait()
            message = messages.pop()
            self.wait()
            return message

        asyncio.run(app({**scope, "client": ("::1", 1)}, receive, lambda _: asyncio.sleep(0)))


class GaveUp(BaseException):
    """Ends a read, like `gevent.Timeout`."""


def in_asgi(run: Run, options: Options) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        await Response(status_code=await run.handle_async(receive))(scope, receive, send)

    run.call_asgi(asgi.TollgateMiddleware(app, **options))


def in_fastapi(run: Run, options: Options) -> None:
    """The body is read before the check, as FastAPI does for a handler with a model."""

    async def read(request: Request) -> None:
        run.spend("before_ms")
        with suppress(GaveUp):
            await request.body()

    app = FastAPI(dependencies=[Depends(read), Depends(fastapi.RateLimit(**options))])
    app.add_middleware(fastapi.ReportMiddleware)

    @app.post("/")
    async def handler() -> Response:
        return Response(status_code=run.finish(asyncio.CancelledError))

    run.call_asgi(app)


def in_wsgi(run: Run, options: Options) -> None:
    def app(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        start_response(f"{run.handle(lambda: b''.join(environ['wsgi.input']))} Status", [])
        return []

    wsgi.TollgateMiddleware(app, **options)(run.environ(), lambda *_: None)


def in_flask(run: Run, options: Options) -> None:
    app = flask.Flask(__name__)
    app.post("/")(flask_limiter.RateLimit(**options)(lambda: ("", run.handle(flask.request.get_data))))
    app(run.environ(), lambda *_: None)


def in_flask_after_a_hook(run: Run, options: Options) -> None:
    """The hook opens the stream, and reads nothing."""
    app = flask.Flask(__name__)
    app.before_request(lambda: flask.request.form.get("csrf_token"))
    app.post("/")(flask_limiter.RateLimit(**options)(lambda: ("", run.handle(flask.request.get_data))))
    app(run.environ(), lambda *_: None)


def set_up_django() -> None:
    if not settings.configured:
        settings.configure(INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"])
        django.setup()


def in_django(run: Run, options: Options) -> None:
    set_up_django()
    from tollgate_ratelimit.django import RateLimit

    view = RateLimit(**options)(lambda request: HttpResponse(status=run.handle(lambda: request.body)))
    view(WSGIRequest(run.environ()))


def in_rest_framework(run: Run, options: Options) -> None:
    set_up_django()
    from rest_framework.views import APIView

    from tollgate_ratelimit.rest_framework import throttle

    class Api(APIView):
        def post(self, request: Any) -> HttpResponse:
            return HttpResponse(status=run.handle(lambda: request.stream.read() if request.stream else b""))

    Api.as_view(throttle_classes=[throttle(**options)], authentication_classes=[])(WSGIRequest(run.environ()))


LIMITERS = [in_asgi, in_fastapi, in_wsgi, in_flask, in_flask_after_a_hook, in_django, in_rest_framework]


@pytest.fixture
def is_refunded(cluster: Any, unique: str, monkeypatch: Any, caplog: Any) -> Callable[..., bool]:
    def is_refunded(limiter: Callable[[Run, Options], None], run: Run, read: Any = lambda _: None) -> bool:
        def attributes(request: Any) -> dict[str, str]:
            read(request)
            return {"user": unique}

        monkeypatch.setattr(_upload, "monotonic", lambda: run.now)
        with Client(cluster.urls, timeout=PATIENCE) as client:
            with suppress(SystemExit, asyncio.CancelledError, OSError):
                limiter(run, {"client": client, "policy": "paid", "attributes": attributes})
            _tally.flush_all()
        quota, rate = paid_units(cluster, unique)
        assert rate == 1
        assert ("slow upload" in caplog.text) == bool(quota)
        return not quota

    return is_refunded


@pytest.mark.parametrize("limiter", LIMITERS)
@pytest.mark.parametrize("case", CASES["uploads"], ids=lambda case: "-".join(map(str, case.values())))
def test_the_shared_cases(is_refunded: Any, limiter: Any, case: dict[str, Any]) -> None:
    assert is_refunded(limiter, Run(case)) == case["is_refunded"]


@pytest.mark.parametrize("limiter", LIMITERS)
@pytest.mark.parametrize("error", [TimeoutError, OSError])
def test_only_a_timeouts_exception_stays_charged(is_refunded: Any, limiter: Any, error: type[Exception]) -> None:
    assert is_refunded(limiter, Run(SLOW, error)) == (error is OSError)


@pytest.mark.parametrize(("limiter", "read"), [(in_flask, flask.Request.get_data), (in_django, lambda it: it.body)])
def test_a_body_that_attributes_reads_counts(is_refunded: Any, limiter: Any, read: Any) -> None:
    assert not is_refunded(limiter, Run(SLOW), read)


def test_a_read_that_meets_the_servers_timeout_stays_charged(is_refunded: Any) -> None:
    class TimedOut(Run):
        def wait(self) -> None:
            raise TimeoutError

    assert not is_refunded(in_django, TimedOut(SLOW))


def test_a_policy_without_refunds_keeps_the_servers_stream(cluster: Any, unique: str) -> None:
    limited = wsgi.TollgateMiddleware(lambda *_: [], cluster.urls, attributes=lambda _: {"user": unique})
    limited(Run(SLOW).environ(), lambda *_: None)
    limited(environ := Run(SLOW).environ(), lambda *_: None)
    assert isinstance(environ["wsgi.input"], io.RawIOBase)


def test_a_wait_for_a_disconnection_is_no_upload(is_refunded: Any) -> None:
    class Polling(Run):
        async def handle_async(self, read: Callable[[], Any]) -> int:
            await read()
            listening = asyncio.ensure_future(read())
            await asyncio.sleep(0)
            self.spend("after_ms")
            listening.cancel()
            return 504

    assert is_refunded(in_asgi, Polling({"body": "quick", "after_ms": 300}))
