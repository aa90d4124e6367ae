"""Compares the hook's charges with three vendors' bills on each of LiteLLM's routes, and with a proxy without it."""

import base64
import http.client
import json
import os
import re
import ssl
import subprocess
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from cluster import PACKAGE, PATIENCE, Cluster, dev_cluster, send, wait_until
from proxy import proxy, reservations, wait_for_proxies
from vendor import TOKEN, Vendor, delivered, is_close, running_vendor, slow_policies, used
from vendors import INPUT, TEXT, TOTAL, Vendors
from websockets.sync.client import connect

MODELS = {
    "openai": "openai/gpt-4o",
    "anthropic": "anthropic/claude-sonnet-4-5",
    "gemini": "gemini/gemini-2.5-flash",
    "busy-plain": "gemini/gemini-2.5-pro",
    "busy-keepalive": "gemini/gemini-2.5-pro",
    "busy-fallback": "openai/gpt-4o",
    "bridge": "openai/responses/gpt-4o",
    "instruct": "text-completion-openai/gpt-3.5-turbo-instruct",
    "vllm": "hosted_vllm/any",
    "chat-only": "together_ai/any",
    "spare": "hosted_vllm/spare",
    "mixed": "hosted_vllm/mixed",
    "image": "openai/gpt-image-1",
    "realtime": "openai/gpt-realtime",
}
ROUTES = ["chat/completions", "completions", "responses", "messages", "generateContent"]
VENDORS = ["openai", "anthropic", "gemini"]
PAIRS = [(route, model) for route in ROUTES for model in VENDORS]
PAIRS += [("chat/completions", "bridge"), ("chat/completions", "mixed"), ("completions", "instruct")]
BURST = 60_000
NO_USAGE = "ended without the vendor's usage"
CALLBACKS = """
import os

from fastapi import HTTPException
from litellm.integrations.custom_guardrail import CustomGuardrail

from tollgate_ratelimit import AsyncClient
from tollgate_ratelimit.litellm import TollgateHook


class Subclass(TollgateHook):
    pass


class Guardrail(CustomGuardrail):
    async def async_post_call_success_hook(self, data, user_api_key_dict, response):
        if "do:reject" in str([data.get(name) for name in ("messages", "prompt", "input", "contents")]):
            raise HTTPException(400, "rejected")


class StreamGuardrail(CustomGuardrail):
    async def async_post_call_streaming_iterator_hook(self, user_api_key_dict, response, request_data):
        async for chunk in response:
            yield chunk
        raise HTTPException(400, "rejected")


hook = TollgateHook(AsyncClient(os.environ["TOLLGATE_URL"], timeout=60))
subclass = Subclass(AsyncClient(os.environ["TOLLGATE_URL"], timeout=60))
"""


@dataclass
class Site:
    cluster: Cluster
    vendor: Vendor
    folder: Path
    ports: dict
    tenant: str = ""

    @contextmanager
    def open(self, path, body, via="plain", content_type="application/json"):
        headers = {"authorization": f"Bearer sk-{self.tenant}", "content-type": content_type}
        headers["x-litellm-call-id"] = "chosen-by-the-caller"
        with closing(http.client.HTTPConnection("127.0.0.1", self.ports[via], timeout=PATIENCE)) as connection:
            connection.request(
                "POST" if body else "GET", path, json.dumps(body) if isinstance(body, dict) else body, headers
            )
            with connection.getresponse() as response:
                yield response

    def call(self, *request, status=200, **options):
        with self.open(*request, **options) as response:
            text = response.read().decode()
            assert response.status == status, text
            return text

    def socket(self, route, model):
        url = f"ws://127.0.0.1:{self.ports['plain']}/v1/{route}?model={model}"
        return connect(
            url, additional_headers={"authorization": f"Bearer sk-{self.tenant}"}, proxy=None, open_timeout=PATIENCE
        )

    def assert_charge(self, model, tokens):
        with suppress(AssertionError):
            wait_until(lambda: is_close(used(self.cluster, model), tokens))
        assert used(self.cluster, model) == pytest.approx(tokens, rel=0.02, abs=50)

    def requests(self):
        target = f"/v1/keys?policy=llm&limit=requests&attr.tenant={self.tenant}"
        return json.loads(send(self.cluster.ports[0], target)[2])["used"]

    def logged(self, text, via="plain"):
        return (self.folder / f"litellm-{self.ports[via]}.log").read_text().count(text)


