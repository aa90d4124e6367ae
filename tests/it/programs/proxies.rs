//! Runs the same scenarios on each recipe of `deploy/proxies`, with a real proxy and three nodes.

mod additions;
mod client;
mod error_page;
mod front_server;
mod gateways;
mod gitea;
mod headers;
mod lifecycle;
mod manual;
mod outer_proxy;
mod process;
mod public_site;
mod recipe;
mod refusals;
mod rejections;
mod secured;
mod service;
mod sites;

use std::{fs, net::SocketAddr, time::Duration};

use self::{
    client::Client,
    process::{Proxy, Timeouts},
    public_site::{
        bans_only_abusers, bans_only_abusers_behind_two_proxies,
        bans_only_abusers_with_an_error_page, counts_padded_guesses,
    },
    recipe::{CREDENTIALS, Recipe, Setup, edit, guide_block},
    rejections::{admits_a_rejected_check, admits_no_refusal},
    secured::follows_tokens_and_certificates,
    service::Service,
};
use crate::harness::{Dev, DevOptions, PATIENT, Signal, is_node, send_signal, until};

const DEADLINE: Duration = Duration::from_secs(60);
/// Limited to three requests per client.
const LOGIN: &str = "POST /login";

macro_rules! recipe_tests {
    ($module:ident, $recipe:ident, $reason:literal) => {
        recipe_tests!($module, $recipe, $reason:
            enforces_limits,
            leaves_the_site_unchanged,
            holds_against_forged_and_malformed_requests,
            fails_open,
            refuses_undecided_checks,
            admits_a_rejected_check,
            admits_no_refusal,
            follows_tokens_and_certificates
        );
    };
    ($module:ident, $recipe:ident, $reason:literal: $($scenario:ident),+) => {
        mod $module {
            $(
                #[test]
                #[ignore = $reason]
                fn $scenario() {
                    super::$scenario(super::Recipe::$recipe);
                }
            )+
        }
    };
}

recipe_tests!(nginx, Nginx, "needs nginx");
recipe_tests!(nginx_429, Nginx429, "needs nginx");
recipe_tests!(caddy, Caddy, "needs caddy");
recipe_tests!(oldest_caddy, OldestCaddy, "needs Debian's caddy");
recipe_tests!(traefik, Traefik, "needs traefik");
recipe_tests!(haproxy, Haproxy, "needs haproxy");
recipe_tests!(envoy, Envoy, "needs envoy");

macro_rules! public_site_tests {
    ($module:ident, $recipe:ident, $reason:literal) => {
        recipe_tests!($module, $recipe, $reason:
            bans_only_abusers,
            bans_only_abusers_with_an_error_page,
            bans_only_abusers_behind_two_proxies,
            counts_padded_guesses
        );
    };
}

public_site_tests!(public_site_nginx, Nginx, "needs nginx");
public_site_tests!(public_site_caddy, Caddy, "needs caddy");
public_site_tests!(
    public_site_oldest_caddy,
    OldestCaddy,
    "needs Debian's caddy"
);
public_site_tests!(public_site_traefik, Traefik, "needs traefik");
public_site_tests!(public_site_haproxy, Haproxy, "needs haproxy");
public_site_tests!(public_site_envoy, Envoy, "needs envoy");

#[test]
#[ignore = "needs nginx"]
fn nginx_counts_once_and_keeps_the_sites_headers_and_error_pages() {
    let site = Site::start(Recipe::Nginx, &PATIENT);
    let own = "add_header Strict-Transport-Security max-age=60 always;
        root .;
        error_page 404 /missing.html;";
    // The second variant redirects twice: to a directory, then to its index.
    for (host, content, status, body) in [
        (2, "try_files $uri /app.html;", 200, "app"),
        (3, "try_files $uri /; index app.html;", 200, "app"),
        (4, "", 404, "missing"),
    ] {
        let location =
            format!("location /page {{ {content} }}\nlocation = / {{ index app.html; }}");
        let setup = Recipe::Nginx
            .setup()
            .insert_before(
                "absolute_redirect",
                &format!("{own}\n{location}\nlocation ~ html$ {{}}"),
            )
            .with_file("app.html", "app")
            .with_file("missing.html", "missing");
        let node = address_of(&site.cluster, 0);
        let proxy = Proxy::start(setup, node, site.service.address, Timeouts::Long);
        let client = proxy.client(host);
        for remaining in (0..4).rev() {
            let admitted = client.expect(status, "GET /page", &[]);
            assert_eq!(admitted.body, body);
            assert_eq!(
                admitted.header("strict-transport-security"),
                Some("max-age=60")
            );
            let rate = admitted.header("ratelimit").unwrap();
            assert_eq!(
                rate.matches(&format!("\"page\";r={remaining};")).count(),
                1,
                "{rate}"
            );
        }
        client.expect(429, "GET /page", &[]);
    }
}

