"""Runs LiteLLM's proxy with the hook, between OpenAI's SDK and a mock vendor."""

import json
import os
import signal
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path

import openai
import pytest
from cluster import PACKAGE, binary, dev_cluster, send, wait_until
from proxy import proxy, reservations, wait_for_proxies
from vendor import PROMPT_TOKENS, assert_charge, messages, running_vendor, sdk, slow_policies, stream, used

EXAMPLES = PACKAGE / "examples"


@contextmanager
def proxies(folder, urls, vendor):
    """One process for each node's URL. Yields their ports."""
    models = ["main", "main", "spare", "busy", "busy", "covered", "covered-busy", "half-busy", "half-busy"]
    parameters = [
        {"model": f"openai/{name}", "api_base": vendor.url, "api_key": f"k{at}"} for at, name in enumerate(models)
    ]
    for deployment in parameters:
        deployment["model"] = deployment["model"].replace("openai/", "hosted_vllm/")
    parameters[-1]["api_key"] = "spare"
    config = {
        "model_list": [
            {"model_name": name, "litellm_params": parameters[at], "model_info": {"id": f"id-{at}"}}
            for at, name in enumerate(models)
        ],
        "litellm_settings": {
            "callbacks": "tollgate_ratelimit.litellm.hook",
            "cache": True,
            "cache_params": {"type": "local", "mode": "default_off"},
        },
        "router_settings": {"fallbacks": [{"covered": ["spare"]}, {"covered-busy": ["spare"]}]},
    }
    with ExitStack() as stack:
        ports = [stack.enter_context(proxy(folder, config, url, vendor)) for url in urls]
        wait_for_proxies(ports)
        yield ports


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder = tmp_path_factory.mktemp("litellm")
    policies = slow_policies(folder, EXAMPLES)
    with (
        dev_cluster(policies) as cluster,
        running_vendor() as vendor,
        proxies(folder, cluster.urls[:2], vendor) as ports,
    ):
        yield cluster, vendor, ports


@pytest.fixture
def site(running):
    cluster, vendor, ports = running
    wait_until(lambda: not any(reservations(port) for port in ports))
    for model in ("main", "spare", "covered"):
        assert send(cluster.ports[0], f"/v1/keys?policy=llm&limit=tokens&attr.model={model}", method="DELETE")[0] == 204
    return cluster, vendor, ports[0], os.urandom(4).hex()


def use_policies(running, text):
    cluster = running[0]

    def fingerprints():
        return {json.loads(send(port, "/v1/cluster")[2])["policies"] for port in cluster.ports}

    before = fingerprints()
    Path(cluster.nodes[0]["config"]).with_name("policies.toml").write_text(text)
    wait_until(lambda: not fingerprints() & before)


@pytest.mark.parametrize(
    ("action", "tokens"), [("end", 1000), ("cut", 50), ("cut", 3800), ("cut-tool", 900), ("break", 3000)]
)
def test_a_stream_is_charged_as_the_vendor_bills_it(site, action, tokens):
    cluster, vendor, port, tenant = site
    with pytest.raises(openai.APIError) if action == "break" else nullcontext():
        assert stream(sdk(port, f"sk-{tenant}"), action, tokens, tenant, extra_body={"no-log": True}) == tokens
    assert vendor.billed[tenant, "main"] > tokens
    assert_charge(cluster, vendor, tenant, "main", 0)


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize("route", ["chat/completions", "messages"])
def test_other_calls_are_charged_once_and_cached_ones_not_at_all(site, route, is_stream):
    cluster, vendor, port, tenant = site
    body = {"model": "main", "messages": messages("end", 2000, tenant), "max_tokens": 4000, "stream": is_stream}
    headers = [("Authorization", f"Bearer sk-{tenant}"), ("Content-Type", "application/json")]
    for _ in range(3):
        status, received, _ = send(
            port, f"/v1/{route}", headers, "POST", json.dumps({**body, "cache": {"use-cache": True}})
        )
        assert status == 200 and "ratelimit" in received
        wait_until(lambda: not reservations(port))
    assert route == "messages" or vendor.calls[tenant] < 3
    assert_charge(cluster, vendor, tenant, "main", 0)


@pytest.mark.parametrize("status", [400, 500])
def test_a_vendors_error_costs_nothing(site, status):
    cluster, vendor, port, tenant = site
    client = sdk(port, f"sk-{tenant}", max_retries=2 if status == 400 else 0)
    with pytest.raises(openai.APIStatusError):
        stream(client, status, 100, tenant, model="main" if status == 400 else "busy")
    assert client.statuses == [status] and vendor.calls[tenant]
    assert used(cluster, "main" if status == 400 else "busy") == 0


def test_a_vendors_429_pauses_only_its_model_on_every_proxy(running, site):
    _, vendor, port, tenant = site
    first, second = sdk(port, f"sk-{tenant}"), sdk(running[2][1], "sk-other")
    for client in (first, second):
        with pytest.raises(openai.RateLimitError) as refusal:
            stream(client, 429, 100, tenant, model="busy")
        assert client.statuses == [429] and 500 < int(refusal.value.response.headers["retry-after"]) <= 601
    assert vendor.calls[tenant] == 2 and "paused" in str(refusal.value)
    assert stream(first, "end", 100, tenant) == 100


