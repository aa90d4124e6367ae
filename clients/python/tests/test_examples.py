"""Runs the example workers against their own policy file."""

import os
import shutil
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.request import Request, urlopen

import pytest
from cluster import PACKAGE, PATIENCE, dev_cluster, process, wait_until

from tollgate_ratelimit import Client, RequestError

EXAMPLES = PACKAGE / "examples"


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with dev_cluster(shutil.copy(EXAMPLES / "policies.toml", tmp_path_factory.mktemp("examples"))) as cluster:
        yield cluster.urls


def test_a_worker_that_gets_429_pauses_the_others(urls):
    class BusyVendor(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(429)
            self.send_header("Retry-After", "600.0")
            self.end_headers()

    client = Client(urls[1], timeout=PATIENCE)
    with HTTPServer(("127.0.0.1", 0), BusyVendor) as vendor:
        vendor.timeout = PATIENCE
        command = [sys.executable, EXAMPLES / "vendor_workers.py", "1", f"http://127.0.0.1:{vendor.server_port}"]
        with process(command, env={**os.environ, "TOLLGATE_URL": urls[0]}):
            vendor.handle_request()
            wait_until(lambda: client.check(policy="vendor", peek=True).cause == "paused")
            assert client.check(policy="vendor", peek=True).retry_after > 500
    urlopen(Request(f"{urls[1]}/v1/keys?policy=vendor&limit=calls", method="DELETE"), timeout=PATIENCE).close()
    wait_until(lambda: all(Client(url, timeout=PATIENCE).check(policy="vendor", peek=True) for url in urls))


def test_a_pause_takes_an_inline_limit_and_raises_for_a_mistake(urls):
    client, limit = Client(urls, timeout=PATIENCE), {"name": "inline", "limit": 5, "window": "1s"}
    assert client.pause({"vendor": "a"}, limit=limit, seconds=600.5)
    assert client.pause({"vendor": "a"}, limit=limit, seconds=-1)
    assert 500 < client.check({"vendor": "a"}, limit=limit).retry_after <= 600.5
    with pytest.raises(RequestError, match="vendr"):
        client.pause(policy="vendr", seconds=1)
    with pytest.raises(RequestError, match="ttl_ms"), client.reserve({"vendor": "b"}, limit=limit, ttl=3601):
        pass


def test_workers_on_three_nodes_share_the_vendors_rate(urls):
    command, start = [sys.executable, EXAMPLES / "vendor_workers.py", "3"], time.time()
    workers = [subprocess.Popen(command, stdout=subprocess.PIPE, env={**os.environ, "TOLLGATE_URL": it}) for it in urls]
    calls = sorted(
        float(line.split()[0]) for it in workers for line in it.communicate(timeout=PATIENCE)[0].splitlines()
    )
    assert len(calls) == 9
    # A busy machine can delay a call, but never bring it forward.
    assert all(call >= start + turn * 0.11 for turn, call in enumerate(calls))


def test_the_guide_prints_the_workers_limit():
    guide = (PACKAGE.parents[1] / "docs/guide/policies.md").read_text()
    recipe = guide.split("## Call a vendor's API")[1].split("```")[1].removeprefix("toml\n")
    assert recipe in (EXAMPLES / "policies.toml").read_text()


@pytest.mark.slow
def test_three_workers_get_nine_of_a_vendors_ten_calls_a_second_and_no_429(urls):
    admitted, refused = [], []

    class StrictVendor(BaseHTTPRequestHandler):
        def do_GET(self):
            now = time.monotonic()
            is_full = len(admitted) >= 10 and now - admitted[-10] < 1
            (refused if is_full else admitted).append(now)
            self.send_response(429 if is_full else 200)
            self.send_header("Retry-After", "1")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), StrictVendor) as vendor, ExitStack() as running:
        threading.Thread(target=vendor.serve_forever, daemon=True).start()
        running.callback(vendor.shutdown)
        command = [sys.executable, EXAMPLES / "vendor_workers.py", "60", f"http://127.0.0.1:{vendor.server_port}"]
        workers = [running.enter_context(process(command, env={**os.environ, "TOLLGATE_URL": it})) for it in urls]
        assert [worker.wait(PATIENCE) for worker in workers] == [0] * 3
    rate = (len(admitted) - 1) / (admitted[-1] - admitted[0])
    print(f"{rate:.2f} calls a second")
    assert (len(admitted), len(refused)) == (180, 0)
    assert rate >= 9