#[test]
#[ignore = "needs nginx"]
fn dot_segments_lift_no_limit_behind_nginx() {
    let site = Site::start(Recipe::Nginx429, &PATIENT);
    let proxy = site.proxy(0, Timeouts::Long);
    let client = proxy.client(2);
    client.expect(200, "POST /rpc/call", &[]);
    client.expect(200, "GET /articles/7/intro", &[]);
    for target in [
        "/rpc/../health",
        "/rpc/%2e%2e/health",
        "/rpc//.%2E/health",
        "/rpc%2F..%2Fhealth",
        "/rpc/a/../../health",
        "/health/../rpc/call",
        "/articles/7/..",
        "/articles/07/%2e",
        "/articles%2F7%2F..",
    ] {
        client.expect(429, &format!("POST {target}"), &[]);
    }
    client.expect(200, "GET /health", &[]);
}

/// Otherwise, an end user who disconnects can make Traefik fail another's admitted request with 499.
#[test]
#[ignore = "needs traefik"]
fn an_admitted_check_has_a_body_behind_traefik() {
    let site = Site::start(Recipe::Traefik, &PATIENT);
    let proxy = site.proxy(0, Timeouts::Long);
    let admitted = Client::new(2, proxy.private).expect(200, "GET /v1/forward-auth/default", &[]);
    assert_eq!(admitted.body, "admitted\n");
}

fn enforces_limits(recipe: Recipe) {
    let site = Site::start(recipe, &PATIENT);
    let proxies = [0, 1, 2].map(|node| site.proxy(node, Timeouts::Long));
    for proxy in &proxies {
        let admitted = proxy.client(2).expect(200, LOGIN, &[]);
        assert_eq!(admitted.header("retry-after"), None);
        let has_headers = recipe.is_nginx() || recipe == Recipe::Envoy;
        assert_eq!(admitted.header("ratelimit").is_some(), has_headers);
    }
    for proxy in &proxies {
        let refused = proxy.client(2).expect(429, LOGIN, &[]);
        let wait: u32 = refused.header("retry-after").unwrap().parse().unwrap();
        // The window and its oldest slice.
        assert!((1..=3960).contains(&wait), "{refused:?}");
        assert!(
            refused
                .header("ratelimit")
                .unwrap()
                .contains("\"login\";r=0;t=")
        );
        if !recipe.is_nginx() {
            assert_eq!(refused.header("x-ratelimit-remaining"), Some("0"));
            assert!(refused.header("content-type").unwrap().contains("json"));
            assert!(refused.body.contains("\"allowed\":false"), "{refused:?}");
        }
    }
    let client = proxies[0].client(2);
    for target in [
        "//login",
        "/%6cogin",
        "/static/../login",
        "/./login",
        "/login?page=2",
        "/login?deny_status=503",
        "http://site.test/login",
    ] {
        client.expect(429, &format!("POST {target}"), &[]);
    }
    assert_eq!(site.service.requests(), 3);
    client.expect(200, "GET /login", &[]);
    proxies[0].client(3).expect(200, LOGIN, &[]);

    for status in [200, 429] {
        for [query, session, key] in [[1, 1, 1], [2, 1, 1], [1, 2, 1], [1, 1, 2]] {
            let cookie = format!("Cookie: theme=dark; session={session}");
            let key = format!("X-Api-Key: {key}");
            client.expect(status, &format!("GET /search?q={query}"), &[&cookie, &key]);
        }
    }
    assert!(!proxies[0].log().to_lowercase().contains("deprecated"));

    let file = site.cluster.folder.join("policies.toml");
    fs::write(&file, policies_named("other")).unwrap();
    until_status(&client, 200);
    site.cluster.until_logged(0, "policies are gone", 1);
    fs::write(&file, policies()).unwrap();
    until_status(&client, 429);
}

fn leaves_the_site_unchanged(recipe: Recipe) {
    let site = Site::start(recipe, &PATIENT);
    let proxy = site.proxy(0, Timeouts::Long);
    let client = proxy.client(2);
    assert_site_works(&site, &client);
    let admitted = client.expect(200, "GET /a", &["Tollgate-Body: always"]);
    assert_eq!(admitted.body, "GET /a []");
}

