"""Runs the examples against their own policy file."""

import json
import os
import shutil
import subprocess
import sys
import time

import pytest
from cluster import PACKAGE, PATIENCE, dev_cluster, free_port, is_listening, process, send, wait_until

from tollgate_ratelimit import Client

EXAMPLES = PACKAGE / "examples"


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with dev_cluster(shutil.copy(EXAMPLES / "policies.toml", tmp_path_factory.mktemp("examples"))) as cluster:
        yield cluster.urls


def test_the_gateway_charges_one_request_and_the_tokens_used(urls):
    port = free_port()

    def complete(max_tokens):
        headers = [("X-Customer", "acme"), ("Content-Type", "application/json")]
        return send(port, "/complete", headers, "POST", json.dumps({"prompt": "a b c", "max_tokens": max_tokens}))

    command = [sys.executable, "-m", "uvicorn", "--port", str(port), "llm_gateway:app"]
    with process(command, cwd=EXAMPLES, env={**os.environ, "TOLLGATE_URL": urls[0]}):
        wait_until(lambda: is_listening(port))
        assert [complete(9000)[0] for _ in range(2)] == [200, 200]
        state = Client(urls, timeout=PATIENCE).check({"customer": "acme", "tokens": 1}, policy="llm", peek=True)
        assert [(it["name"], it["used"]) for it in state.limits] == [("requests", 2), ("tokens", 12)]
        status, headers, _ = complete(9990)
        assert status == 429 and "retry-after" in headers


def test_workers_on_three_nodes_share_the_vendors_rate(urls):
    command, start = [sys.executable, EXAMPLES / "vendor_workers.py", "5"], time.time()
    workers = [subprocess.Popen(command, stdout=subprocess.PIPE, env={**os.environ, "TOLLGATE_URL": it}) for it in urls]
    calls = sorted(
        float(line.split()[0]) for it in workers for line in it.communicate(timeout=PATIENCE)[0].splitlines()
    )
    assert len(calls) == 15
    # A busy machine can delay a call, but never bring it forward.
    assert all(call >= start + turn / 10 for turn, call in enumerate(calls))
