"""A request's permit lasts as long as its work, however the request ends."""

import asyncio
import gc
import socket
import struct
import subprocess
import sys
import threading
from contextlib import ExitStack
from wsgiref.util import setup_testing_defaults

import pytest
from cluster import CASES, PACKAGE, PATIENCE, send, wait_until
from job_servers import SERVERS, job_servers, start_request, used
from test_whole_policy import hello, status_of

from tollgate_ratelimit import Client, asgi, wsgi


@pytest.fixture(scope="module", params=CASES["ends"]["policies"])
def policy(request):
    return request.param


@pytest.fixture(scope="module", params=SERVERS)
def server(request, cluster, policy, tmp_path_factory):
    with job_servers(request.param, cluster.urls[:1], policy, tmp_path_factory.mktemp("home")) as (port,):
        yield request.param, port


@pytest.mark.parametrize("ending", CASES["ends"]["cases"])
def test_shared_case(cluster, policy, server, ending, unique, tmp_path):
    name, port = server
    if (name, ending) == ("django-asgi", "upload"):
        pytest.skip("Django reads the whole body before any middleware runs")
    headers = [("X-Case", unique), ("X-Gate", tmp_path)]
    with ExitStack() as stack:
        for _ in range(2):
            head = [*headers, ("X-Ending", ending), ("Content-Length", 8 if ending == "upload" else 0)]
            connection = stack.enter_context(start_request(port, head, "POST"))
            connection.sendall(b"half" if ending == "upload" else b"")
            if (name, ending) == ("fastapi-trio", "upload"):
                # Hypercorn 0.19 tells the application only of a reset. After a close, the handler would wait for ever.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            if ending == "download":
                assert connection.recv(12) == b"HTTP/1.1 200"
        wait_until(lambda: len(list(tmp_path.iterdir())) == 2)
    headers.append(("X-Ending", "respond"))
    assert send(port, "/", headers)[0] == 429
    assert used(cluster, policy, unique) == 2
    (tmp_path / "open").touch()
    wait_until(lambda: used(cluster, policy, unique) == 0)
    assert send(port, "/", headers)[0] == 200


@pytest.fixture
def options(cluster):
    with Client(cluster.urls, timeout=PATIENCE) as client:
        yield {"client": client, "policy": "jobs"}


def test_an_event_loop_releases_before_it_closes_and_starts_no_thread_for_that(cluster, relay, unique, monkeypatch):
    async def respond(*arguments):
        relay.faults = ["503"]
        await hello(*arguments)

    app, started = asgi.TollgateMiddleware(respond, Client(relay.url, timeout=PATIENCE), policy="jobs"), []
    # The relay needs its threads.
    start = threading.Thread.start
    monkeypatch.setattr(
        threading.Thread, "start", lambda it: started.append(it) if "tollgate" in it.name else start(it)
    )
    for _ in range(5):
        assert status_of(app, [("X-Case", unique)]) == 200
        assert used(cluster, "jobs", unique) == 0
    assert [thread.name for thread in started] == ["tollgate-leases"]


@pytest.mark.parametrize("ending", ["disconnect", "cancel"])
def test_a_websocket_holds_its_permit_until_its_handler_ends(cluster, options, unique, ending):
    async def echo(scope, receive, send):
        await send({"type": "websocket.accept"})
        await receive()

    async def scenario():
        incoming, outgoing = asyncio.Queue(), asyncio.Queue()
        scope = {"type": "websocket", "path": "/", "headers": [(b"x-case", unique.encode())]}
        task = asyncio.create_task(asgi.TollgateMiddleware(echo, **options)(scope, incoming.get, outgoing.put))
        await outgoing.get()
        assert used(cluster, "jobs", unique) == 1
        task.cancel() if ending == "cancel" else incoming.put_nowait({"type": "websocket.disconnect"})
        await asyncio.wait([task])
        assert used(cluster, "jobs", unique) == 0

    asyncio.run(scenario())


@pytest.mark.parametrize("chunks_read", [0, 1])
def test_a_wsgi_body_that_is_dropped_without_a_close(cluster, options, unique, chunks_read):
    def stream(_, start_response):
        start_response("200 OK", [])
        return iter([b"first", b"last"])

    environ = {"HTTP_X_CASE": unique, "REMOTE_ADDR": "203.0.113.7"}
    setup_testing_defaults(environ)
    body = iter(wsgi.TollgateMiddleware(stream, **options)(environ, lambda *_: None))
    for _ in range(chunks_read):
        next(body)
    assert used(cluster, "jobs", unique) == 1
    del body
    gc.collect()
    wait_until(lambda: used(cluster, "jobs", unique) == 0)
    assert not environ["tollgate.decisions"].permits


@pytest.mark.parametrize(
    "scenario",
    ["cancelled_download", "cancelled_check", "replaced_stream", "interrupted_handler", "failed_exception_handler"],
)
def test_django(cluster, scenario, unique):
    subprocess.run([sys.executable, PACKAGE / "tests/django_ends.py", scenario, cluster.urls[0], unique], check=True)


def test_an_inline_concurrency_limit_needs_no_ttl(cluster, unique):
    limit = {"name": unique, "algorithm": "concurrency", "limit": 1}
    seen = []
    note = {"on_decision": lambda _, decision: seen.append(decision.permit_id)}
    assert status_of(asgi.TollgateMiddleware(hello, Client(cluster.urls, timeout=PATIENCE), limit=limit, **note)) == 200
    assert seen[0]
    with pytest.raises(ValueError, match="needs a window"):
        asgi.TollgateMiddleware(hello, limit={"name": unique, "limit": 1})