fn holds_against_forged_and_malformed_requests(recipe: Recipe) {
    let mut site = Site::start(recipe, &PATIENT);
    site.distrust_clients();
    let proxy = site.proxy(0, Timeouts::Long);
    let client = proxy.client(2);
    until_status(&client, 429);
    let delivered = site.service.requests();
    for forged in [
        "X-Forwarded-For: 192.0.2.1",
        "X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-For: 127.0.0.1",
        "X-Forwarded-Method: GET",
        "X-Forwarded-Uri: /other",
        "X-Forwarded-Host: other.test",
        "X-Original-Method: GET",
        "X-Original-URI: /other",
        "X-Original-URL: http://other.test/other",
        "X-Real-IP: 192.0.2.1",
        "Tollgate-Withdraw: if-direct\r\nTollgate-Token: wrong",
        "X-Envoy-Upstream-Rq-Timeout-Ms: 1\r\nX-Envoy-Upstream-Rq-Timeout-Alt-Response: 1",
        "Forwarded: for=192.0.2.1",
        "Tollgate-Rejected: policy\r\nTollgate-Rejected-Status: 399",
        "Tollgate-First: 0\r\nTollgate-First:",
    ] {
        client.expect(429, LOGIN, &[forged]);
    }

    // The status varies by proxy. None of these may be mistaken for a failure of the node.
    let mut malformed = vec![
        "X-Api-Key: a\u{1}b".to_owned(),
        "Connection: X-Forwarded-For, X-Forwarded-Uri, X-Forwarded-Method".to_owned(),
        "Connection: Upgrade\r\nUpgrade: websocket".to_owned(),
        "Connection: Upgrade\r\nUpgrade: timeout".to_owned(),
        "Connection: Tollgate-First".to_owned(),
        "Expect: nothing".to_owned(),
        "Content-Type: application/http".to_owned(),
    ];
    malformed.extend([95, 150, 900, 5000].map(|count| vec!["a:"; count].join("\r\n")));
    malformed.extend(
        [7000, 15_000, 15_150, 27_000, 70_000, 900_000]
            .map(|size| format!("X-Api-Key: {}", "k".repeat(size))),
    );
    // Around these counts and sizes, a request fits HAProxy's or Envoy's limits, but its check may not.
    let distinct = |count| {
        (0..count)
            .map(|name| format!("h{name}: a"))
            .collect::<Vec<_>>()
    };
    malformed.extend((88..102).map(|count| distinct(count).join("\r\n")));
    let sizes = (14_900..15_400).step_by(50).chain([48_900]);
    malformed.extend(sizes.map(|size| format!("Content-Type: {}", "t".repeat(size))));
    for header in malformed {
        let outcome = client.send(LOGIN, &[&header], "");
        let label = format!("{header:.70} ({} bytes): {outcome:?}", header.len());
        assert_eq!(site.service.requests(), delivered, "{label}");
        assert!(
            outcome.map_or(true, |response| response.status >= 400),
            "{label}"
        );
        client.expect(429, LOGIN, &[]);
    }
    // Some proxies percent-encode the path, which triples its size.
    for size in [19_000, 27_000] {
        let request = format!("POST /{}/../login", "\"".repeat(size));
        let outcome = client
            .send(&request, &[], "")
            .map(|response| response.status);
        assert!(!matches!(outcome, Ok(200)), "{size} bytes");
        client.expect(429, LOGIN, &[]);
    }
    let status = if recipe == Recipe::Envoy { 400 } else { 429 };
    client.expect(status, "POST /login?q={\"a\":1}", &[]);
    proxy.client(3).expect(200, LOGIN, &[]);
}

fn fails_open(recipe: Recipe) {
    let site = Site::start(recipe, &PATIENT);
    let proxy = site.proxy(0, Timeouts::Documented);
    let client = proxy.client(2);
    let impatient = Client {
        timeout: Duration::from_secs(5),
        ..proxy.client(2)
    };
    let node = &site.cluster.nodes[0];
    let is_admitted = || {
        impatient
            .send(LOGIN, &[], "")
            .is_ok_and(|response| response.status == 200)
    };

    // A busy machine may need several attempts. Each starts from a proxy that enforces the limit.
    until(
        "the first request after a pause is admitted",
        DEADLINE,
        || {
            send_signal(node.pid, Signal::Continue);
            until_status(&client, 429);
            send_signal(node.pid, Signal::Stop);
            is_admitted().then_some(())
        },
    );
    send_signal(node.pid, Signal::Continue);
    until_status(&client, 429);

    let patient_proxy = site.proxy(0, Timeouts::Long);
    send_signal(node.pid, Signal::Kill);
    until("the node is dead", DEADLINE, || {
        (!is_node(node)).then_some(())
    });
    until("a request is admitted", DEADLINE, || {
        is_admitted().then_some(())
    });
    assert_site_works(&site, &patient_proxy.client(2));
}

