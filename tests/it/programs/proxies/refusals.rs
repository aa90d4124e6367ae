//! What a refused visitor receives through each recipe.

use std::{
    fmt::Write as _,
    fs, io,
    net::{SocketAddr, TcpListener, TcpStream},
    sync::mpsc::{self, Receiver},
    thread,
};

use serde_json::{Value, json};

use super::{
    DEADLINE, LOGIN, address_of, options, policies,
    process::{Proxy, Timeouts},
    recipe::{Recipe, edit, shipped},
    service::{IMAGES, Service},
    start, until_status,
};
use crate::{
    harness::{Dev, run_in, text, until},
    programs::{page::browser::Page, program},
};

const BROWSER: &str = "Accept: text/html,*/*;q=0.8";
/// Has markup, and the variables of nginx, Caddy and Envoy.
const MESSAGE: &str = "Slow <b>down</b> & \"relax\", café: $host {host} %PROTOCOL%";

#[test]
#[ignore = "needs the proxies"]
fn the_policys_page_and_message_reach_the_visitor() {
    let cluster = Dev::start(&options(&policies_with_page()));
    let service = Service::start();
    for (recipe, host) in Recipe::releases().chain([Recipe::Nginx429]).zip(2..) {
        let proxy = start(recipe.setup(), &cluster, service.address);
        let client = proxy.client(host);
        let admitted = client.expect(200, "GET /rpc/a.png", &[BROWSER]);
        assert_eq!(admitted.header("cache-control"), None);
        for request in ["GET /rpc/a.png", "POST /rpc/a.json"] {
            let page = client.expect(429, request, &[BROWSER]);
            assert_eq!(
                page.header("content-type"),
                Some("text/html; charset=utf-8"),
                "{recipe:?}"
            );
            assert_eq!(page.header("cache-control"), Some("no-store"), "{recipe:?}");
            assert!(page.header("retry-after").is_some(), "{recipe:?}");
            assert!(
                page.body.contains("Slow &lt;b&gt;down"),
                "{recipe:?}: {page:?}"
            );

            let problem = client.expect(429, request, &[]);
            assert_eq!(
                problem.header("content-type"),
                Some("application/problem+json"),
                "{recipe:?}"
            );
            let body: Value = serde_json::from_str(&problem.body).unwrap();
            assert_eq!(
                body,
                json!({"allowed": false, "error": "rate_limit_exceeded", "message": MESSAGE}),
                "{recipe:?}"
            );
        }
        let head = client.expect(429, "HEAD /rpc/a", &[BROWSER]);
        assert_eq!(head.header("tollgate-page"), None, "{recipe:?}");
    }
}

