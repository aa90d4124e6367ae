//! Runs the recipes inside sites with a cache, a rewrite, sign-on and error pages, and `tollgate tap --request` on them.
//!
//! Every site rewrites `/site/page` to `/front.php`, requires a cookie for `/site/account`, caches `/site/cached`
//! if its proxy can, and responds with a page that says `sorry` if the service fails.

use std::fmt::Write as _;

use super::{
    address_of, policies,
    process::{Proxy, Timeouts},
    recipe::{
        CREDENTIALS, ENVOY_CHECK, ENVOY_ROUTES, ENVOY_SITE_ROUTE, Recipe, Setup, guide_block,
        shipped,
    },
    service::Service,
};
use crate::{
    harness::{Dev, DevOptions, Host, PATIENT, assert_exit},
    protocols::listeners::restart_with,
};

const COOKIE: &str = "Cookie: session=1";
const NGINX_CACHE: &str = "proxy_cache pages; proxy_cache_valid 200 10m;";
const FRONT_CONTROLLER: &str = "if ($uri !~ ^/private) { rewrite ^ /front.php last; }";
const CADDY_ORIGINAL_URI: &str = "header_up X-Forwarded-Uri {http.request.orig_uri}";

#[test]
fn the_shipped_policy_is_that_of_the_manual() {
    assert_eq!(shipped("policies.toml"), guide_block("Common setup", 0));
}

#[test]
#[ignore = "needs nginx"]
fn a_front_server_starts_again_after_a_crash() {
    let mut site = Site::start(nginx_front(), "");
    site.proxy.crash_and_restart();
    site.proxy.client(2).expect(200, "GET /a", &[]);
}

#[test]
#[ignore = "needs nginx"]
fn a_front_server_passes_on_the_host_that_limits_saw() {
    let setup = nginx_front().insert_before(
        "location /office",
        "location /host { return 200 $http_host; }",
    );
    let site = Site::start(setup, "");
    for (head, host) in [
        ("GET /host HTTP/1.0", "_"),
        (
            "GET /host HTTP/1.0\r\nHost: site.test:8443",
            "site.test:8443",
        ),
        ("GET /host HTTP/1.0\r\nHost: [::1]", "[::1]"),
        ("GET http://site.test/host HTTP/1.0", "site.test"),
        (
            "GET http://site.test/host HTTP/1.0\r\nHost: other.test",
            "site.test",
        ),
    ] {
        let response = site.proxy.client(2).send_raw(format!("{head}\r\n\r\n"));
        assert_eq!(response.unwrap().body, host, "{head}");
    }
}