fn refuses_undecided_checks(recipe: Recipe) {
    let site = Site::start(recipe, &[]);
    let proxy = site.proxy(0, Timeouts::Long);
    let signal_peers = |signal| {
        for peer in &site.cluster.nodes[1..] {
            send_signal(peer.pid, signal);
        }
    };
    // Checks are undecided only until the node takes over its peers' keys. Retry if that is missed.
    let refused = until("an undecided check is refused", DEADLINE, || {
        site.until_settled();
        signal_peers(Signal::Stop);
        let refused = (2..40)
            .map(|key| {
                proxy
                    .client(key)
                    .send(&format!("GET /strict/{key}"), &[], "")
                    .unwrap()
            })
            .find(|response| response.status != 200);
        signal_peers(Signal::Continue);
        refused
    });
    assert_eq!(refused.status, 429, "{refused:?}");
}

/// Queries and bodies arrive intact and once, and the site's own errors keep their status.
fn assert_site_works(site: &Site, client: &Client) {
    for request in ["GET /a?page=2&q=a%20b", "GET /a?deny_status=418"] {
        assert_eq!(
            client.expect(200, request, &[]).body,
            format!("{request} []")
        );
    }
    assert_eq!(
        client.send("POST /a", &[], "data").unwrap().body,
        "POST /a [data]"
    );
    client.expect(200, "HEAD /a", &[]);
    client.expect(401, "GET /private", &[]);
    client.expect(200, "GET /private", &[CREDENTIALS]);
    client.expect(403, "GET /forbidden", &[]);
    for status in [401, 403, 502] {
        let request = format!("GET /status/{status}");
        assert_eq!(
            client.expect(status, &request, &[]).body,
            format!("{request} []")
        );
    }
    let before = site.service.requests();
    assert!(client.send("POST /disconnect", &[], "").unwrap().status >= 500);
    assert_eq!(site.service.requests(), before + 1);
}

fn until_status(client: &Client, status: u16) {
    until(&format!("{LOGIN} returns {status}"), DEADLINE, || {
        (client.send(LOGIN, &[], "").unwrap().status == status).then_some(())
    });
}

/// The documented policy and the limits under test, which must be the only ones to refuse.
fn policies() -> String {
    let replacements = [
        (
            "[[limit]]",
            "[[policy]]\nheaders = ['draft-10', 'x-ratelimit']\nname = \"default\"\n\n[[limit]]",
        ),
        ("limit = 100", "limit = 1000000"),
    ];
    edit(guide_block("Common setup", 0), &replacements) + include_str!("proxies/limits.toml")
}

/// The same limits in another policy.
fn policies_named(name: &str) -> String {
    policies()
        .replace("\"default\"", &format!("'{name}'"))
        .replace("[[limit]]", &format!("[[limit]]\npolicy = '{name}'"))
}

/// The options of a single node.
fn options(policies: &str) -> DevOptions<'_> {
    DevOptions {
        nodes: 1,
        policies,
        more: &PATIENT,
    }
}

/// Starts a proxy that calls the cluster's first node.
fn start(setup: Setup, cluster: &Dev, service: SocketAddr) -> Proxy {
    Proxy::start(setup, address_of(cluster, 0), service, Timeouts::Long)
}

fn address_of(cluster: &Dev, node: usize) -> SocketAddr {
    let url = &cluster.nodes[node].http;
    url.trim_start_matches("http://").parse().unwrap()
}

/// Everything behind the proxy.
struct Site {
    recipe: Recipe,
    cluster: Dev,
    service: Service,
}

impl Site {
    fn start(recipe: Recipe, dev_arguments: &[&str]) -> Self {
        let cluster = Dev::start(&DevOptions {
            nodes: 3,
            policies: &policies(),
            more: dev_arguments,
        });
        Self {
            recipe,
            cluster,
            service: Service::start(),
        }
    }

    fn proxy(&self, node: usize, timeouts: Timeouts) -> Proxy {
        let node = address_of(&self.cluster, node);
        Proxy::start(self.recipe.setup(), node, self.service.address, timeouts)
    }

    /// Makes the first node trust only the proxy. The default, 127.0.0.0/8, includes the clients.
    fn distrust_clients(&mut self) {
        let file = &self.cluster.nodes[0].config;
        let trusted = [("[http]", "[http]\ntrusted_proxies = ['127.0.0.1']")];
        fs::write(file, edit(fs::read_to_string(file).unwrap(), &trusted)).unwrap();
        self.cluster.stop(0);
        self.cluster.restart(0);
        self.until_settled();
    }

    fn until_settled(&self) {
        for node in 0..3 {
            self.cluster
                .until_seen(node, "three active members", DEADLINE, |view| {
                    view.active().len() == 3
                });
        }
    }
}
