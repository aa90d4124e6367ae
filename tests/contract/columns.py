"""The columns: the flood test's sites, each with a policy of its own name, and an outer proxy in front of them."""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import recipes
from cluster import PATIENCE, is_listening
from exchange import PROXY_ADDRESS
from integrations import INTEGRATIONS, Conditions, Integration, Site, application, proxy
from load import expect
from nodes import Nodes

TRUSTED_PROXIES = [f"{PROXY_ADDRESS}/32", "10.0.0.0/8"]
PYTHON = ["asgi", "wsgi", "django", "django-asgi", "fastapi-view", "flask-view", "django-view", "rest-framework"]
PROXIES = {"nginx": "nginx", "caddy": "Caddy", "traefik": "Traefik", "haproxy": "HAProxy", "envoy": "Envoy"}
HEADINGS = dict.fromkeys([*PYTHON, "express", "go", "axum"], "Middleware") | PROXIES
"""Each column's heading in the manual's table."""
MCP = ["mcp", "fastmcp"]
HEADINGS |= dict.fromkeys(MCP, "MCP")

ENVIRONMENT = {
    "DEADLINE_MS": str(PATIENCE * 1000),
    "TRUSTED_PROXIES": ",".join(TRUSTED_PROXIES),
    "FAILURE_STATUSES": "401",
    "GUNICORN_CMD_ARGS": "--limit-request-line=8190 --timeout=0",
}
# Like a CDN, it passes on every header that it does not set, including forged ones.
OUTER_PROXY = f"""
    map $remote_addr $visitor {{ {PROXY_ADDRESS} $http_x_real_ip; default $remote_addr; }}
    proxy_http_version 1.1;
    proxy_set_header Host $http_host;
    proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
    proxy_set_header X-Forwarded-Proto https;
    proxy_set_header X-Real-IP $visitor;
"""


@dataclass
class Column:
    name: str
    is_outer: bool
    port: int


@contextmanager
def start_columns(names: list[str], nodes: Nodes, folder: Path) -> Iterator[list[Column]]:
    with ExitStack() as cleanup:
        sites: list[Site] = []

        def start(integration: Integration, policy: str, label: str) -> Site:
            (folder / label).mkdir()
            conditions = Conditions(environment=ENVIRONMENT | {"POLICY": policy})
            site = Site(integration, conditions, nodes, folder / label, cleanup)
            integration.start(site, nodes.plain)
            sites.append(site)
            return site

        columns = []
        servers = OUTER_PROXY
        for name in names:
            if name in MCP:
                command = ["mcp-python", Path(__file__).with_name("mcp_app.py"), name]
                inner = start(application(lambda _, command=command: command), name, name)
                columns.append(Column(name, False, inner.port))
                continue
            if name in PROXIES:
                direct = start(proxy(partial(recipe, name, is_inner=False)), name, f"{name}-direct")
                inner = start(proxy(partial(recipe, name, is_inner=True)), name, f"{name}-inner")
            else:
                direct = inner = start(INTEGRATIONS[name], name, name)
            port = inner.reserve_port()
            servers += (
                f"server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{inner.port}; }} }}"
            )
            columns += [Column(name, False, direct.port), Column(name, True, port)]
        if servers != OUTER_PROXY:
            outer = recipes.nginx_with(servers, "outer")
            inner.spawn(outer.write(inner.folder, {8000: port}), "log", Conditions.descriptors)
        for site in sites:
            # Until its first health check, a proxy may admit everything.
            for path, status in [("/other", 200), ("/closed", 429)]:
                expect(f"{site.folder.name} gives {path} {status}", partial(responds, site, path, status), 5 * PATIENCE)
        expect("the outer proxy listens", lambda: all(is_listening(column.port) for column in columns))
        yield columns


def responds(site: Site, path: str, status: int) -> bool:
    site.assert_running()
    return bool(is_listening(site.port) and site.client(path).send() == status)


def recipe(name: str, is_inner: bool) -> recipes.Setup:
    """The manual's recipe. Its timeouts are longer, so that a busy host does not look like a failed node."""
    setup = getattr(recipes, name)()
    if name == "nginx":
        setup = recipes.with_older_headers(setup)
    if is_inner:
        setup = recipes.behind_proxy(setup, PROXY_ADDRESS)
    for file, text in setup.files.items():
        text = re.sub(r"(?i)(timeout:? (?:\w+ )?|\binter )[\d.]+m?s\b", rf"\g<1>{PATIENCE}s", text)
        text = re.sub(r'(timeout = |timeout-ms, value: ")\d+', rf"\g<1>{PATIENCE * 1000}", text)
        setup.files[file] = text.replace("forward-auth/default", f"forward-auth/{name}")
    return setup