#[test]
#[ignore = "needs the proxies"]
fn a_site_and_its_limits_work_together() {
    for (name, setup, has_cache) in [
        ("nginx", nginx_front(), true),
        ("caddy", caddy(Recipe::Caddy), false),
        ("oldest caddy", caddy(Recipe::OldestCaddy), false),
        ("traefik", traefik(), false),
        ("haproxy", haproxy(), true),
        ("envoy", envoy(), true),
    ] {
        let site = Site::start(setup, "");
        let client = site.proxy.client(2);
        for (path, page, calls) in [
            ("page", "GET /front.php []", 4),
            ("account", "GET /site/account []", 4),
            (
                "cached",
                "GET /site/cached []",
                if has_cache { 1 } else { 4 },
            ),
        ] {
            let before = site.service.requests();
            let request = format!("GET /site/{path}");
            for _ in 0..4 {
                let body = client.expect(200, &request, &[COOKIE]).body;
                assert!(body.contains(page), "{name}: {body}");
            }
            client.expect(429, &request, &[COOKIE]);
            assert_eq!(site.service.requests() - before, calls, "{name} {path}");
            site.assert_wiring(&format!("/site/{path}"), 0, "ok: ");
        }
        site.proxy.client(3).expect(401, "GET /site/account", &[]);
        let own = client.expect(403, "GET /status/403", &[]).body;
        assert!(own.contains("GET /status/403 []"), "{name}: {own}");
        let failed = client.send("POST /disconnect", &[], "").unwrap();
        assert!(failed.body.contains("sorry"), "{name}: {failed:?}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn the_check_inherits_nothing_from_an_nginx_site() {
    let by_uri = format!("{NGINX_CACHE} proxy_cache_key $scheme$host$request_uri;");
    let slash = "rewrite ^(/site/.*[^/])$ $1/ redirect; rewrite ^(/_.*[^/])$ $1/ redirect;";
    let in_site = |settings| nginx("").insert_before("absolute_redirect", settings);
    for (settings, setup) in [
        (NGINX_CACHE, nginx(NGINX_CACHE)),
        (&by_uri, nginx(&by_uri)),
        (FRONT_CONTROLLER, in_site(FRONT_CONTROLLER)),
        (slash, in_site(slash)),
    ] {
        let site = Site::start(setup, "");
        let client = site.proxy.client(2);
        for _ in 0..4 {
            let response = client.send("POST /site/page/", &[], "data").unwrap();
            assert!(
                response.body.ends_with(" [data]"),
                "{settings}: {response:?}"
            );
        }
        client.expect(429, "POST /site/page/", &[]);
        assert_eq!(site.service.requests(), 4, "{settings}");
        site.assert_wiring("/site/page/", 0, "ok: ");
    }
    let cached = nginx(&by_uri).replace("from the http block.\n        proxy_cache off;", "");
    Site::start(cached, "").assert_wiring("/site/page/", 1, "cached check");
}

#[test]
#[ignore = "needs nginx"]
fn the_recipe_opens_no_protected_page_and_drops_no_header() {
    let password =
        "satisfy any; allow 127.0.0.3; deny all; auth_basic site; auth_basic_user_file users;";
    let sign_on = "auth_request /session;";
    let hsts = "proxy_hide_header Strict-Transport-Security; add_header Strict-Transport-Security max-age=60 always;";
    let session = "location = /session { internal; proxy_pass http://127.0.0.1:8080; }";
    let both = format!("{password} {sign_on}");
    for (rules, credential) in [(password, CREDENTIALS), (sign_on, COOKIE), (&both, COOKIE)] {
        let rules = format!("{rules} {hsts}");
        for setup in [
            nginx(&rules),
            nginx("").insert_before("absolute_redirect", &rules),
        ] {
            let site = Site::start(setup.insert_before("absolute_redirect", session), "");
            let client = site.proxy.client(2);
            let forged = ["X-Real-IP: 127.0.0.3", "X-Forwarded-For: 127.0.0.3"];
            for response in [
                client.expect(401, "GET /a", &forged),
                client.expect(200, "GET /a", &[credential]),
            ] {
                assert_eq!(
                    response.header("strict-transport-security"),
                    Some("max-age=60"),
                    "{rules}"
                );
                assert!(response.header("ratelimit").is_some(), "{rules}");
            }
        }
    }
}

#[test]
#[ignore = "needs nginx"]
fn a_plain_proxy_pass_to_a_node_lets_no_visitor_make_a_change() {
    let (host, service) = (Host::new(), Service::start());
    let _node = host.start("--policies policies.toml");
    let setup = nginx("").insert_before(
        "location @tollgate_open",
        "location /v1 { auth_request off; proxy_pass http://127.0.0.1:7600; }",
    );
    let proxy = Proxy::start(setup, host.http, service.address, Timeouts::Long);
    let json = ["Content-Type: application/json"];
    let response = proxy
        .client(2)
        .send("PUT /v1/switches/kill", &json, r#"{"on": true}"#);
    assert_eq!(response.unwrap().status, 401);
    assert!(host.run("switch --to $URL").contains("kill: off"));
}

#[test]
#[ignore = "needs nginx"]
fn a_front_server_passes_on_the_true_address_and_long_headers() {
    let site = Site::start(nginx_front(), "");
    let client = site.proxy.client(2);
    client.expect(
        403,
        "GET /office",
        &["X-Forwarded-For: 127.0.0.3", "X-Real-IP: 127.0.0.3"],
    );
    site.proxy.client(3).expect(200, "GET /office", &[]);
    // The service echoes the origin in a header.
    client.expect(200, "GET /a", &[&format!("Origin: {}", "a".repeat(6_000))]);
}

#[test]
#[ignore = "needs nginx"]
fn neither_long_headers_nor_a_sites_retries_make_nginx_fail_open() {
    let mut limits = String::new();
    for number in 0..50 {
        let limit = "match = { path = '/wide' }\nlimit = 1000000\nwindow = '1h'";
        writeln!(limits, "[[limit]]\nname = '{number:0>60}'\n{limit}").unwrap();
    }
    let settings = "proxy_next_upstream error http_403;
        proxy_buffer_size 128k; proxy_buffers 4 256k; proxy_busy_buffers_size 256k;";
    for settings in ["", settings] {
        let site = Site::start(nginx(settings), &limits);
        let client = site.proxy.client(2);
        for number in 0..10 {
            assert!(
                client
                    .expect(200, "GET /wide", &[])
                    .header("ratelimit")
                    .is_some()
            );
            client.expect(if number < 4 { 200 } else { 429 }, "GET /site/page", &[]);
        }
    }
}

#[test]
#[ignore = "needs the proxies"]
fn the_wiring_test_names_each_mistake() {
    let unchecked = nginx("").insert_before("set $tollgate_host $host;", "auth_request off;");
    let after_rewrite = traefik()
        .replace("      middlewares: [tollgate@file]\n", "")
        .replace("[front]", "[front, tollgate]");
    let after_set_path = haproxy().replace(
        "    http-request lua.tollgate\n",
        "http-request set-path /front.php if { path /site/page }\nhttp-request lua.tollgate\n",
    );
    let shared_name = envoy().replace(
        ENVOY_CHECK,
        &ENVOY_CHECK.replace("tollgate", "envoy.filters.http.ext_authz"),
    );
    let unknown_policy = nginx("").replace("forward-auth/default", "forward-auth/apy");
    for (setup, path, diagnosis) in [
        (unchecked, "/site/page", "no check"),
        (
            unknown_policy,
            "/site/page",
            "policy `apy` is not configured",
        ),
        (
            caddy(Recipe::Caddy).replace(CADDY_ORIGINAL_URI, ""),
            "/site/page",
            "rewritten path: limits see /front.php",
        ),
        (after_rewrite, "/site/page", "rewritten path"),
        (
            traefik().replace("[front]", "[tollgate, front]"),
            "/site/page",
            "double check",
        ),
        (after_set_path, "/site/page", "rewritten path"),
        (shared_name, "/site/page", "no check"),
        (nginx(""), "/health", "health exempts this request"),
    ] {
        Site::start(setup, "").assert_wiring(path, 1, diagnosis);
    }
    // The node believes its direct caller.
    let mut site = Site::start(nginx(""), "");
    restart_with(&mut site.cluster, "http.trusted_proxies = ['192.0.2.1']");
    site.assert_wiring("/site/page", 0, "ok");
}

struct Site {
    proxy: Proxy,
    cluster: Dev,
    service: Service,
}

impl Site {
    fn start(setup: Setup, more_limits: &str) -> Self {
        let cluster = Dev::start(&DevOptions {
            nodes: 1,
            policies: &(policies() + more_limits),
            more: &PATIENT,
        });
        let service = Service::start();
        let proxy = Proxy::start(
            setup,
            address_of(&cluster, 0),
            service.address,
            Timeouts::Long,
        );
        Self {
            proxy,
            cluster,
            service,
        }
    }

    #[track_caller]
    fn assert_wiring(&self, path: &str, code: i32, words: &str) {
        let node = &self.cluster.nodes[0].http;
        let site = self.proxy.address;
        let command =
            format!("tap --to {node} --request http://{site}{path} --header cookie:session=1");
        assert_exit(&self.cluster.folder, &command, code, words);
    }
}

/// The recipe, with more settings in the `http` block.
fn nginx(settings: &str) -> Setup {
    let http = format!("access_log off; proxy_cache_path cache keys_zone=pages:1m; {settings}");
    Recipe::Nginx.setup().replace("access_log off;", &http)
}

fn nginx_front() -> Setup {
    let http =
        "proxy_intercept_errors on; set_real_ip_from 192.0.2.9; real_ip_header X-Forwarded-For;";
    let site = "root .;
        proxy_buffer_size 16k;
        proxy_buffers 4 16k;
        location /office { allow 127.0.0.3; deny all; auth_request off; proxy_pass http://127.0.0.1:8080; }
        error_page 502 /sorry.html;
        rewrite ^/site/page$ /front.php last;
        auth_request /session;
        location = /sorry.html { auth_request off; }
        location = /session { internal; proxy_pass http://127.0.0.1:8080; }
        location /site/account { proxy_pass http://127.0.0.1:8080; }
        location /site/cached { proxy_cache pages; proxy_pass http://127.0.0.1:8080; }";
    nginx(http)
        .replace("location / {", "location / { auth_request off;")
        .insert_before("absolute_redirect", site)
        .with_file("sorry.html", "sorry")
}

fn caddy(recipe: Recipe) -> Setup {
    let site = "rewrite /site/page /front.php
        forward_auth /site/account 127.0.0.1:8080 {
            uri /session
        }
        handle_errors {
            @failed expression {err.status_code} == 502
            respond @failed sorry 502
        }";
    recipe
        .setup()
        .insert_before("reverse_proxy 127.0.0.1:8080", site)
}

fn traefik() -> Setup {
    let routers = "page: { entryPoints: [web], rule: 'Path(`/site/page`)', middlewares: [front], service: site }
account: { entryPoints: [web], rule: 'Path(`/site/account`)', middlewares: [session], service: site }
failing: { entryPoints: [web], rule: 'Path(`/disconnect`)', middlewares: [sorry], service: site }";
    let middlewares = "front: { replacePath: { path: /front.php } }
session: { forwardAuth: { address: 'http://127.0.0.1:8080/session' } }
sorry: { errors: { status: ['502'], service: site, query: /sorry } }";
    Recipe::Traefik
        .setup()
        .insert_before("private: { entryPoints", routers)
        .insert_before("withdraw:\n", middlewares)
}

fn haproxy() -> Setup {
    let site = "http-request deny deny_status 401 if { path /site/account } !{ req.cook(session) -m found }
http-request set-path /front.php if { path /site/page }
http-request cache-use pages
http-response cache-store pages if { res.hdr(cache-control) -m found }";
    // The check fails if it inherits the last two lines.
    let defaults = "cache pages\ntotal-max-size 1\ndefaults\n    http-error status 502 content-type text/plain string sorry
    default-server send-proxy\n    retry-on all-retryable-errors\n";
    Recipe::Haproxy
        .setup()
        .replace(
            "server service 127.0.0.1:8080",
            &format!("{site}\nretries 0\nserver service 127.0.0.1:8080 no-send-proxy"),
        )
        .replace("\ndefaults\n", &format!("\n{defaults}"))
}

fn envoy() -> Setup {
    let filters = r#"- name: envoy.filters.http.ext_authz
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
    allowed_headers: { patterns: [exact: cookie] }
    http_service:
      server_uri: { uri: "http://127.0.0.1:8080", cluster: service, timeout: 20s }
      path_prefix: /session"#;
    let cache = r#"- name: cache
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.cache.v3.CacheConfig
    typed_config: { "@type": type.googleapis.com/envoy.extensions.http.cache.simple_http_cache.v3.SimpleHttpCacheConfig }"#;
    let routes = r#"- match: { path: /site/account }
  route: { cluster: service }
- match: { path: /site/page }
  route: { cluster: service, prefix_rewrite: /front.php }
  typed_per_filter_config:
    cache: { "@type": type.googleapis.com/envoy.config.route.v3.FilterConfig, disabled: true }
    envoy.filters.http.ext_authz: &public
      "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthzPerRoute
      disabled: true
- match: { safe_regex: { regex: "/(site/cached|status/403|disconnect)" } }
  route: { cluster: service }
  typed_per_filter_config: { envoy.filters.http.ext_authz: *public }"#;
    let error_page = "local_reply_config:
  mappers:
    - filter: { response_flag_filter: { flags: [UC] } }
      body: { inline_string: sorry }";
    let router = "- name: envoy.filters.http.router\n                    typed_config:\n                      \
                  \"@type\": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router\n    # Admits";
    Recipe::Envoy
        .setup()
        .insert_before(ENVOY_SITE_ROUTE, routes)
        .insert_before(ENVOY_ROUTES, error_page)
        .insert_before(router, &format!("{filters}\n{cache}"))
}
