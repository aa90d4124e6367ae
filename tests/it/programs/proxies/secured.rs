//! Each README's snippets for TLS and tokens, through a rotation, a renewal and their mistakes.

use std::{fs, path::Path, process::Command};

use super::{
    DEADLINE, LOGIN, options, policies,
    process::Proxy,
    recipe::{Recipe, Setup},
    rejections::{logging, until_cause_is_logged},
    service::Service,
    start, until_status,
};
use crate::{
    access::tls::restart_secured,
    harness::{Dev, until},
    programs::{interop::succeed, program},
    protocols::listeners::kill,
};

const OLD_TOKEN: &str = "0123456789abcdef0123456789abcdef";
const NEW_TOKEN: &str = "fedcba9876543210fedcba9876543210";
const SETTINGS: &str = "[http]
certificate = 'server.pem'
key = 'server.key'
require_token = true
token = [{ name = 'proxy', file = 'proxy.token', role = 'check' }]";

pub(super) fn follows_tokens_and_certificates(recipe: Recipe) {
    let mut cluster = Dev::start(&options(&policies()));
    let folder = &cluster.folder.clone();
    for ca in ["ca", "other"] {
        let files = format!("-subj /CN={ca} -out {ca}.pem -keyout {ca}.key");
        openssl(folder, &format!("req -x509 {NEW_KEY} {files}"));
    }
    issue(folder, "ca", 1);
    let tokens = folder.join("proxy.token");
    fs::write(&tokens, format!("{OLD_TOKEN}\n{NEW_TOKEN}\n")).unwrap();
    let url = cluster.urls().replace("http", "https");
    let flags = format!("--to {url} --ca-file ca.pem");
    restart_secured(&mut cluster, SETTINGS, &flags);

    let service = Service::start();
    let ca = fs::read_to_string(folder.join("ca.pem")).unwrap();
    let setup = |token| secured(recipe, token).with_file("ca.pem", &ca);
    let old = start(logging(recipe, setup(OLD_TOKEN)), &cluster, service.address);
    let new = start(setup(NEW_TOKEN), &cluster, service.address);
    let closed = recipe.fail_closed(setup(OLD_TOKEN));
    let closed = start(closed, &cluster, service.address);
    until_status(&new.client(2), 429);
    for proxy in [&old, &closed] {
        until_status(&proxy.client(2), 429);
    }
    assert_visitors_cannot_spoil_the_token(&new, &service);

    fs::write(&tokens, NEW_TOKEN).unwrap();
    until_statuses(&old, &[429], 200);
    until_statuses(&closed, &[429], 503);
    until_cause_is_logged(recipe, &old, "token");
    new.client(2).expect(429, LOGIN, &[]);
    let tokenless = setup("UNSENT").replace("Tollgate-Token", "X-Other");
    let tokenless = start(tokenless, &cluster, service.address);
    tokenless.client(2).expect(200, LOGIN, &[]);
    drop((old, tokenless));

    // Each restart closes the connections that an earlier certificate has secured.
    fs::write(&tokens, format!("{OLD_TOKEN}\n{NEW_TOKEN}\n")).unwrap();
    for (ca, days) in [("other", 1), ("ca", -1)] {
        restart_with_certificate(&mut cluster, ca, days);
        until_statuses(&new, &[500, 502, 503], 200);
        until_statuses(&closed, &[500, 502], 503);

        restart_with_certificate(&mut cluster, "ca", 2);
        until_status(&new.client(2), 429);
        until_status(&closed.client(2), 429);
    }
}

