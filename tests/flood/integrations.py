"""The documented integrations, and how each is started.

Every site serves any path. The handler of /flood writes one byte to its standard output.

For the contract test, an application responds with the status in the header X-Status. If POLICY is set, it also reads
DEADLINE_MS, TRUSTED_PROXIES and any FAILURE_STATUSES, and takes the attribute `user` from the header X-Attribute-User.
The header X-Delay-Ms makes a handler slow.

In the applications "asgi", "wsgi", "express" and "go", a POST to /stream/NAME starts its response at once, and ends it
when the request's body of one byte arrives. If that byte is "x", the process exits instead.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

import recipes
import variants
from balancer import Balancer, serving
from cluster import is_listening, process
from load import Client, expect
from nodes import TOKEN

APPS = Path(__file__).parent / "apps"
CLIENTS = Path(os.environ["TOLLGATE_CLIENTS"])
PASSES_CLOSE = "[http]\nproxy_passes_close = true\n"
OUTAGES = ("kill", "kill-flood", "pause", "pause-flood")
STALLS = ("stall", "long-stall", "disconnect")
ALL = ("2000", "descriptors", *OUTAGES, *STALLS)
PROXY = (*ALL, "kill-queue")
FAILOVERS = (
    "balanced-pause",
    "balanced-drop",
    "balanced-kill",
    "crossing",
    "failover",
    "starved",
    "probes-only",
    "probes-only-old",
)
CLIENT_CALLS = ("reserve-stall", "reserve-long-stall", "http-balancer", "http-balancer-pause", "hidden-close", "waiting")


@dataclass(frozen=True)
class Conditions:
    work_ms: int = 0
    descriptors: int = 20000
    nginx_events: str = recipes.NGINX_EVENTS
    logs_unchecked: bool = False
    """Whether a proxy logs its checks, as the manual describes."""
    is_balanced: bool = False
    has_http_balancer: bool = False
    passes_close: bool = True
    """Whether the HTTP balancer ends a request when its client closes."""
    is_round_robin: bool = False
    """Whether the HTTP balancer alternates between two nodes, which have `proxy_passes_close`."""
    has_second_node: bool = False
    has_all_nodes: bool = False
    mode: str = ""
    """In place of middleware, the handler calls the client: "reserve" fails closed, and "wait" has a `max_wait`."""
    environment: dict[str, str] = field(default_factory=dict)


@dataclass
class Integration:
    start: Callable
    cases: tuple[str, ...]
    hang_seconds: float
    """The longest that a hung node may delay a request."""
    has_tls: bool = False
    headers: str = ""
    is_billed: bool = True
    notices_kill: bool = True
    """Over QUIC, a killed node is as silent as a hung one."""
    counts_alone: bool = False
    """Whether it applies the limit in its own memory while no node responds."""


class Site:
    """A running integration."""

    def __init__(self, integration, conditions, nodes, folder, cleanup):
        self.nodes = nodes
        self.balancer = None
        self.unchecked_line = None
        """A regular expression for a line of the log that reports unchecked requests. Its group is their number."""
        self.integration = integration
        self.conditions = conditions
        self.folder = folder
        self.cleanup = cleanup
        self.processes = []
        self.port = self.reserve_port()
        self.unchecked_before = nodes.unchecked()

    def reserve_port(self):
        return self.cleanup.enter_context(recipes.reserved_port())

    def client(self, path):
        return Client(self.port, path, self.integration.headers)

    def handled(self):
        return (self.folder / "handled").stat().st_size

    def log(self):
        return (self.folder / "log").read_text()

    def unchecked(self):
        """The requests that the site has reported as unchecked."""
        if self.unchecked_line:
            return sum(int(match.groupdict().get("count", 1)) for match in re.finditer(self.unchecked_line, self.log()))
        return self.nodes.unchecked() - self.unchecked_before

    def spawn(self, command, output, descriptors, **environment):
        with (self.folder / output).open("a") as stdout, (self.folder / "log").open("a") as stderr:
            limited = ["prlimit", f"--nofile={descriptors}", *command]
            environment = {**os.environ, "HOME": str(self.folder), **environment}
            child = process(limited, cwd=self.folder, env=environment, stdout=stdout, stderr=stderr)
            self.processes.append(self.cleanup.enter_context(child))

    def assert_running(self):
        for child in self.processes:
            assert child.poll() is None, f"{child.args[2]} exited with {child.returncode}"


@contextmanager
def start_site(integration, conditions, node, nodes, folder):
    folder.mkdir()
    with ExitStack() as cleanup:
        site = Site(integration, conditions, nodes, folder, cleanup)
        integration.start(site, node)
        client = site.client("/other")
        expect("the site serves requests", lambda: site.assert_running() or client.send() == 200)
        try:
            yield site
        finally:
            site.assert_running()


def start_proxy(recipe, site, node):
    setup = recipe()
    if site.conditions.logs_unchecked:
        site.unchecked_line = recipes.log_unchecked(setup)
    ports = {
        8000: site.port,
        8080: site.reserve_port(),
        7699: site.reserve_port(),
        7600: node.port,
        7602: node.grpc_port,
    }
    values = {"TOKEN": TOKEN, recipes.NGINX_EVENTS: site.conditions.nginx_events}
    # HAProxy does not start unless it has two descriptors for each connection.
    if site.conditions.descriptors < Conditions.descriptors:
        values |= {"maxconn 9000": "maxconn 450", "maxconn 4000": "maxconn 200"}
    if node.tls:
        shutil.copy(node.folder / "ca.pem", site.folder)
    service = recipes.counting_service(setup.has_grpc_service)
    site.spawn(service.write(site.folder, ports), "handled", Conditions.descriptors)
    site.spawn(setup.write(site.folder, ports, values), "log", site.conditions.descriptors)


def start_application(command, site, node):
    members = [node, site.nodes.members[2]] if site.conditions.has_second_node else [node]
    if site.conditions.has_all_nodes:
        members = site.nodes.members
    urls = [member.url for member in members]
    if site.conditions.is_balanced:
        site.balancer = site.cleanup.enter_context(serving(Balancer(node.port)))
        urls[0] = site.balancer.url
    if site.conditions.has_http_balancer:
        port = site.reserve_port()
        balancer = recipes.http_balancer(site.conditions.passes_close)
        if site.conditions.is_round_robin:
            second = site.nodes.members[2]
            balancer.insert_before("server node", f"balance roundrobin\nserver second 127.0.0.1:{second.port}")
            for member in (node, second):
                site.nodes.reconfigure(member, {"[http]\n": PASSES_CLOSE})
                site.cleanup.callback(site.nodes.reconfigure, member, {PASSES_CLOSE: "[http]\n"})
            # The restarts have reset the nodes' metrics.
            site.unchecked_before = site.nodes.unchecked()
        site.spawn(balancer.write(site.folder, {8000: port, 7600: node.port}), "log", 20000)
        expect("the balancer listens", lambda: is_listening(port))
        urls[0] = f"http://127.0.0.1:{port}"
    site.spawn(
        command(site),
        "handled",
        site.conditions.descriptors,
        PORT=str(site.port),
        WORK_MS=str(site.conditions.work_ms),
        MODE=site.conditions.mode,
        NODE=",".join(urls),
        NODE_QUIC=",".join(member.announcement["quic"] for member in members),
        NODE_DIR=str(node.folder),
        **site.conditions.environment,
    )


def uvicorn(factory):
    options = f"-m uvicorn --factory --no-access-log python_apps:{factory}"
    return lambda site: ["frameworks-python", *options.split(), f"--port={site.port}"]


def gunicorn(factory, workers="--threads=32"):
    # gunicorn's worker exits if it runs out of descriptors, so its default of 1,000 connections stays.
    options = f"-m gunicorn {workers} python_apps:{factory}()"
    return lambda site: ["frameworks-python", *options.split(), f"--bind=127.0.0.1:{site.port}"]


@cache
def build_go(folder: Path, clients: Path) -> Path:
    subprocess.run(["go", "build", "-o", folder / "go-app", APPS / "app.go"], cwd=clients / "go", check=True)
    return folder / "go-app"


def go_app(site: Site) -> list[Path]:
    return [build_go(site.folder.parent, Path(site.conditions.environment.get("TOLLGATE_CLIENTS", CLIENTS)))]


def proxy(recipe, cases=PROXY, **options):
    return Integration(partial(start_proxy, recipe), cases, hang_seconds=5, **options)


def application(command, cases=(*ALL, "work"), hang_seconds=1, **options):
    return Integration(partial(start_application, command), cases, hang_seconds, **options)


def axum_app(_site: Site) -> list[str]:
    return ["env", "MIDDLEWARE=sidecar", os.environ["TOLLGATE_AXUM_APP"]]


# A variant shares its handling of failures with another entry, so it runs only the cases in which it could differ.
PACKAGE = (*ALL, "work", *FAILOVERS, *CLIENT_CALLS)
VARIANT = ("2000", "disconnect")
TLS_VARIANT = ("2000", "descriptors", "kill", "pause-flood", "stall")
INTEGRATIONS = {
    "nginx": proxy(recipes.nginx, (*PROXY, "worker-connections")),
    "caddy": proxy(recipes.caddy),
    "traefik": proxy(recipes.traefik),
    "haproxy": proxy(recipes.haproxy),
    "envoy": proxy(recipes.envoy),
    "envoy-ratelimit": proxy(recipes.envoy_ratelimit, is_billed=False),
    "nginx-429": proxy(variants.nginx_429, ("descriptors",)),
    "istio": proxy(variants.istio, ("2000", "kill"), is_billed=False),
    **{f"{name}-web": proxy(recipe, VARIANT, headers=variants.WEB_HEADERS) for name, recipe in variants.WEB.items()},
    **{f"{name}-grpc": proxy(recipe, VARIANT) for name, recipe in variants.GRPC.items()},
    **{f"{name}-tls": proxy(recipe, TLS_VARIANT, has_tls=True) for name, recipe in variants.TLS.items()},
    "asgi": application(uvicorn("asgi_app"), PACKAGE),
    "wsgi": application(gunicorn("wsgi_app"), PACKAGE),
    "wsgi-sync": application(gunicorn("wsgi_app", "--workers=2"), ("stall", "balanced-pause", "starved")),
    "django": application(gunicorn("django_app")),
    "flask-limiter": application(gunicorn("flask_limiter_app"), is_billed=False, counts_alone=True),
    "fastapi-view": application(uvicorn("fastapi_view_app"), VARIANT),
    "flask-view": application(gunicorn("flask_view_app"), VARIANT),
    "django-asgi": application(uvicorn("django_asgi_app"), VARIANT),
    "django-view": application(gunicorn("django_view_app"), VARIANT),
    "rest-framework": application(gunicorn("rest_framework_app"), VARIANT),
    # slowapi's own key function gives 127.0.0.1 for a connection that was reset, so it cannot pass "disconnect".
    "slowapi": application(uvicorn("slowapi_app"), ("descriptors",), is_billed=False),
    "limits-aio": application(uvicorn("limits_aio_app"), ("work", "descriptors", "disconnect"), is_billed=False),
    "express": application(lambda _: ["node", APPS / "app.js"], PACKAGE),
    "go": application(go_app, PACKAGE),
    # A timeout takes up to 0.6 s, and the repeat then waits 0.5 s for a new connection.
    "axum": application(axum_app, (*ALL, "work", "failover", "starved"), hang_seconds=1.3, notices_kill=False),
}