@pytest.mark.parametrize(("status", "model"), [(500, "covered"), (429, "covered-busy")])
def test_a_fallback_is_charged_to_the_model_that_served_it(running, site, status, model):
    cluster, vendor, port, tenant = site
    for port in running[2]:
        assert stream(sdk(port, f"sk-{tenant}", max_retries=0), status, 1000, tenant, model=model) == 1000
    assert vendor.billed[tenant, "spare"] == 2 * (1000 + PROMPT_TOKENS)
    assert_charge(cluster, vendor, tenant, "spare", 0)
    assert vendor.calls[tenant] == 3 if status == 429 else used(cluster, model) == 0


def test_one_deployments_429_spares_the_others(site):
    _, vendor, port, tenant = site
    client = sdk(port, f"sk-{tenant}", max_retries=0)
    wait_until(
        lambda: stream(client, 429, 100, tenant, model="half-busy") and vendor.calls[tenant] > len(client.statuses)
    )
    assert stream(client, 429, 100, tenant, model="half-busy") == 100
    assert set(client.statuses) == {200}


@pytest.mark.parametrize("name", ["id-0", "hosted_vllm/main", "main,main,main"])
def test_other_names_of_a_model_share_its_budget(site, name):
    cluster, vendor, port, tenant = site
    sdk(port, f"sk-{tenant}").chat.completions.with_raw_response.create(
        model=name, messages=messages("end", 2000, tenant)
    )
    assert vendor.calls[tenant] == len(name.split(","))
    assert_charge(cluster, vendor, tenant, "main", 0)


def test_a_stream_from_several_models_is_rejected(site):
    with pytest.raises(openai.BadRequestError, match="name one model"):
        stream(sdk(site[2], "sk-other"), "end", 100, "other", model="main,main")


@pytest.mark.parametrize("names", [["main"], ["id-0", "id-1"]])
def test_a_hopeless_call_is_not_repeated_and_harms_no_other_tenant(site, names):
    _, vendor, port, tenant = site
    client = sdk(port, f"sk-{tenant}")
    for name in names * 5:
        with pytest.raises(openai.RateLimitError):
            client.chat.completions.create(model=name, messages=messages("end", 1, tenant, padding=70_000))
    assert client.statuses == [429] * 5 * len(names) and not vendor.calls[tenant]
    assert stream(sdk(port, "sk-other", max_retries=0), "end", 100, "other") == 100


def test_tenants_get_their_shares_through_two_proxies(running, site):
    vendor, ports = running[1:3]
    use_policies(running, (EXAMPLES / "policies.toml").read_text().replace("limit = 500\n", "limit = 50000\n"))

    def rates(tenants):
        """Tokens a minute, once the burst is used."""
        stop = threading.Event()

        def call(tenant, port):
            client = sdk(port, f"sk-{tenant}", max_retries=0)
            while not stop.wait(0.2):
                with suppress(openai.RateLimitError):
                    stream(client, "end", 500, tenant)

        with ThreadPoolExecutor(4) as pool:
            calls = [pool.submit(call, tenant, port) for tenant in tenants for port in ports]
            stop.wait(30)
            start, before = time.monotonic(), vendor.billed.copy()
            stop.wait(60)
            billed, minutes = vendor.billed - before, (time.monotonic() - start) / 60
            stop.set()
        assert not any(call.result() for call in calls)
        return [billed[tenant, "main"] / minutes for tenant in tenants]

    together, alone = rates(["acme", "globex"]), rates(["globex"])
    print(f"tokens a minute: {together} together, {alone} alone")
    assert together == pytest.approx([90_000, 30_000], rel=0.1)
    assert alone[0] >= 0.95 * 120_000


def test_two_thousand_streams_leave_nothing_and_are_billed_by_tenant(running, site):
    cluster, vendor, ports = running
    text = (EXAMPLES / "policies.toml").read_text()
    use_policies(running, text.replace("_000\n", "_000_000\n").replace("limit = 500\n", "limit = 50000\n"))
    clients = [(tenant, sdk(port, f"sk-{tenant}", max_retries=0)) for tenant in ("t1", "t2") for port in ports]

    def call(number):
        tenant, client = clients[number % 4]
        return stream(client, "end" if number % 3 else "cut", 300, tenant)

    with ThreadPoolExecutor(16) as pool:
        assert Counter(pool.map(call, range(2000))) == {300: 2000}
    wait_until(lambda: not any(reservations(port) for port in ports))

    files = [Path(node["config"]).with_suffix("") / "events.jsonl" for node in cluster.nodes]
    for index in range(3):
        cluster.signal(index, signal.SIGTERM)
    wait_until(lambda: all('"state":"stopped"' in file.read_text() for file in files))
    rows = json.loads(subprocess.check_output([binary(), "usage", "--json", *files]))["rows"]
    for tenant in ("t1", "t2"):
        charged = sum(row["total_units"] for row in rows if row["attributes"]["tenant"] == tenant)
        assert charged == pytest.approx(vendor.billed[tenant, "main"], rel=0.02)