fn assert_visitors_cannot_spoil_the_token(proxy: &Proxy, service: &Service) {
    let served = service.requests();
    let mut headers = vec![
        "Tollgate-Token: wrong".to_owned(),
        "Tollgate-Token:".to_owned(),
        "Tollgate-Token: a\r\ntollgate-token: b\r\nTollgate_Token: c".to_owned(),
        "Authorization: Bearer wrong".to_owned(),
        "Connection: Tollgate-Token".to_owned(),
        "Connection: Upgrade, Tollgate-Token\r\nUpgrade: x509:".to_owned(),
        "Trailer: Tollgate-Token".to_owned(),
        format!("Tollgate-Token: {}", "k".repeat(7000)),
    ];
    // The token must not be the line that no longer fits.
    for count in (85..102).chain([900, 2500]) {
        headers.push(vec!["a:"; count].join("\r\n"));
        let distinct = (0..count).map(|name| format!("h{name}:"));
        headers.push(Vec::from_iter(distinct).join("\r\n"));
    }
    let sizes = (14_800..15_400).step_by(20).chain([48_900]);
    headers.extend(sizes.map(|size| format!("X-Api-Key: {}", "k".repeat(size))));
    for header in headers {
        let outcome = proxy.client(2).send(LOGIN, &[&header], "");
        let label = format!("{header:.70} ({} bytes): {outcome:?}", header.len());
        assert_eq!(service.requests(), served, "{label}");
    }
    proxy.client(2).expect(429, LOGIN, &[]);
}

/// Waits for more responses with the status `last` than the limit would admit. Only `earlier` may precede them.
fn until_statuses(proxy: &Proxy, earlier: &[u16], last: u16) {
    until(&format!("{LOGIN} returns {last}"), DEADLINE, || {
        let status = proxy.client(2).send(LOGIN, &[], "").unwrap().status;
        assert!(status == last || earlier.contains(&status), "{status}");
        (status == last).then_some(())
    });
    for _ in 0..5 {
        proxy.client(2).expect(last, LOGIN, &[]);
    }
}

const NEW_KEY: &str = "-nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256";

fn openssl(folder: &Path, arguments: &str) {
    let mut command = Command::new(program("openssl"));
    succeed(command.args(arguments.split(' ')).current_dir(folder));
}

/// Writes `server.pem` and `server.key`. With negative `days`, the certificate has expired.
fn issue(folder: &Path, ca: &str, days: i32) {
    let names = "-subj /CN=tollgate -addext subjectAltName=DNS:localhost,IP:127.0.0.1";
    openssl(
        folder,
        &format!("req {NEW_KEY} {names} -out request -keyout server.key"),
    );
    let signing = format!("-CA {ca}.pem -CAkey {ca}.key -copy_extensions copy -days {days}");
    openssl(
        folder,
        &format!("x509 -req -in request {signing} -out server.pem"),
    );
}

fn restart_with_certificate(cluster: &mut Dev, ca: &str, days: i32) {
    kill(cluster);
    issue(&cluster.folder, ca, days);
    cluster.restart(0);
    let url = format!("{}/readyz", cluster.urls().replace("http", "https"));
    until("the node is ready", DEADLINE, || {
        let mut curl = Command::new(program("curl"));
        let output = curl.args(["-fsk", "--noproxy", "*", &url]).output();
        output.unwrap().status.success().then_some(())
    });
}

fn secured(recipe: Recipe, token: &str) -> Setup {
    let block = |index| {
        let snippet = recipe.snippet("TLS and tokens", index);
        snippet.replace("/etc/tollgate/", "./")
    };
    let setup = recipe.setup();
    let setup = match recipe {
        Recipe::Nginx | Recipe::Nginx429 => setup
            .replace("http://tollgate/", "https://tollgate/")
            .insert_before("proxy_connect_timeout", &block(0)),
        Recipe::Caddy | Recipe::OldestCaddy => {
            let transport = block(usize::from(recipe == Recipe::OldestCaddy));
            setup
                .insert_before("health_uri", "header_up Tollgate-Token TOKEN")
                .insert_before("dial_timeout", &transport)
        }
        Recipe::Traefik => {
            let block = block(0);
            let lines = Vec::from_iter(block.lines().map(str::trim));
            setup
                .replace("http://127.0.0.1:07600", "https://127.0.0.1:07600")
                .replace("[withdraw, retry]", "[withdraw, retry, token]")
                .insert_before("retry:\n", lines[1])
                .insert_before("forwardingTimeouts", &lines[4..].join("\n"))
        }
        Recipe::Haproxy => setup.replace("server node 127.0.0.1:7600", &block(0)),
        Recipe::Envoy => setup
            .insert_before(
                "- { key: x-envoy",
                r#"- { key: Tollgate-Token, value: "TOKEN" }"#,
            )
            .replace("7600 }\n", &format!("7600 }}\n{:16}{}", "", block(0)))
            .insert_before("circuit_breakers", &block(1)),
    };
    setup.replace("TOKEN", token)
}
