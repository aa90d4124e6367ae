//! Follows the manual's steps for a site behind a load balancer or CDN. The test's client plays the balancer.

use super::{
    LOGIN, options, policies,
    recipe::{Recipe, Setup, guide_block},
    service::Service,
    start,
};
use crate::{harness::Dev, protocols::listeners::restart_with};

const SECTION: &str = "Behind a load balancer or CDN";
/// The last byte of the balancer's address.
const OUTER: u8 = 5;

#[test]
#[ignore = "needs the proxies"]
fn each_visitor_has_one_counter() {
    let cluster = trusting_cluster();
    let service = Service::start();
    let remote = Recipe::releases().map(|recipe| (behind_proxy(recipe), OUTER));
    let local_envoy =
        behind_proxy(Recipe::Envoy).insert_before("use_remote_address", &snippet(Recipe::Envoy, 1));
    // A site may have this setting for the sake of its service.
    let trusting_caddy = Recipe::Caddy
        .setup()
        .insert_before("max_header_size", "trusted_proxies static 127.0.0.5");
    let setups = remote.chain([(local_envoy, 1), (trusting_caddy, OUTER)]);
    for ((setup, source), number) in setups.zip(10..) {
        let proxy = start(setup, &cluster, service.address);
        let outer = proxy.client(source);
        for visitor in 0..2 {
            let hops = format!("X-Forwarded-For: 192.0.2.1, 203.0.113.{number}{visitor}");
            for status in [200, 200, 200, 429] {
                outer.expect(status, LOGIN, &[&hops]);
            }
            // A CDN passes these on from its visitor.
            for forged in [
                "X-Forwarded-For: 192.0.2.2",
                "X-Forwarded-Method: GET",
                "X-Forwarded-Uri: /other",
                "X-Forwarded-Host: other.test",
                "X-Original-Method: GET",
                "X-Original-URI: /other",
                "X-Original-URL: /other",
            ] {
                outer.expect(429, LOGIN, &[forged, &hops]);
            }
        }
        assert_eq!(
            outer.expect(200, "GET /healthz", &[]).header("ratelimit"),
            None
        );
        if source == OUTER {
            let direct = proxy.client(number);
            for (claimed, status) in [200, 200, 200, 429].into_iter().enumerate() {
                direct.expect(
                    status,
                    LOGIN,
                    &[&format!("X-Forwarded-For: 192.0.2.{claimed}")],
                );
            }
        }
    }
}

#[test]
#[ignore = "needs envoy"]
fn envoy_keeps_the_visitors_scheme() {
    let cluster = trusting_cluster();
    let service = Service::start();
    let proxy = start(behind_proxy(Recipe::Envoy), &cluster, service.address);
    let headers = ["X-Forwarded-For: 203.0.113.9", "X-Forwarded-Proto: https"];
    let response = proxy.client(OUTER).expect(200, "GET /a", &headers);
    assert_eq!(response.header("seen-scheme"), Some("https"));
}

fn snippet(recipe: Recipe, index: usize) -> String {
    with_own_balancer(&recipe.snippet(SECTION, index))
}

fn with_own_balancer(block: &str) -> String {
    block.replace("198.51.100.0/24", &format!("127.0.0.{OUTER}"))
}

fn trusting_cluster() -> Dev {
    let probes = guide_block(SECTION, 2);
    let mut cluster = Dev::start(&options(&format!("{}{probes}", policies())));
    let config = with_own_balancer(&guide_block(SECTION, 0));
    let trusted = config.lines().find(|line| line.starts_with("trusted_"));
    restart_with(&mut cluster, &format!("http.{}", trusted.unwrap()));
    cluster
}

fn behind_proxy(recipe: Recipe) -> Setup {
    let setup = recipe.setup();
    match recipe {
        Recipe::Traefik => setup
            .replace(
                "    http:\n      maxHeaderBytes: 16384\n      middlewares: [tollgate@file]\n",
                "",
            )
            .insert_before(":8000", &snippet(recipe, 0))
            .replace("trustForwardHeader: false", "trustForwardHeader: true"),
        Recipe::Envoy => setup.insert_before("use_remote_address", &snippet(recipe, 0)),
        Recipe::Nginx
        | Recipe::Nginx429
        | Recipe::Caddy
        | Recipe::OldestCaddy
        | Recipe::Haproxy => setup,
    }
}
