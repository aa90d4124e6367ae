//! The steps of the guide to proxies, and the list of the tests that run each code block of the recipes' pages.

use std::{collections::BTreeMap, fs, path::Path};

use super::{
    LOGIN, options, policies, policies_named,
    process::{Proxy, Timeouts},
    recipe::{Recipe, edit, guide_block},
    service::Service,
    start, until_status,
};
use crate::harness::{Dev, Host};

const GUIDE: &str = "../../docs/guide/proxies.md";
const BALANCER: &str = "Behind a load balancer or CDN";
const TLS: &str = "TLS and tokens";

/// The number of code blocks under each heading, by page. A comment names the modules that run them.
const TESTED_BLOCKS: &[(&str, &str, usize)] = &[
    // This module.
    (GUIDE, "Common setup", 2),
    (GUIDE, "Test the result", 1),
    (GUIDE, "What a refused visitor sees", 1),
    // `outer_proxy` and `headers`.
    (GUIDE, BALANCER, 3),
    ("envoy/README.md", BALANCER, 2),
    ("traefik/README.md", BALANCER, 1),
    // `additions`.
    ("README.md", "CORS", 1),
    ("README.md", "JWT claims", 1),
    ("README.md", "WebSockets", 1),
    ("README.md", "gRPC", 1),
    ("caddy/README.md", "CORS", 1),
    ("envoy/README.md", "CORS", 1),
    ("envoy/README.md", "JWT claims", 1),
    ("envoy/README.md", "WebSockets", 1),
    ("envoy/README.md", "gRPC", 2),
    ("haproxy/README.md", "CORS", 1),
    ("haproxy/README.md", "JWT claims", 1),
    ("nginx/README.md", "CORS", 2),
    ("nginx/README.md", "WebSockets", 1),
    ("nginx/README.md", "gRPC", 2),
    ("traefik/README.md", "CORS", 1),
    // `secured`.
    ("caddy/README.md", TLS, 2),
    ("envoy/README.md", TLS, 2),
    ("haproxy/README.md", TLS, 1),
    ("nginx/README.md", TLS, 1),
    ("traefik/README.md", TLS, 1),
    // `gateways`.
    ("envoy-ratelimit/README.md", "Istio", 1),
    ("kubernetes/README.md", "Envoy Gateway", 1),
];

#[test]
fn each_code_block_has_a_test() {
    let recipes = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/proxies");
    let folders = fs::read_dir(&recipes).unwrap().map(Result::unwrap);
    let readmes = folders
        .filter(|entry| entry.path().is_dir())
        .map(|entry| format!("{}/README.md", entry.file_name().display()));
    let mut blocks = BTreeMap::new();
    for page in readmes.chain([GUIDE, "README.md"].map(str::to_owned)) {
        let text = fs::read_to_string(recipes.join(&page)).unwrap();
        for section in text.split("\n## ").filter(|it| it.contains("```")) {
            let heading = section.lines().next().unwrap();
            let count = section.matches("```").count() / 2;
            blocks.insert(format!("{page}: {heading}"), count);
        }
    }
    for (page, heading, count) in TESTED_BLOCKS {
        let section = format!("{page}: {heading}");
        assert_eq!(blocks.remove(&section), Some(*count), "{section}");
    }
    assert!(blocks.is_empty(), "no test runs {blocks:?}");
}

#[test]
#[ignore = "needs the proxies"]
fn the_guides_steps_limit_a_site() {
    let service = Service::start();
    let arguments = |heading, index| edit(guide_block(heading, index), &[("tollgate ", "")]);
    for recipe in Recipe::releases() {
        let host = Host::new();
        let page = guide_block("What a refused visitor sees", 0);
        host.write("policies.toml", guide_block("Common setup", 0) + &page);
        let _node = host.start_command(&mut host.command(&arguments("Common setup", 1)));
        let proxy = Proxy::start(recipe.setup(), host.http, service.address, Timeouts::Long);
        let site = format!("http://{}/ --to $URL", proxy.address);
        let tap = edit(
            arguments("Test the result", 0),
            &[("https://example.com/", &site)],
        );
        let printed = host.run(&tap);
        let checks = printed.matches("per-ip: admits").count();
        assert_eq!(checks, 3, "{recipe:?}: {printed}");

        let client = proxy.client(2);
        for _ in 0..100 {
            client.expect(200, "GET /", &[]);
        }
        let refused = client.expect(429, "GET /", &["Accept: text/html"]);
        let is_page = refused.body.contains("<html") && refused.body.contains("browsing faster");
        assert!(is_page, "{recipe:?}: {refused:?}");
    }
}

/// The recipes and the policies of 0.11.0 use the name `api`.
#[test]
#[ignore = "needs nginx"]
fn a_recipe_and_its_policy_need_not_be_of_one_release() {
    let service = Service::start();
    for policies in [policies(), policies_named("api")] {
        let cluster = Dev::start(&options(&policies));
        let [former, current] = ["forward-auth/api", "forward-auth/default"].map(|url| {
            let setup = Recipe::Nginx.setup().replace("forward-auth/default", url);
            start(setup, &cluster, service.address)
        });
        until_status(&former.client(2), 429);
        current.client(2).expect(429, LOGIN, &[]);
    }
}
