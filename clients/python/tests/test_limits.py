"""The `limits` storage, directly and under unmodified Flask-Limiter and slowapi."""

import asyncio
import time

import fastapi
import flask
import flask_limiter
import limits
import pytest
import slowapi
from cluster import PATIENCE, free_port, wait_until
from limits.errors import ConfigurationError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

import tollgate_ratelimit.limits  # noqa: F401
from tollgate_ratelimit import Unavailable

strategies = pytest.mark.parametrize("strategy", STRATEGIES)
# A long window, so that no fixed window ends during a test.
THREE = "3 per 5 years"
WINDOW = limits.parse(THREE).get_expiry()


def flask_service(**options):
    app = flask.Flask(__name__)
    limiter = flask_limiter.Limiter(lambda: "user", app=app, default_limits=[THREE], **options)
    app.add_url_rule("/", "index", lambda: "ok")

    def get():
        response = app.test_client().get("/")
        return response.status_code, response.headers["x-ratelimit-remaining"]

    return limiter, get


def slowapi_service(**options):
    app = fastapi.FastAPI()
    limiter = app.state.limiter = slowapi.Limiter(key_func=lambda: "user", **options)
    app.add_exception_handler(slowapi.errors.RateLimitExceeded, slowapi._rate_limit_exceeded_handler)

    @app.get("/")
    @limiter.limit(THREE)
    async def index(request: fastapi.Request, response: fastapi.Response):
        return "ok"

    def get():
        sent = []

        async def record(message):
            sent.append(message)

        scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
        asyncio.run(app(scope, None, record))
        return sent[0]["status"], dict(sent[0]["headers"])[b"x-ratelimit-remaining"].decode()

    return limiter, get


@strategies
@pytest.mark.parametrize("service", [flask_service, slowapi_service])
def test_three_services_share_a_count_and_a_reset(cluster, service, strategy, unique):
    options = {"strategy": strategy, "headers_enabled": True, "storage_options": {"key_prefix": unique, "timeout": 60}}
    services = [service(storage_uri=url.replace("http", "tollgate"), **options) for url in cluster.urls]
    for limiter, _ in services:
        assert [get() for _, get in services * 2] == [(200, "2"), (200, "1"), (200, "0"), *[(429, "0")] * 3]
        limiter.reset()


@strategies
@pytest.mark.parametrize("identifier", ["plain", "a/1/b\n\ud800", "a" * 5000], ids=["plain", "control", "long"])
def test_hit_test_statistics_and_clear(cluster, strategy, identifier, unique):
    uri = "tollgate://" + ",".join(f"127.0.0.1:{port}" for port in [free_port(), *cluster.ports])
    limiter, item = STRATEGIES[strategy](storage_from_string(uri, timeout=PATIENCE)), limits.parse(THREE)
    key = (item, unique, identifier)
    assert limiter.get_window_stats(*key).remaining == 3
    assert limiter.hit(*key, cost=2)
    assert limiter.test(*key) and not limiter.test(*key, cost=2) and not limiter.hit(*key, cost=2)
    assert limiter.hit(*key) and not limiter.test(*key) and not limiter.hit(*key)
    statistics = limiter.get_window_stats(*key)
    assert statistics.remaining == 0 and 0 < statistics.reset_time - time.time() <= WINDOW
    assert limiter.hit(item, unique, identifier + "2")
    limiter.clear(*key)
    # A node may repeat a refusal from its cache for a second.
    wait_until(lambda: limiter.test(*key))
    assert [limiter.hit(*key) for _ in range(4)] == [True, True, True, False]
    assert limiter.get_window_stats(item, unique, identifier + "2").remaining == 2


def test_a_moving_window_above_the_largest_log(cluster, unique):
    storage = storage_from_string(cluster.urls[0].replace("http", "tollgate"), timeout=PATIENCE)
    limiter, item = STRATEGIES["moving-window"](storage), limits.parse("20000 per hour")
    assert storage.check()
    assert [limiter.hit(item, unique, cost=10_000) for _ in range(3)] == [True, True, False]


@strategies
def test_an_outage(strategy):
    def limiter(**options):
        return STRATEGIES[strategy](storage_from_string(f"tollgate://127.0.0.1:{free_port()}", **options))

    item = limits.parse(THREE)
    assert limiter().hit(item, "u") and limiter().get_window_stats(item, "u").remaining == 3
    assert not limiter(fail_closed=True).hit(item, "u") and not limiter().storage.check()
    for call in (limiter().storage.reset, lambda: limiter().clear(item, "u")):
        with pytest.raises(Unavailable):
            call()
    with pytest.raises(Unavailable):
        limiter(raise_unavailable=True).hit(item, "u")


def test_an_invalid_uri():
    with pytest.raises(ConfigurationError, match="expected"):
        storage_from_string("tollgate://127.0.0.1:1/0")