def self_signed(folder):
    """LiteLLM opens a Responses WebSocket only over TLS."""
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=vendor"
    subprocess.run(
        [*command.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=folder, check=True, capture_output=True
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    return context


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """`bare` has no hook. `keepalive` also uses a subclass, and a guardrail, which makes LiteLLM defer its reports."""
    folder = tmp_path_factory.mktemp("routes")
    (folder / "callbacks.py").write_text(CALLBACKS)
    guardrail = {"guardrail": "callbacks.Guardrail", "mode": "post_call", "default_on": True}
    on_request = {"guardrail": "callbacks.StreamGuardrail", "mode": "post_call"}
    configs = {
        "bare": {"litellm_settings": {}},
        "plain": {"litellm_settings": {"callbacks": "callbacks.hook"}},
        "keepalive": {
            "litellm_settings": {"callbacks": "callbacks.subclass", "sse_keepalive_ping_interval_seconds": 1},
            "assistant_settings": {"custom_llm_provider": "openai", "litellm_params": {"api_key": "k"}},
            "guardrails": [
                {"guardrail_name": "after", "litellm_params": guardrail},
                {"guardrail_name": "stream", "litellm_params": on_request},
            ],
        },
    }
    policies = slow_policies(folder, PACKAGE / "examples")
    policies.write_text(
        re.sub(r"(?m)^(fair|meter)_.*", "", policies.read_text()).replace('500\nwindow = "1m"', '500\nwindow = "1h"')
    )
    with ExitStack() as stack:
        cluster = stack.enter_context(dev_cluster(policies))
        vendor = stack.enter_context(running_vendor(Vendors, self_signed(folder)))
        models = []
        for name, model in MODELS.items():
            base = vendor.url.removesuffix("/v1") if name == "anthropic" else vendor.url
            models.append({"model_name": name, "litellm_params": {"model": model, "api_base": base, "api_key": "k"}})
        # This deployment is never chosen, but LiteLLM no longer asks the model's other deployment for usage.
        models[list(MODELS).index("mixed")]["litellm_params"]["weight"] = 1
        unused = {"model": MODELS["anthropic"], "api_base": vendor.url, "api_key": "k", "weight": 0}
        models.append({"model_name": "mixed", "litellm_params": unused})
        common = {"model_list": models, "router_settings": {"num_retries": 0}}
        ports = {
            name: stack.enter_context(
                proxy(folder, common | config, cluster.urls[0], vendor, SSL_CERT_FILE=str(folder / "cert.pem"))
            )
            for name, config in configs.items()
        }
        wait_for_proxies(ports.values())
        yield Site(cluster, vendor, folder, ports)


@pytest.fixture
def site(running):
    for model in MODELS:
        send(running.cluster.ports[0], f"/v1/keys?policy=llm&limit=tokens&attr.model={model}", method="DELETE")
    while delivered.acquire(blocking=False):
        pass
    return replace(running, tenant=os.urandom(4).hex())


def request(route, model, action="end", stream=False, text=None, **fields):
    """Only a prompt whose estimate matters is as long as the vendor says."""
    text = text or f"do:{action}" + TOKEN * INPUT * (action != "end")
    if route == "generateContent":
        method = "streamGenerateContent?alt=sse" if stream else route
        return f"/v1beta/models/{model}:{method}", {"contents": [{"role": "user", "parts": [{"text": text}]}], **fields}
    chat = {"messages": [{"role": "user", "content": text}], "max_tokens": 8000}
    prompt = {"completions": {"prompt": text}, "responses": {"input": text}}.get(route, chat)
    return f"/v1/{route}", {"model": model, "stream": stream, **prompt, **fields}


def read_text(response):
    tokens = 0
    while tokens < TEXT:
        line = response.readline()
        assert line
        tokens += line.decode().count(TOKEN)


def turn(socket, model, action="end"):
    socket.send(json.dumps({"type": "response.create", "model": model, "input": f"do:{action}"}))
    while True:
        event = json.loads(socket.recv(PATIENCE))
        if event["type"] in ("response.completed", "response.done", "error"):
            return event.get("error")


@pytest.mark.parametrize("mode", ["whole", "stream", "include_usage", "no-log"])
@pytest.mark.parametrize(("route", "model"), PAIRS)
def test_an_answer_is_unchanged_and_charged_as_billed(site, route, model, mode):
    fields = {"include_usage": {"stream_options": {"include_usage": True}}, "no-log": {"no-log": True}}.get(mode, {})
    call = request(route, model, stream=mode != "whole", **fields)
    expected, warnings = site.call(*call, "bare"), site.logged(NO_USAGE)
    for calls, via in enumerate(["plain", "keepalive"], 1):
        answer = site.call(*call, via)
        for part in (TOKEN, "data:", "total_tokens"):
            assert answer.count(part) == expected.count(part), answer.replace(TOKEN, "")
        site.assert_charge(model, calls * TOTAL)
    assert site.requests() == 2 and site.logged(NO_USAGE) == warnings


@pytest.mark.parametrize("model", ["openai", "chat-only"])
@pytest.mark.parametrize("route", ROUTES)
def test_a_stream_requested_in_extra_body_is_charged(site, route, model):
    site.call(*request(route, model, extra_body={"stream": True}))
    site.assert_charge(model, TOTAL)


@pytest.mark.parametrize("route", ["chat/completions", "responses", "messages"])
def test_a_stream_that_starts_after_a_ping_is_charged(site, route):
    with site.open(*request(route, "anthropic", "late", stream=True), "keepalive") as response:
        assert b"ping" in response.readline()
        delivered.release()
        response.read()
    site.assert_charge("anthropic", TOTAL)


@pytest.mark.parametrize("via", ["plain", "keepalive"])
@pytest.mark.parametrize(("route", "model"), PAIRS)
def test_a_cut_stream_is_charged_what_the_vendor_has_sent(site, route, model, via):
    warnings = site.logged(NO_USAGE, via)
    is_read_on = (route, model) == ("responses", "openai")
    with site.open(*request(route, model, "resume" if is_read_on else "cut", stream=True), via) as response:
        read_text(response)
    delivered.release()
    site.assert_charge(model, TOTAL if is_read_on else INPUT + TEXT)
    wait_until(lambda: is_read_on or site.logged(NO_USAGE, via) > warnings)


@pytest.mark.parametrize(
    ("route", "model"), [("responses", "openai"), ("messages", "anthropic"), ("generateContent", "gemini")]
)
def test_a_broken_stream_is_charged_its_output_and_logged(site, route, model):
    warnings = site.logged(NO_USAGE)
    with site.open(*request(route, model, "break", stream=True)) as response:
        read_text(response)
        delivered.release()
        response.read()
    site.assert_charge(model, INPUT + TEXT)
    wait_until(lambda: site.logged(NO_USAGE) > warnings)


@pytest.mark.parametrize("action", ["cut", "break"])
@pytest.mark.parametrize("route", ["chat/completions", "messages"])
def test_an_unfinished_stream_is_charged_the_input_that_the_vendor_stated(site, route, action):
    warnings = site.logged(NO_USAGE)
    with site.open(*request(route, "anthropic", stream=True, text=f"do:{action}")) as response:
        read_text(response)
        if action == "break":
            delivered.release()
            response.read()
    site.assert_charge("anthropic", INPUT + TEXT)
    wait_until(lambda: site.logged(NO_USAGE) > warnings)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("route", ROUTES)
def test_an_answer_without_usage_is_estimated_and_logged(site, route, stream):
    warnings = site.logged(NO_USAGE)
    site.call(*request(route, "chat-only", "silent", stream))
    wait_until(lambda: site.logged(NO_USAGE) > warnings)
    site.assert_charge("chat-only", INPUT + (TEXT if stream else 500))


@pytest.mark.parametrize(("route", "model"), PAIRS)
def test_an_answer_that_a_guardrail_rejects_is_charged(site, route, model):
    site.call(*request(route, model, "reject"), "keepalive", status=400)
    site.assert_charge(model, TOTAL)


@pytest.mark.parametrize("route", ["chat/completions", "messages"])
def test_a_complete_stream_that_a_guardrail_rejects_is_charged(site, route):
    with pytest.raises(http.client.IncompleteRead):
        site.call(*request(route, "anthropic", stream=True, guardrails=["stream"]), "keepalive")
    site.assert_charge("anthropic", TOTAL)


@pytest.mark.parametrize(
    ("route", "body", "tokens"),
    [
        ("embeddings", {"model": "openai", "input": ["a"]}, TOTAL),
        ("rerank", {"model": "vllm", "query": "a", "documents": ["b"]}, TOTAL),
        ("images/generations", {"model": "image", "prompt": "a"}, TOTAL),
        ("responses/compact", {"model": "openai", "input": "a"}, TOTAL),
        ("audio/speech", {"model": "openai", "input": TOKEN * INPUT, "voice": "alloy"}, INPUT + 500),
        ("moderations", {"model": "openai", "input": TOKEN * INPUT}, INPUT),
    ],
)
def test_other_routes_are_charged(site, route, body, tokens):
    for via in ("bare", "plain"):
        site.call(f"/v1/{route}", body, via)
    wait_until(lambda: not reservations(site.ports["plain"]))
    site.assert_charge(body["model"], tokens)


@pytest.mark.parametrize(
    ("route", "model", "file"),
    [("audio/transcriptions", "openai", "file; filename=a.wav"), ("images/edits", "image", "image; filename=a.png")],
)
def test_an_upload_is_charged(site, route, model, file):
    part = "--b\r\ncontent-disposition: form-data; name={}\r\n\r\n{}\r\n"
    form = part.format("model", model) + part.format("prompt", "a") + part.format(file, "bytes") + "--b--\r\n"
    site.call(f"/v1/{route}", form, content_type="multipart/form-data; boundary=b")
    site.assert_charge(model, TOTAL)


def estimate(site, *call):
    with site.open(*call) as response:
        assert response.status == 200, response.read()
        return BURST - int(re.search(r'"tokens";r=(\d+)', response.headers["ratelimit"])[1])


IMAGE = base64.b64encode(os.urandom(100_000)).decode()
IMAGE_URL = f"data:image/png;base64,{IMAGE}"
IMAGE_SOURCE = {"type": "base64", "media_type": "image/png", "data": IMAGE}
RUSSIAN = " это не так" * 500
ESTIMATES = [
    ("chat/completions", "openai", {"text": [{"type": "image_url", "image_url": {"url": IMAGE_URL}}]}, 750),
    (
        "responses",
        "openai",
        {"input": [{"role": "user", "content": [{"type": "input_image", "image_url": IMAGE_URL}]}]},
        750,
    ),
    ("responses", "openai", {"input": [{"type": "reasoning", "summary": [], "encrypted_content": IMAGE}]}, 500),
    ("messages", "anthropic", {"text": [{"type": "image", "source": IMAGE_SOURCE}]}, 750),
    ("generateContent", "gemini", {"contents": [{"parts": [{"inlineData": {"data": IMAGE}}]}]}, 750),
    ("responses", "openai", {"input": [{"role": "user", "content": RUSSIAN}]}, 2000),
    ("responses", "openai", {"tools": [{"type": "function", "name": "f", "description": RUSSIAN}]}, 2000),
    *((route, "gemini", {"text": RUSSIAN}, 2000) for route in ROUTES),
    ("chat/completions", "openai", {"n": 8}, 4000),
    ("generateContent", "gemini", {"generationConfig": {"candidateCount": 2, "maxOutputTokens": 100}}, 200),
]


@pytest.mark.parametrize(("route", "model", "fields", "tokens"), ESTIMATES)
def test_the_estimate_fits_the_request(site, route, model, fields, tokens):
    reserved = estimate(site, *request(route, model, **fields))
    site.assert_charge(model, TOTAL)
    assert is_close(reserved, tokens)


@pytest.mark.parametrize("item", [TOKEN * 8000, [7] * 8000], ids=["text", "tokens"])
def test_embeddings_cannot_pass_the_burst(site, item):
    site.call("/v1/embeddings", {"model": "openai", "input": [item] * 10}, status=429)


@pytest.mark.parametrize("background", [False, True])
def test_reading_a_stored_response_is_free(site, background):
    warnings = site.logged(NO_USAGE)
    stored = json.loads(site.call(*request("responses", "openai", background=background)))
    for _ in range(3):
        assert "total_tokens" in site.call(f"/v1/responses/{stored['id']}", None)
    wait_until(lambda: site.logged(NO_USAGE) >= warnings + background)
    site.assert_charge("openai", 500 if background else TOTAL)
    assert site.requests() == 1


def test_a_background_call_is_charged_its_whole_output(site):
    site.call(*request("responses", "openai", background=True, max_output_tokens=4000))
    site.assert_charge("openai", 4000)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("route", ROUTES)
def test_a_refusal_says_when_to_retry(site, route, stream):
    pause = {"policy": "llm", "limit": "requests", "attributes": {"tenant": site.tenant}, "for_ms": 600_000}
    headers = [("content-type", "application/json")]
    assert send(site.cluster.ports[0], "/v1/pause", headers, "POST", json.dumps(pause))[0] == 200
    with site.open(*request(route, "anthropic", stream=stream)) as response:
        assert response.status == 429 and b"paused" in response.read()
        assert int(response.headers["retry-after"]) > 500


@pytest.mark.parametrize("model", VENDORS)
def test_each_turn_of_a_websocket_is_checked_and_charged(site, model):
    with site.socket("responses", model) as socket:
        for turns in range(1, BURST // TOTAL + 1):
            assert not turn(socket, model)
            site.assert_charge(model, turns * TOTAL)
        assert turn(socket, model)["type"] == "rate_limit_exceeded"
    assert site.requests() == turns
    # A node repeats a refusal for a second, even after a reset.
    send(site.cluster.ports[0], f"/v1/keys?policy=llm&limit=tokens&attr.model={model}", method="DELETE")
    check = json.dumps({"policy": "llm", "attributes": {"model": model, "tenant": site.tenant, "tokens": 1000}})
    wait_until(
        lambda: (
            send(site.cluster.ports[0], "/v1/check", [("content-type", "application/json")], "POST", check)[0] == 200
        )
    )


@pytest.mark.parametrize(("route", "model"), [("realtime", "realtime"), *(("responses", model) for model in VENDORS)])
def test_a_closed_websocket_is_charged_its_successful_turns(site, route, model):
    with site.socket(route, model) as socket:
        for action in ("end", "fail", "end", "end"):
            assert bool(turn(socket, model, action)) == (action == "fail")
    site.assert_charge(model, 3 * TOTAL)


@pytest.mark.parametrize("model", VENDORS)
def test_a_websocket_that_closes_during_a_turn_is_charged_or_logged(site, model):
    warnings = site.logged(NO_USAGE)
    with site.socket("responses", model) as socket:
        socket.send(json.dumps({"type": "response.create", "model": model, "input": "do:resume"}))
        while TOKEN not in socket.recv(PATIENCE):
            pass
    delivered.release()
    wait_until(lambda: site.logged(NO_USAGE) > warnings or is_close(used(site.cluster, model), TOTAL))
    assert used(site.cluster, model) >= 500


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("route", "model"),
    [*((ROUTES[0], model) for model in VENDORS), ("messages", "anthropic"), ("generateContent", "gemini")],
)
def test_a_request_too_large_for_the_vendor_pauses_nobody(site, route, model, stream):
    site.call(*request(route, model, "oversized", stream), status=429)
    replace(site, tenant="other").call(*request(route, model))
    site.assert_charge(model, TOTAL)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("route", ROUTES)
def test_a_400_that_litellm_takes_for_a_429_pauses_nobody(site, route, stream):
    with site.open(*request(route, "openai", "invalid", stream)) as response:
        assert b"get_rate_limit" in response.read()
    replace(site, tenant="other").call(*request(route, "openai"))
    site.assert_charge("openai", TOTAL)


def test_a_fallbacks_429_after_a_400_pauses_the_fallback(site):
    _, fallback = request("chat/completions", "busy-fallback", "busy")
    site.call(*request("chat/completions", "openai", "invalid", fallbacks=[fallback]), status=429)
    assert "paused" in site.call(*request("chat/completions", "busy-fallback"), status=429)


@pytest.mark.parametrize(
    ("model", "fields"),
    [
        ("vllm", {"api_key": "own"}),
        ("vllm", {"extra_headers": {"Authorization": "Bearer own"}}),
        ("gemini", {"headers": {"x-goog-api-key": "own"}}),
        ("anthropic", {"provider_specific_header": [{"extra_headers": {"authorization": "Bearer own"}}]}),
    ],
)
def test_a_429_for_the_callers_own_vendor_key_pauses_nobody(site, model, fields):
    site.call(*request("chat/completions", model, "busy", **fields), status=429)
    replace(site, tenant="other").call(*request("chat/completions", model))
    site.assert_charge(model, TOTAL)


@pytest.mark.parametrize(("model", "stream"), [("anthropic", False), ("gemini", True)])
def test_litellms_retries_count_as_one_request(site, model, stream):
    before = site.vendor.calls["fail"]
    site.call(*request("chat/completions", model, "fail", stream, num_retries=2), status=500)
    assert (site.vendor.calls["fail"] - before, site.requests(), used(site.cluster, model)) == (3, 1, 0)


@pytest.mark.parametrize("via", ["plain", "keepalive"])
@pytest.mark.parametrize(("route", "model"), PAIRS)
def test_a_stream_that_the_vendor_rejects_costs_nothing(site, route, model, via):
    before = site.vendor.calls["fail"]
    with site.open(*request(route, model, "fail", stream=True), via) as response:
        body = response.read()
    # Once LiteLLM has sent a ping, its own error replaces the vendor's.
    assert b"failed" in body or (body.startswith(b": ping") and b"error" in body)
    assert site.vendor.calls["fail"] > before
    site.assert_charge(model, 0)


@pytest.mark.parametrize("via", ["plain", "keepalive"])
@pytest.mark.parametrize("model", ["anthropic", "gemini"])
@pytest.mark.parametrize("route", ["chat/completions", "responses", "messages"])
def test_a_stream_that_falls_back_is_charged_to_the_fallback(site, route, model, via):
    assert TOKEN in site.call(*request(route, model, "fail", stream=True, fallbacks=["spare"]), via)
    site.assert_charge("spare", TOTAL)
    site.assert_charge(model, 0)


@pytest.mark.parametrize("via", ["plain", "keepalive"])
def test_a_broken_stream_that_a_fallback_continues_is_charged_to_both(site, via):
    with site.open(*request("responses", "anthropic", "break", stream=True, fallbacks=["spare"]), via) as response:
        read_text(response)
        delivered.release()
        assert b"response.completed" in response.read()
    site.assert_charge("anthropic", INPUT + TEXT)
    site.assert_charge("spare", TOTAL)


@pytest.mark.parametrize("via", ["plain", "keepalive"])
@pytest.mark.parametrize("route", ROUTES)
def test_concurrent_streams_with_one_call_id_are_each_charged(site, route, via):
    with ExitStack() as stack:
        streams = [stack.enter_context(site.open(*request(route, model, "resume", True), via)) for model in VENDORS]
        delivered.release(len(streams))
        for stream in streams:
            stream.read()
    for model in VENDORS:
        site.assert_charge(model, TOTAL)


@pytest.mark.parametrize("via", ["plain", "keepalive"])
def test_a_429_for_a_stream_from_gemini_pauses_the_model(site, via):
    call = request("chat/completions", f"busy-{via}", "busy", stream=True)
    with site.open(*call, via) as response:
        assert b"Quota exceeded" in response.read()
    with replace(site, tenant="other").open(*call) as response:
        assert response.status == 429 and b"paused" in response.read()
        assert int(response.headers["retry-after"]) > 500


def test_a_pass_through_route_is_refused(site):
    for stream in (False, True):
        with site.open(
            "/anthropic/v1/messages", request("messages", "claude-sonnet-4-5", stream=stream)[1]
        ) as response:
            assert response.status == 501 and b"unlimited_call_types" in response.read()


def test_a_configured_assistants_api_is_logged_once(site):
    for _ in range(2):
        site.call(*request("chat/completions", "openai"), "keepalive")
    site.assert_charge("openai", 2 * TOTAL)
    assert site.logged("call type arun_thread is unsupported", "keepalive") == 1


def test_no_reservation_remains(site):
    wait_until(lambda: not any(map(reservations, site.ports.values())))
