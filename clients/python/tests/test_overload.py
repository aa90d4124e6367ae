"""A client fails open only on evidence that its node is down, and counts what it admits then."""

import asyncio
import errno
import json
import os
import re
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from cluster import CASES, PACKAGE, PATIENCE, free_port, is_listening, process, send, single_node, wait_until
from mock_node import mock_node
from test_limits import flask_service, slowapi_service, uri_of
from werkzeug.test import Client as WsgiClient
from werkzeug.wrappers import Response

from tollgate_ratelimit import AsyncClient, Client, RequestError, _connection, _transport, wsgi


def logged(text, warning):
    return sum(map(int, re.findall(rf"{warning}.*; calls since the last warning: (\d+)", text)))


def unchecked(port):
    return int(re.search(rb"\ntollgate_unchecked_requests_total\S* (\d+)", send(port, "/metrics")[2])[1])


def fail_connects(monkeypatch, code):
    monkeypatch.setattr(socket.socket, "connect_ex", lambda *_: code)


def refuse_threads(monkeypatch):
    start = threading.Thread.start

    def refuse(thread):
        if thread.name.startswith("tollgate"):
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse)


def test_a_slow_call_waits_while_probes_report_a_backlog(relay, new_client, unique, monkeypatch):
    refuse_threads(monkeypatch)
    relay.fault, relay.backlog = "hold", 9
    with ThreadPoolExecutor() as pool:
        check = pool.submit(new_client(relay.url, timeout=1).check, {"user": unique})
        wait_until(lambda: relay.probes >= 12 or check.done())
        relay.released.set()
        assert check.result().remaining == 2


def test_the_wait_is_bounded(relay, monkeypatch):
    monkeypatch.setattr(_transport, "MAX_WAIT_SECONDS", 0)
    relay.fault, relay.backlog = "hold", 9
    client = AsyncClient(relay.url, timeout=1.5)

    async def burst():
        return await asyncio.gather(*(client.check() for _ in range(70)))

    assert {decision.reason for decision in asyncio.run(burst())} == {"overloaded"}
    assert len(relay.calls) <= 64


def test_synchronous_workers_wait_behind_the_backlog_of_other_replicas():
    with mock_node(CASES["mocks"]["withdraws_but_busy"]) as (url, received), ThreadPoolExecutor(8) as pool:
        workers = [WsgiClient(wsgi.TollgateMiddleware(Response("ok"), Client(url, timeout=1))) for _ in range(8)]
        assert [it.status_code for it in pool.map(WsgiClient.get, workers)] == [429] * 8
        assert len(received) == 8


def test_a_flood_through_synchronous_workers_lifts_no_limit(tmp_path):
    node_port, port = free_port(), free_port()
    (tmp_path / "app.py").write_text(
        "from werkzeug.wrappers import Response\nfrom tollgate_ratelimit.wsgi import TollgateMiddleware\n"
        "app = TollgateMiddleware(Response('ok'), attributes=lambda it: {'user': it['PATH_INFO']})\n"
    )
    command = [sys.executable, "-m", "gunicorn", "--workers=8", f"--bind=127.0.0.1:{port}", "app:app"]
    environment = {**os.environ, "TOLLGATE_URL": f"http://127.0.0.1:{node_port}", "HOME": str(tmp_path)}
    with single_node(tmp_path, node_port), process(command, cwd=tmp_path, env=environment):
        wait_until(lambda: is_listening(port))
        with ThreadPoolExecutor(200) as pool:
            targets = [f"/{number}" if number % 100 == 0 else "/flood" for number in range(2000)]
            statuses = list(pool.map(lambda target: send(port, target)[0], targets))
    assert statuses[::100] == [200] * 20
    assert (statuses.count(200), statuses.count(429)) == (21, 1979)


def test_a_hung_node_fails_open_without_threads(relay, new_client, monkeypatch):
    refuse_threads(monkeypatch)
    relay.fault = "hang"
    assert new_client(relay.url, timeout=0.05).check().unavailable


def test_a_late_timer_extends_a_deadline_once():
    deadline, now = _connection.Deadline(1), time.monotonic()
    assert [deadline.has_passed(now - 10, now), deadline.has_passed(now - 10, now + 3600)] == [False, True]


@pytest.mark.parametrize("fault", ["reset", "lose", "503"])
def test_a_call_that_fails_on_a_live_node_is_refused(fault, relay, new_client, unique, caplog):
    client = new_client(relay.url)
    relay.faults = [fault]
    decision = client.check()
    assert (decision.allowed, decision.reason, decision.unavailable, decision.retry_after) == (
        False,
        "overloaded",
        False,
        1,
    )
    assert client.check({"user": unique}).remaining == 2
    assert logged(caplog.text, "overloaded") == 1 and f"{relay.url} is down" not in caplog.text


def test_a_full_queue(cluster, unique, monkeypatch):
    assert _transport.MAX_QUEUED_CALLS == 10_000
    monkeypatch.setattr(_transport, "MAX_QUEUED_CALLS", 100)
    client = AsyncClient(cluster.urls, timeout=PATIENCE)

    async def burst():
        decision = await client.check({"user": unique})
        *decisions, is_refunded = await asyncio.gather(*(client.check() for _ in range(200)), client.refund(decision))
        assert is_refunded and await client.check()
        return [decision.reason for decision in decisions]

    reasons = asyncio.run(burst())
    assert set(reasons[:100]) == {None} and set(reasons[164:]) == {"overloaded"}


