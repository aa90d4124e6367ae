"""Starts LiteLLM's proxy so that it contacts only the mock vendor and the nodes."""

import json
import os
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

from cluster import free_port, is_listening, process, send, wait_until

LOCAL_FILES = ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "AUTOROUTER_PRESETS", "BLOG_POSTS", "POLICY_TEMPLATES")
OFFLINE = {f"LITELLM_LOCAL_{name}": "True" for name in LOCAL_FILES}
OFFLINE |= {"HF_HUB_OFFLINE": "1", "LITELLM_TELEMETRY_DISABLED": "True"}
SUPPORT = """
import gc

from fastapi import Request
from litellm.proxy._types import UserAPIKeyAuth
from litellm.proxy.proxy_server import app

from tollgate_ratelimit import AsyncReservation


async def authenticate(request: Request, api_key: str):
    team = api_key.removeprefix("sk-")
    return UserAPIKeyAuth(api_key=api_key, team_id=team, team_metadata={"plan": "pro" if team == "acme" else "free"})


@app.get("/reservations")
async def reservations():
    return sum(type(value) is AsyncReservation for value in gc.get_objects())
"""


@contextmanager
def proxy(folder, config, url, vendor, **variables):
    """Yields the port before the proxy listens on it. The log is `litellm-PORT.log`."""
    port = free_port()
    general = {"custom_auth": "support.authenticate", "master_key": "sk-" + os.urandom(16).hex()}
    settings = {**config["litellm_settings"], "telemetry": False}
    (folder / "support.py").write_text(SUPPORT)
    (folder / f"{port}.yaml").write_text(
        json.dumps({**config, "general_settings": general, "litellm_settings": settings})
    )
    command = [Path(sys.executable).with_name("litellm"), "--config", f"{port}.yaml", "--telemetry", "False"]
    command += ["--host", "127.0.0.1", "--port", str(port)]
    # By default, the proxy and the SDK both keep an idle connection for 5 s, so a request can race with its closing.
    command += ["--keepalive_timeout", "600"]
    environment = {
        **os.environ,
        **OFFLINE,
        **variables,
        "TOLLGATE_URL": url,
        "OPENAI_BASE_URL": vendor.url,
        "GEMINI_API_BASE": vendor.url,
        "ANTHROPIC_API_BASE": vendor.url.removesuffix("/v1"),
        "ANTHROPIC_API_KEY": "k",
    }
    with (
        open(folder / f"litellm-{port}.log", "w") as log,
        process(command, cwd=folder, env=environment, stdout=log, stderr=log),
    ):
        yield port


def wait_for_proxies(ports):
    """On a busy machine, LiteLLM takes minutes to start."""
    for _ in range(5):
        with suppress(AssertionError):
            return wait_until(lambda: all(map(is_listening, ports)))
    raise AssertionError("the proxies did not start")


def reservations(port):
    return int(send(port, "/reservations")[2])
