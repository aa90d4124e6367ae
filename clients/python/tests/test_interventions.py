"""What a request costs when its host replaces the response, in each limiter under its real server."""

import csv
import json
import os
import socket
import subprocess
import sys
from contextlib import contextmanager
from http.client import IncompleteRead, RemoteDisconnected

import django
import pytest
from cluster import PACKAGE, binary, free_port, is_listening, process, send, single_node, wait_until

POLICIES = """limit = [
{ name = "quota", key = ["user"], limit = 9, window = "1d", meter = true, refund_statuses = ["5xx", "3xx"] },
{ name = "rate", key = ["user"], limit = 9, window = "1d" },
]"""
GUNICORN = sys.executable + " -m gunicorn --timeout 0 --bind 127.0.0.1:{port} failing_apps:"
UVICORN = sys.executable + " -m uvicorn --factory --lifespan off --port {port} failing_apps:"
ABORTED, LEFT = "an aborted response", "the end user leaves"

# By path: what the end user gets, and the units that stay charged.
COMMON = {"file": (200, 1), "broken-stream": (ABORTED, 1)}
WSGI = COMMON | {"outer-timeout": (504, 0), "left-stream": (LEFT, 1)}
WSGI |= dict.fromkeys(["worker-timeout", "stream", "stream-timeout", "render", "outer-error"], (500, 0))
DJANGO = WSGI | {"render-timeout": (500, 0)}
EVENT_LOOP = COMMON | {"stream": (ABORTED, 0), "render": (500, 0), "left": (LEFT, 1)}
DJANGO_ASGI = EVENT_LOOP | {"outer-error": (500, 0)}
if django.VERSION < (5,):
    # It does not notice a disconnection.
    del DJANGO_ASGI["left"]
ASGI = EVENT_LOOP | {"left-cancelled": (LEFT, 1), "inner-stream": (200, 0), "failed-task": (200, 1)}
ASGI |= dict.fromkeys(["outer-timeout", "cancel-scope", "inner-timeout"], (504, 0))
EXPRESS = EVENT_LOOP | {"left-cancelled": (LEFT, 1), "redirect": (301, 0)}
EXPRESS |= dict.fromkeys(["outer-timeout", "check-timeout"], (504, 0))
GO = COMMON | {"stream": (500, 0), "redirect": (307, 0), "late-success": (200, 1)}
GO |= dict.fromkeys(["outer-timeout", "ignored-timeout"], (503, 0))
GO |= dict.fromkeys(["left", "left-cancelled"], (LEFT, 1))
# A router redirects before a limiter on a view has charged anything.
KINDS = {
    "wsgi": (GUNICORN + "flask_app()", WSGI | {"replaced": (503, 0), "redirect": (308, 0)}),
    "flask": (GUNICORN + "flask_app()", WSGI | {"replaced": (503, 0)}),
    "django": (GUNICORN + "django_app()", DJANGO | {"redirect": (301, 0)}),
    "django-view": (GUNICORN + "django_app()", DJANGO),
    "rest-throttle": (GUNICORN + "django_app()", DJANGO),
    "rest-view": (GUNICORN + "django_app()", DJANGO),
    "django-asgi": (UVICORN + "django_app", DJANGO_ASGI | {"redirect": (301, 0)}),
    "django-view-asgi": (UVICORN + "django_app", DJANGO_ASGI),
    "asgi": (UVICORN + "fastapi_app", ASGI | {"redirect": (307, 0)}),
    "fastapi": (UVICORN + "fastapi_app", ASGI),
    "express": ("node failing_app.js {port}", EXPRESS),
    "go": ("{folder}/failing {port}", GO),
}


@contextmanager
def serving(kind, node_port, folder):
    if kind == "go":
        build = ["go", "build", "-race", "-buildvcs=false", "-o", folder, "./internal/failing"]
        subprocess.run(build, cwd=PACKAGE.parent / "go", check=True)
    port = free_port()
    variables = {"NODE": f"http://127.0.0.1:{node_port}", "NODE_PATH": "/usr/share/nodejs", "KIND": kind}
    environment = {**os.environ, **variables, "HOME": str(folder)}
    command = KINDS[kind][0].format(port=port, folder=folder).split()
    with (
        (folder / "log").open("w") as log,
        process(command, cwd=PACKAGE / "tests", env=environment, stdout=log, stderr=log) as server,
    ):
        wait_until(lambda: is_listening(port) or server.poll() is not None)
        assert server.poll() is None, (folder / "log").read_text()
        yield port


def get(port, path):
    try:
        return send(port, f"/{path}")[0]
    except (IncompleteRead, RemoteDisconnected, ConnectionResetError):
        return ABORTED


def leave(port, path, log):
    """Disconnects, as a proxy does when it gives up, and waits until the service has noticed."""
    start = len(log.read_text())
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(f"GET /{path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        if path != "left-stream":
            wait_until(lambda: "the handler waits" in log.read_text()[start:])
    # WSGI reports a disconnection only by closing a stream.
    sign = "the stream is closed" if path == "left-stream" else "no refund"
    wait_until(lambda: sign in log.read_text()[start:])
    return LEFT


@pytest.mark.parametrize("kind", KINDS)
def test_a_failure_before_the_body_costs_nothing_unless_the_end_user_has_left(kind, tmp_path):
    if kind in ("asgi", "fastapi") and sys.version_info < (3, 11):
        pytest.skip("the application needs asyncio.timeout")
    command, expected = KINDS[kind]
    node_port, log = free_port(), tmp_path / "log"
    events = '[events]\nfile = "usage.jsonl"'

    def used(limit, path):
        return json.loads(send(node_port, f"/v1/keys?limit={limit}&attr.user=/{path}")[2])["used"]

    with single_node(tmp_path, node_port, events, POLICIES) as node:
        with serving(kind, node_port, tmp_path) as port:
            results = {
                path: leave(port, path, log) if result == LEFT else get(port, path)
                for path, (result, _) in expected.items()
            }
            assert results == {path: result for path, (result, _) in expected.items()}
            quotas = {path: units for path, (_, units) in expected.items()}
            try:
                wait_until(lambda: {path: used("quota", path) for path in expected} == quotas)
            finally:
                assert {path: used("quota", path) for path in expected} == quotas
            assert {used("rate", path) for path in expected} == {1}
            assert log.read_text().count("no refund") <= list(results.values()).count(LEFT)
            assert "sendfile\n" in log.read_text() or not command.startswith(GUNICORN)
        node.terminate()
        node.wait()
    report = subprocess.check_output([binary(), "usage", "--csv", tmp_path / "usage.jsonl"], text=True)
    bill = {row["user"][1:]: int(row["units"]) for row in csv.DictReader(report.splitlines())}
    assert {path: bill.get(path, 0) for path in expected} == quotas