@pytest.mark.parametrize("name", ["EMFILE", "ENFILE", "EADDRNOTAVAIL", "ENOBUFS", "ENOMEM", "EAGAIN"])
def test_a_shortage_without_a_connection(name, cluster, new_client, monkeypatch):
    fail_connects(monkeypatch, getattr(errno, name))
    assert new_client(cluster.urls).check().reason == "overloaded"


def test_a_host_without_ipv6_has_no_shortage(monkeypatch):
    def connect(*_):
        raise OSError(errno.EADDRNOTAVAIL, "no source address")

    port = free_port()
    fail_connects(monkeypatch, errno.EADDRNOTAVAIL)
    monkeypatch.setattr(socket.socket, "connect", connect)
    with Client(f"http://[::1]:{port}") as client:
        assert client.check().unavailable


def test_a_shortage_does_not_keep_a_node_marked_down(relay, monkeypatch):
    relay.fault = "down"
    client = Client(relay.url, timeout=PATIENCE)
    assert client.check().unavailable
    fail_connects(monkeypatch, errno.ENOBUFS)
    wait_until(lambda: client.check().reason == "overloaded")


@pytest.mark.parametrize("runtime", ["threads", "gevent", "eventlet", "asyncio", "uvloop", "trio"])
def test_bursts_without_descriptors(runtime, tmp_path):
    port = free_port()
    command = [sys.executable, PACKAGE / "tests/bursts.py", runtime, f"http://127.0.0.1:{port}"]
    with process(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as program:

        def burst():
            program.stdin.write(b"\n")
            return json.loads(program.stdout.readline())

        with single_node(tmp_path, port):
            assert burst() == {"admitted": 1, "limit_exceeded": 99}
        wait_until(lambda: burst() == {"unavailable": 100})
        with single_node(tmp_path, port):
            wait_until(lambda: burst() == {"limit_exceeded": 100})


def test_middleware_responds_with_503(relay):
    relay.fault = "reset"
    response = WsgiClient(wsgi.TollgateMiddleware(Response("ok"), Client(relay.url, timeout=PATIENCE))).get()
    assert (response.status_code, response.headers["retry-after"]) == (503, "1")
    message = "The service is overloaded, retry in 1 second"
    assert response.json == {"allowed": False, "error": "overloaded", "message": message}


@pytest.mark.parametrize("service", [flask_service, slowapi_service])
@pytest.mark.parametrize(
    ("option", "framework"),
    [
        ("in_memory_fallback", {}),
        ("raise_unavailable", {"swallow_errors": True}),
        ("raise_unavailable", {"in_memory_fallback_enabled": True}),
    ],
)
def test_an_overload_starts_no_fallback_of_the_storage(service, option, framework, relay, unique):
    uri = f"{uri_of(relay.url)}?timeout={PATIENCE}&key_prefix={unique}&{option}=true"
    _, get = service(storage_uri=uri, headers_enabled=True, **framework)
    relay.fault = "reset"
    assert [get(), get()] == [(429, "0")] * 2
    relay.fault = None
    assert get() == (200, "2")


def test_an_outage_of_500_requests(new_client, tmp_path, caplog):
    port = free_port()
    client = new_client(f"http://127.0.0.1:{port}")
    assert all(client.check({"user": "u"}) for _ in range(500))
    wait_until(lambda: logged(caplog.text, "failing open") == 500)
    with single_node(tmp_path, port):
        wait_until(lambda: not client.check(peek=True).unavailable)
        client.check()
        assert unchecked(port) == 500


@pytest.mark.parametrize("service", [flask_service, slowapi_service])
def test_an_outage_of_500_requests_through_the_storage(service, tmp_path, caplog):
    port = free_port()
    limiter, get = service(storage_uri=f"tollgate://127.0.0.1:{port}?timeout={PATIENCE}", headers_enabled=True)
    statuses = [get()[0] for _ in range(500)]
    assert (statuses.count(200), statuses.count(429)) == (3, 497)
    with single_node(tmp_path, port):
        wait_until(limiter.limiter.storage.check)
        assert unchecked(port) == 3
    wait_until(lambda: logged(caplog.text, "counting in this process's memory") == 500)


@pytest.mark.parametrize(("fail_closed", "reports"), [(False, [b"3"] * 5), (True, [])])
def test_the_count_is_sent_until_a_node_responds(fail_closed, reports, relay):
    client = Client(relay.url, timeout=PATIENCE, fail_closed=fail_closed)
    relay.fault = "down"
    assert all(client.check().unavailable for _ in range(3))
    relay.fault = None
    relay.faults = ["reset", "502", "401", "403"]

    def is_decided():
        with suppress(RequestError):
            return client.check(peek=True).reason is None

    wait_until(is_decided)
    client.check()
    assert re.findall(rb"tollgate-unchecked: (\d+)", b"".join(relay.calls)) == reports


def test_the_last_count_is_logged_at_exit_and_not_by_a_child(relay):
    script = """if True:
        import os, sys, tollgate_ratelimit
        client = tollgate_ratelimit.Client(sys.argv[1])
        for _ in range(500):
            client.check()
        if os.fork():
            os.wait()
    """
    relay.fault = "down"
    result = subprocess.run([sys.executable, "-c", script, relay.url], capture_output=True, text=True, check=True)
    assert logged(result.stderr, "failing open") == 500
