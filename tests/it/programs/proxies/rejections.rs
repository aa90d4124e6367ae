//! A recipe admits a check that the node rejects for its policy or URL, and nothing that a visitor can cause.

use std::{fs, process::Command};

use super::{
    DEADLINE, LOGIN, address_of, options, policies, policies_named,
    process::Proxy,
    recipe::{Recipe, Setup},
    service::Service,
    start, until_status,
};
use crate::{
    harness::{Dev, DevOptions, PATIENT, text, until},
    programs::program,
};

pub(super) fn admits_a_rejected_check(recipe: Recipe) {
    let source = tempfile::tempdir().unwrap();
    let folder = source.path().join("policies");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("site.toml"), policies()).unwrap();
    let cluster = Dev::start(&DevOptions {
        nodes: 1,
        policies: "",
        more: &[&PATIENT[..], &["--policies", folder.to_str().unwrap()]].concat(),
    });
    let service = Service::start();
    let open = start(logging(recipe, recipe.setup()), &cluster, service.address);
    let closed = recipe.fail_closed(recipe.setup());
    let closed = start(closed, &cluster, service.address);
    let assert_undecided = || {
        until_status(&open.client(2), 200);
        until_status(&closed.client(2), 503);
        let served = service.requests();
        for header in ["A: b", "Tollgate-Rejected-Status: 401"] {
            for _ in 0..5 {
                let admitted = open.client(2).expect(200, LOGIN, &[header]);
                assert_eq!(admitted.body, "POST /login []");
                closed.client(2).expect(503, LOGIN, &[header]);
            }
        }
        assert_eq!(service.requests(), served + 10);
    };
    until_status(&open.client(2), 429);
    closed.client(2).expect(429, LOGIN, &[]);

    let file = cluster.folder.join("policies/site.toml");
    fs::write(&file, policies_named("other")).unwrap();
    assert_undecided();
    until_cause_is_logged(recipe, &open, "policy");

    // Envoy's URL has no options, because its query is the visitor's.
    if recipe != Recipe::Envoy {
        let url = match recipe {
            Recipe::Traefik | Recipe::Haproxy => "forward-auth/default",
            Recipe::Nginx
            | Recipe::Nginx429
            | Recipe::Caddy
            | Recipe::OldestCaddy
            | Recipe::Envoy => "forward-auth/default?",
        };
        let wrong = recipe.setup().replace(url, "forward-auth/other?a=b&");
        let wrong = start(logging(recipe, wrong), &cluster, service.address);
        for _ in 0..5 {
            wrong.client(3).expect(200, LOGIN, &[]);
        }
        until_cause_is_logged(recipe, &wrong, "url");
    }

    // A new file that the node cannot read may hold the policy.
    fs::write(file.with_file_name("new.toml"), "[[limit]]\nlimit =").unwrap();
    until("the policy is not loaded", DEADLINE, || {
        let response = cluster.node(0).get("/v1/forward-auth/default").ok()?;
        response.text.contains("is not loaded").then_some(())
    });
    assert_undecided();

    fs::write(&file, policies()).unwrap();
    until_status(&open.client(2), 429);
    until_status(&closed.client(2), 429);
}

/// A refusal or an invalid request may have the status of a rejection or of a failed node.
pub(super) fn admits_no_refusal(recipe: Recipe) {
    let cluster = Dev::start(&options(&refusing_with(401)));
    let service = Service::start();
    let proxy = start(recipe.setup(), &cluster, service.address);
    let client = proxy.client(2);
    for status in [401, 404, 500, 502, 503, 504] {
        fs::write(cluster.folder.join("policies.toml"), refusing_with(status)).unwrap();
        until("the node has the status", DEADLINE, || {
            let response = cluster
                .node(0)
                .get("/v1/forward-auth/default/closed")
                .ok()?;
            (response.status == status).then_some(())
        });
        let expected = match recipe {
            Recipe::Nginx | Recipe::Nginx429 => 429,
            Recipe::Envoy if status >= 500 => 503,
            Recipe::Caddy
            | Recipe::OldestCaddy
            | Recipe::Traefik
            | Recipe::Haproxy
            | Recipe::Envoy => status,
        };
        let forged = format!("Tollgate-Rejected: policy\r\nTollgate-Rejected-Status: {status}");
        client.expect(expected, "GET /closed", &[&forged]);
        let keeps_status = status == 401 || matches!(recipe, Recipe::Nginx | Recipe::Nginx429);
        client.expect(if keeps_status { expected } else { 400 }, "GET /keyed", &[]);
        assert_eq!(service.requests(), 0);
    }
    client.expect(200, "GET /keyed", &["X-Api-Key: a"]);
}

