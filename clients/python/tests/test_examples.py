"""Runs the examples against their own policy file."""

import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.request import Request, urlopen

import pytest
from cluster import PACKAGE, PATIENCE, dev_cluster, free_port, is_listening, process, send, wait_until

from tollgate_ratelimit import Client, RequestError

EXAMPLES = PACKAGE / "examples"


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with dev_cluster(shutil.copy(EXAMPLES / "policies.toml", tmp_path_factory.mktemp("examples"))) as cluster:
        yield cluster.urls


def test_the_gateway_settles_its_tokens_and_pauses_all_tenants(urls):
    port = free_port()

    def complete(tenant, prompt):
        headers = [("X-Tenant", tenant), ("Content-Type", "application/json")]
        return send(port, "/complete", headers, "POST", json.dumps({"prompt": prompt, "max_tokens": 9000}))

    command = [sys.executable, "-m", "uvicorn", "--port", str(port), "llm_gateway:app"]
    with process(command, cwd=EXAMPLES, env={**os.environ, "TOLLGATE_URL": urls[0]}):
        wait_until(lambda: is_listening(port))
        # Each reserves 501 tokens and uses 6.
        assert [complete("acme", "a b c")[0] for _ in range(20)] == [200] * 20
        state = Client(urls, timeout=PATIENCE).check({"tenant": "acme", "tokens": 1}, policy="llm", peek=True)
        assert state.limits[0]["used"] == 20 and state.limits[1]["used"] <= 20 * 6
        assert complete("acme", "busy")[0] == 429
        status, headers, body = complete("other", "a b c")
        assert status == 429 and int(headers["retry-after"]) <= 30 and "paused" in str(body)


def test_the_guide_quotes_the_gateway():
    guide = (PACKAGE / "../../docs/guide/policies.md").read_text()
    section = guide.split("## Limits for an LLM gateway")[1].split("\n## ")[0]
    blocks = dict(re.findall(r"```(\w+)\n(.*?)```", section, re.DOTALL))
    assert blocks["toml"] in (EXAMPLES / "policies.toml").read_text()
    assert textwrap.indent(blocks["python"], "    ") in (EXAMPLES / "llm_gateway.py").read_text()


def test_a_worker_that_gets_429_pauses_the_others(urls):
    class BusyVendor(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(429)
            self.send_header("Retry-After", "600")
            self.end_headers()

    client = Client(urls[1], timeout=PATIENCE)
    with HTTPServer(("127.0.0.1", 0), BusyVendor) as vendor:
        vendor.timeout = PATIENCE
        command = [sys.executable, EXAMPLES / "vendor_workers.py", "1", f"http://127.0.0.1:{vendor.server_port}"]
        with process(command, env={**os.environ, "TOLLGATE_URL": urls[0]}):
            vendor.handle_request()
            wait_until(lambda: client.check(policy="vendor", peek=True).cause == "paused")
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
    assert all(call >= start + turn / 5 for turn, call in enumerate(calls))
