"""The manual's further recipes, each applied to its proxy's recipe as the manual says.

A `web` variant has the additions for CORS, WebSockets and JWT claims together. The flood speaks HTTP/1.1, also to a gRPC site.
"""

import json
import textwrap
from functools import partial

from recipes import (
    ROOT,
    caddy,
    envoy,
    envoy_ratelimit,
    haproxy,
    nginx,
    snippet,
    traefik,
)

JWT = json.loads((ROOT / "tests/it/programs/proxies/jwt.json").read_text())
WEB_HEADERS = f"Origin: https://app.example.com\r\nAuthorization: Bearer {JWT['tokens']['alice']}\r\n"
ENVOY_CHECK = "- name: tollgate\n                    typed_config"
NGINX_SERVICE = "proxy_pass http://127.0.0.1:8080;"

cors = partial(snippet, "CORS")
websockets = partial(snippet, "WebSockets")
grpc = partial(snippet, "gRPC")
jwt = partial(snippet, "JWT claims")
tls = partial(snippet, "TLS and tokens")


def lines_between(text, first, end):
    """The lines from the one that contains `first` up to, but without, the next one that contains `end`."""
    start = text.index(first)
    return text[text.rfind("\n", 0, start) + 1 : text.rfind("\n", 0, text.index(end, start)) + 1]


def nginx_429():
    setup = nginx().replace("=403&undecided_status=403", "=429&undecided_status=429")
    setup.replace("error_page 403", "error_page 500")
    return setup.replace('"403$"', '"429$"').replace("return 403", "return 500")


def istio():
    """Takes the filter's settings and the health check from the EnvoyFilter."""
    setup = envoy_ratelimit().replace(
        "- name: tollgate", "- name: outbound|7602||tollgate-http.tollgate.svc.cluster.local"
    )
    patches = (ROOT / "deploy/proxies/envoy-ratelimit/istio.yaml").read_text() + "applyTo"
    for first, end in (("domain: site", "- name:"), ("common_lb_config", "typed_extension")):
        old = lines_between(setup.files["envoy.yaml"], first, end)
        indent = old[: old.index(first)]
        setup.replace(old, textwrap.indent(textwrap.dedent(lines_between(patches, first, "applyTo")), indent))
    return setup


def nginx_web():
    setup = nginx().insert_before("upstream tollgate {", cors("nginx"))
    setup.insert_before("add_header Retry-After", cors("nginx", 1))
    return setup.insert_before(NGINX_SERVICE, websockets("nginx"))


def caddy_web():
    return caddy().insert_before("health_uri", cors("caddy"))


def traefik_web():
    return traefik().insert_before("retry:\n", cors("traefik")).replace("[withdraw, retry]", "[cors, withdraw, retry]")


def haproxy_web():
    setup = haproxy().insert_before("server service", cors("haproxy"))
    setup.insert_before("http-request lua.tollgate", jwt("haproxy"))
    setup.files["issuer.pem"] = JWT["pem"]
    return setup


def envoy_web():
    setup = envoy().insert_before("stat_prefix: site", cors("envoy") + websockets("envoy"))
    setup.insert_before(ENVOY_CHECK, jwt("envoy"))
    setup.files["jwks.json"] = json.dumps(JWT["jwks"])
    return setup


def nginx_grpc():
    setup = nginx().replace("proxy_pass http://$tollgate_site;", grpc("nginx")).replace("return 429;", grpc("nginx", 1))
    setup.has_grpc_service = True
    return setup


def envoy_grpc():
    setup = envoy().insert_before("load_assignment:\n        cluster_name: service", grpc("envoy"))
    setup.has_grpc_service = True
    return setup.insert_before(ENVOY_CHECK, grpc("envoy", 1))


def nginx_tls():
    return nginx().replace("http://tollgate/", "https://tollgate/").insert_before("proxy_connect_timeout", tls("nginx"))


def caddy_tls():
    return caddy().insert_before("health_uri", "header_up Tollgate-Token TOKEN").insert_before("dial_timeout", tls("caddy"))


def traefik_tls():
    middleware, transport = tls("traefik").removeprefix("middlewares:\n").split("serversTransports:\n  tollgate:\n")
    setup = (
        traefik()
        .replace("http://127.0.0.1:07600", "https://127.0.0.1:07600")
        .replace("[withdraw, retry]", "[withdraw, retry, token]")
    )
    setup.insert_before("retry:\n", textwrap.dedent(middleware))
    return setup.insert_before("forwardingTimeouts", textwrap.dedent(transport))


def haproxy_tls():
    return haproxy().replace("server node 127.0.0.1:7600", tls("haproxy"))


def envoy_tls():
    setup = envoy().insert_before("- { key: x-envoy", '- { key: Tollgate-Token, value: "TOKEN" }')
    setup.replace("7600 }\n", f"7600 }}\n{' ' * 16}{tls('envoy')}")
    return setup.insert_before("circuit_breakers", tls("envoy", 1))


WEB = {"nginx": nginx_web, "caddy": caddy_web, "traefik": traefik_web, "haproxy": haproxy_web, "envoy": envoy_web}
GRPC = {"nginx": nginx_grpc, "envoy": envoy_grpc}
TLS = {"nginx": nginx_tls, "caddy": caddy_tls, "traefik": traefik_tls, "haproxy": haproxy_tls, "envoy": envoy_tls}