#[test]
#[ignore = "needs curl and the proxies"]
fn no_target_changes_the_checks_policy_or_options() {
    let policies = "limit = [{ name = 'a', except.path = '/private', limit = 0, window = '1h' }]";
    let cluster = Dev::start(&options(policies));
    let service = Service::start();
    let targets = [
        "*",
        "*?a=b",
        "x",
        "-other/a",
        "?a=b",
        "#a",
        "a:b?c=d",
        "/?a=b",
        "/a?",
        "/a??a=b",
        "/a#b?c=d",
        "/../other",
        "/%2e%2e/other",
        "/../../../livez",
        "http://site.test",
        "http://site.test?a=b",
        "site.test:80",
    ];
    for recipe in Recipe::releases() {
        let proxy = start(recipe.setup(), &cluster, service.address);
        for target in targets {
            for method in ["GET", "OPTIONS", "CONNECT"] {
                let request = format!("{method} {target}");
                let outcome = proxy.client(2).send(&request, &[], "");
                assert_eq!(service.requests(), 0, "{recipe:?} {request}: {outcome:?}");
            }
        }
        proxy.client(2).expect(429, "GET /a", &[]);
    }
    // Envoy appends the target to the policy's name, and parses that of HTTP/2 differently.
    let envoy = start(Recipe::Envoy.setup(), &cluster, service.address);
    for target in targets {
        for method in ["GET", "OPTIONS"] {
            let output = Command::new(program("curl"))
                .args("-sS --noproxy * --http2-prior-knowledge -X".split(' '))
                .args([method, "--request-target", target])
                .arg(format!("http://{}", envoy.address))
                .output()
                .unwrap();
            let printed = text(&output.stdout);
            assert_eq!(service.requests(), 0, "{method} {target}: {printed}");
            if target == "/?a=b" {
                assert!(printed.contains("\"allowed\":false"), "{printed}");
            }
        }
    }
    assert!(!envoy.log().contains("rejected"));
}

#[test]
#[ignore = "needs nginx"]
fn nginx_tries_the_next_node_and_marks_none_down() {
    let first = Dev::start(&options(&policies_named("other")));
    let second = Dev::start(&options(&policies()));
    let service = Service::start();
    let backup = format!("server {} backup max_fails=0;", address_of(&second, 0));
    let setup = Recipe::Nginx
        .setup()
        .insert_before("keepalive 1024", &backup)
        .insert_before(
            "upstream tollgate {",
            "map $http_x_site $policy { default default; other other; }",
        )
        .replace("forward-auth/default", "forward-auth/$policy");
    let proxy = start(setup, &first, service.address);
    // Only the second node knows `default`, and only the first knows `other`.
    for status in [200, 200, 200, 429, 429, 429] {
        proxy.client(2).expect(status, LOGIN, &[]);
        proxy.client(2).expect(status, LOGIN, &["X-Site: other"]);
    }
}

/// Turns on the log that the README names for unchecked requests.
pub(super) fn logging(recipe: Recipe, setup: Setup) -> Setup {
    match recipe {
        Recipe::Nginx | Recipe::Nginx429 => setup.replace(
            "access_log off;",
            "log_format cause 'rejected the $tollgate_rejected'; access_log log cause;",
        ),
        Recipe::Caddy | Recipe::OldestCaddy => {
            setup.replace("http://:7699 {", "http://:7699 {\nlog")
        }
        Recipe::Traefik | Recipe::Haproxy | Recipe::Envoy => setup,
    }
}

pub(super) fn until_cause_is_logged(recipe: Recipe, proxy: &Proxy, cause: &str) {
    let words = match recipe {
        Recipe::Caddy | Recipe::OldestCaddy => format!(r#""Tollgate-Rejected":["{cause}"]"#),
        // It sees only the status.
        Recipe::Traefik => return,
        Recipe::Nginx | Recipe::Nginx429 | Recipe::Haproxy | Recipe::Envoy => {
            format!("rejected the {cause}")
        }
    };
    until(&words, DEADLINE, || {
        // A recipe logs at most one cause a second.
        proxy.client(2).expect(200, LOGIN, &[]);
        proxy.log().contains(&words).then_some(())
    });
}

/// Refuses `/closed`, and finds `/keyed` invalid without a key.
fn refusing_with(status: u16) -> String {
    format!(
        "policy = [{{ name = 'default', deny_status = {status}, undecided_status = {status} }}]
        limit = [
            {{ name = 'closed', match.path = '/closed', limit = 0, window = '1h' }},
            {{ name = 'keyed', match.path = '/keyed', key = ['header.x-api-key'], required = true, limit = 9, window = '1h' }},
        ]"
    )
}
