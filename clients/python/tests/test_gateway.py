"""Runs the streaming gateway between OpenAI's SDK and a mock vendor."""

import os
import re
import sys
from contextlib import nullcontext

import openai
import pytest
from cluster import PACKAGE, dev_cluster, free_port, is_listening, process, wait_until
from vendor import assert_charge, messages, running_vendor, sdk, slow_policies, stream, used

EXAMPLES = PACKAGE / "examples"
GATEWAY = (EXAMPLES / "llm_gateway.py").read_text()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("gateway"), free_port()
    with dev_cluster(slow_policies(folder, EXAMPLES)) as cluster, running_vendor() as vendor:
        (folder / "llm_gateway.py").write_text(
            GATEWAY.replace('"http://127.0.0.1:7600"', f"{cluster.urls}, timeout=60")
            # Each test has a model of its own, whose name is hexadecimal.
            .replace("request.model not in MODELS", "request.model not in MODELS and not request.model.isalnum()")
        )
        command = [sys.executable, "-m", "uvicorn", "--port", str(port), "llm_gateway:app"]
        with process(command, cwd=folder, env={**os.environ, "OPENAI_BASE_URL": vendor.url, "OPENAI_API_KEY": "a"}):
            wait_until(lambda: is_listening(port))
            yield cluster, vendor, port


@pytest.mark.parametrize(
    ("action", "tokens"), [("end", 1000), ("cut", 0), ("cut", 3800), ("cut-tool", 900), ("break", 3000)]
)
def test_a_stream_is_charged_as_the_vendor_bills_it(site, unique, action, tokens):
    cluster, vendor, port = site
    with pytest.raises(Exception, match="(?i)connection|peer") if action == "break" else nullcontext():
        assert stream(sdk(port, "acme-key"), action, tokens, "acme", model=unique) == tokens
    assert vendor.billed["acme", unique] > tokens
    assert_charge(cluster, vendor, "acme", unique, 0)


@pytest.mark.parametrize(
    ("status", "statuses", "calls"), [(400, [400], 1), (401, [502] * 3, 3), (500, [502] * 3, 3), (429, [429] * 2, 1)]
)
def test_a_vendors_error_costs_nothing(site, unique, status, statuses, calls):
    cluster, vendor, port = site
    client = sdk(port, "acme-key")
    with pytest.raises(openai.APIStatusError):
        stream(client, status, 100, unique, model=unique)
    assert (client.statuses, vendor.calls[unique]) == (statuses, calls)
    if status != 429:
        assert used(cluster, unique) == 0
        return
    with pytest.raises(openai.RateLimitError) as refusal:
        stream(sdk(port, "globex-key"), "end", 100, unique, model=unique)
    assert vendor.calls[unique] == 1
    assert 500 < int(refusal.value.response.headers["retry-after"]) <= 601
    assert stream(client, "end", 100, unique, model=f"other{unique}") == 100


def test_an_unlisted_model_gets_no_budget_of_its_own(site, unique):
    with pytest.raises(openai.NotFoundError) as refusal:
        stream(sdk(site[2], "acme-key"), "end", 1, unique, model="gpt-4o-mini-2024-07-18")
    assert "the models are gpt-4o-mini" in refusal.value.body["detail"]


def test_a_request_too_large_for_the_vendor_pauses_nobody(site, unique):
    with pytest.raises(openai.RateLimitError) as refusal:
        stream(sdk(site[2], "acme-key", max_retries=0), "oversized", 100, unique, model=unique)
    assert "Request too large" in refusal.value.body["detail"]
    assert stream(sdk(site[2], "globex-key", max_retries=0), "end", 100, unique, model=unique) == 100


def test_the_sdk_does_not_repeat_a_prompt_that_can_never_fit(site, unique):
    client = sdk(site[2], "acme-key")
    with pytest.raises(openai.RateLimitError):
        client.chat.completions.create(model=unique, messages=messages("end", 1, unique, padding=70_000), stream=True)
    assert client.statuses == [429]


def test_the_guide_quotes_the_gateways_policy():
    section = (PACKAGE / "../../docs/guide/reservations.md").read_text().partition("## Limit an LLM gateway")[2]
    (policy,) = re.findall(r"```toml\n(.*?)```", section, re.DOTALL)
    assert policy in (EXAMPLES / "policies.toml").read_text()