#[test]
#[ignore = "needs the proxies"]
fn without_a_setting_a_browser_gets_the_default_refusal() {
    let cluster = Dev::start(&options(&policies()));
    let service = Service::start();
    for recipe in Recipe::ALL {
        let proxy = start(recipe.setup(), &cluster, service.address);
        let client = proxy.client(2);
        until_status(&client, 429);
        let refused = client.expect(429, LOGIN, &[BROWSER, "Tollgate-Page: forged"]);
        assert_eq!(
            refused.header("content-type"),
            Some("application/problem+json")
        );
        assert_eq!(
            refused.header("cache-control"),
            Some("no-store"),
            "{recipe:?}"
        );
        let seconds = refused.header("retry-after").unwrap();
        let start = r#"{"allowed":false,"error":"rate_limit_exceeded","message":"Too many requests, retry in"#;
        assert!(
            refused
                .body
                .starts_with(&format!("{start} {seconds} seconds")),
            "{recipe:?}: {refused:?}"
        );
        let body: Value = serde_json::from_str(&refused.body).unwrap();
        assert_eq!(body.as_object().unwrap().len(), 3, "{recipe:?}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn an_nginx_sites_own_page_takes_precedence() {
    let service = Service::start();
    let own = "error_page 429 /busy.html; location = /busy.html { internal; root .; }";
    for policies in [policies(), policies_with_page()] {
        let cluster = Dev::start(&options(&policies));
        let setup = Recipe::Nginx
            .setup()
            .insert_before("location ^~ / {", own)
            .insert_before("location ^~ / {", &shipped("nginx/older-headers.conf"))
            .with_file("busy.html", "busy");
        let proxy = start(setup, &cluster, service.address);
        let client = proxy.client(2);
        until_status(&client, 429);
        let refused = client.expect(429, LOGIN, &[BROWSER]);
        assert_eq!(refused.body, "busy");
        assert!(refused.header("retry-after").is_some());
        assert_eq!(refused.header("x-ratelimit-remaining"), Some("0"));
        client.expect(403, "GET /forbidden", &[]);
    }
}

#[test]
#[ignore = "needs nginx"]
fn nginx_keeps_its_connection_to_the_node() {
    let cluster = Dev::start(&options(&policies()));
    let service = Service::start();
    let (node, connections) = relay_to(address_of(&cluster, 0));
    let proxy = Proxy::start(Recipe::Nginx.setup(), node, service.address, Timeouts::Long);
    for number in 0..20 {
        proxy
            .client(2)
            .expect(if number < 3 { 200 } else { 429 }, LOGIN, &[]);
    }
    assert_eq!(connections.try_iter().count(), 1);
}

#[test]
#[ignore = "needs chromium and the proxies"]
fn a_suggested_policy_loads_a_gallery_and_refuses_readably() {
    let policies = with_message(suggested_policies().replace("shadow = true", ""));
    let service = Service::start();
    for recipe in [Recipe::Nginx, Recipe::Caddy] {
        let cluster = Dev::start_alone(&options(&policies));
        let proxy = start(recipe.setup(), &cluster, service.address);
        let url = format!("http://{}/gallery", proxy.address);
        let mut page = Page::open(&program("chromium"), &url);
        let is_loaded =
            "location.pathname == '/gallery' && document.readyState == 'complete' && !window.isOld";
        page.until("the gallery has loaded", is_loaded);
        let shown = page.say("[...document.images].filter(image => image.naturalWidth).length");
        assert_eq!(shown, Some(json!(IMAGES)), "{recipe:?}");

        // This client has the browser's address. On a busy host, the limit may recover before the reload.
        let client = proxy.client(1);
        until("the browser is refused", DEADLINE, || {
            (0..100).find(|_| client.send("GET /gallery", &[], "").unwrap().status == 429)?;
            page.say("window.isOld = true; location.reload()");
            page.until("the page has reloaded", is_loaded);
            (page.say("document.images.length")? == 0).then_some(())
        });
        let visible = page.say("document.body.innerText").unwrap();
        let visible = visible.as_str().unwrap();
        assert!(
            visible.contains(MESSAGE) && visible.contains("try again in"),
            "{recipe:?}: {visible}"
        );
        assert_eq!(
            page.say("document.querySelectorAll('b, script').length"),
            Some(json!(0))
        );
    }
}

#[test]
#[ignore = "needs chromium and the proxies"]
fn a_browser_does_not_keep_a_refused_script() {
    let policies =
        "limit = [{ name = 'a', key = ['ip'], match.path = '*.js', limit = 1, window = '1d' }]";
    let (cluster, service) = (Dev::start_alone(&options(policies)), Service::start());
    let setup = Recipe::Caddy.setup().insert_before(
        "forward_auth 127",
        "@static path *.js\nheader @static Cache-Control max-age=86400\n",
    );
    let proxy = start(setup, &cluster, service.address);
    proxy.client(1).expect(200, "GET /app.js", &[]);
    let mut page = Page::open(
        &program("chromium"),
        &format!("http://{}/page", proxy.address),
    );
    page.until(
        "the page has loaded",
        "document.body?.innerText.includes('/page')",
    );
    for expected in ["error", "load"] {
        page.say(
            "{ window.result = ''; const done = event => window.result = event.type; \
             document.body.append(Object.assign(document.createElement('script'), { src: '/app.js', onload: done, onerror: done })) }",
        );
        page.until("the script has a result", "window.result !== ''");
        assert_eq!(page.say("window.result"), Some(json!(expected)));
        let reset = format!(
            "keys reset --limit default/a ip=127.0.0.1 --to {}",
            cluster.nodes[0].http
        );
        assert!(run_in(&cluster.folder, &reset).status.success());
    }
}

fn policies_with_page() -> String {
    with_message(edit(
        policies(),
        &[("[[policy]]", "[[policy]]\nrefusal_page = true")],
    ))
}

fn with_message(policies: String) -> String {
    let setting = "\nrefusal_page = true";
    edit(
        policies,
        &[(
            setting,
            &format!("\nrefusal_message = '{MESSAGE}'{setting}"),
        )],
    )
}

/// The output of `policies suggest` for two days in which 240 visitors each open the gallery.
fn suggested_policies() -> String {
    let mut log = String::new();
    for visitor in 0..240 {
        let time = format!(
            "{:02}/Mar/2026:{:02}:{}0:00",
            1 + visitor / 120,
            visitor / 5 % 24,
            visitor % 5
        );
        let images = (0..IMAGES).map(|number| format!("/images/{number}.svg"));
        for path in std::iter::once("/gallery".to_owned()).chain(images) {
            writeln!(log, r#"203.0.113.{visitor} - - [{time} +0000] "GET {path} HTTP/1.1" 200 64 "-" "Mozilla/5.0""#).unwrap();
        }
    }
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("access.log"), log).unwrap();
    let output = run_in(folder.path(), "policies suggest --log access.log");
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

/// Returns the address of a TCP relay, and a channel with a message for each of its connections.
fn relay_to(node: SocketAddr) -> (SocketAddr, Receiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (accepted, connections) = mpsc::sync_channel(100);
    thread::spawn(move || {
        for inbound in listener.incoming().map_while(Result::ok) {
            accepted.send(()).unwrap();
            let outbound = TcpStream::connect(node).unwrap();
            let reverse = (outbound.try_clone().unwrap(), inbound.try_clone().unwrap());
            for (mut from, mut to) in [(inbound, outbound), reverse] {
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    (address, connections)
}
