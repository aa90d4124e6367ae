//! Runs the additions in the READMEs of `deploy/proxies`, each in a real proxy.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    process::Command,
    thread,
};

use serde_json::{Value, json};

use super::{
    DEADLINE, LOGIN, options, policies,
    process::{Proxy, reserve_port},
    recipe::{ENVOY_CHECK, ENVOY_ROUTES, Recipe, Setup, code_block, shipped},
    service::Service,
    start, until_status,
};
use crate::{
    harness::{Dev, text},
    programs::{page::browser::Page, program},
    protocols::listeners::kill,
};

const NGINX_SERVICE: &str = "proxy_pass http://127.0.0.1:8080;\n    }\n}";

/// The policy with a section's limit, lowered to two requests an hour.
fn policies_with(section: &str) -> String {
    let limit = code_block(&shipped("README.md"), section, 0);
    let limit = limit.replace("limit = 10\n", "limit = 2\n");
    policies() + &limit.replace("\"1m\"", "\"1h\"")
}

#[test]
#[ignore = "needs the proxies"]
fn each_recipe_can_refuse_while_the_node_is_down() {
    let service = Service::start();
    for recipe in Recipe::releases().chain([Recipe::Nginx429]) {
        let cluster = Dev::start(&options(&policies()));
        let proxy = start(
            recipe.fail_closed(recipe.setup()),
            &cluster,
            service.address,
        );
        let client = proxy.client(2);
        client.expect(200, LOGIN, &[]);
        let served = service.requests();
        kill(&cluster);
        until_status(&client, 503);
        client.expect(503, "GET /a", &[]);
        assert_eq!(service.requests(), served, "{recipe:?}");
    }
}

#[test]
#[ignore = "needs chromium and the proxies"]
fn a_script_from_another_origin_can_read_a_refusal() {
    let cluster = Dev::start_alone(&options(&policies_with("CORS")));
    let service = Service::start();
    let origin = format!("http://{}", service.address);
    let mut page = Page::open(&program("chromium"), &origin);
    page.until(
        "the page has loaded",
        &format!("location.origin == '{origin}'"),
    );
    // The header forces a preflight. The limit `browser` admits one request for each query.
    let mut fetch = |proxy: &Proxy, query: &str| -> Value {
        let script = format!(
            "(() => {{
                const request = new XMLHttpRequest();
                request.open('GET', 'http://{}/browser?q={query}', false);
                request.setRequestHeader('x-api-key', 'k');
                try {{ request.send(); }} catch {{ return 'network error'; }}
                return [request.status, request.getResponseHeader('retry-after') > 0];
            }})()",
            proxy.address
        );
        page.say(&script).unwrap()
    };
    for recipe in Recipe::releases() {
        let query = format!("{recipe:?}");
        let proxy = start(with_cors(recipe, &origin), &cluster, service.address);
        assert_eq!(fetch(&proxy, &query), json!([200, false]), "{recipe:?}");
        assert_eq!(fetch(&proxy, &query), json!([429, true]), "{recipe:?}");
        let plain = start(recipe.setup(), &cluster, service.address);
        assert_eq!(fetch(&plain, &query), "network error", "{recipe:?}");
    }
}

fn with_cors(recipe: Recipe, origin: &str) -> Setup {
    let block = |index| {
        recipe
            .snippet("CORS", index)
            .replace("https://app.example.com", origin)
    };
    let setup = recipe.setup();
    match recipe {
        Recipe::Nginx | Recipe::Nginx429 => setup
            .insert_before("upstream tollgate {", &block(0))
            .insert_before("add_header Retry-After", &block(1)),
        Recipe::Caddy | Recipe::OldestCaddy => setup.insert_before("health_uri", &block(0)),
        Recipe::Traefik => setup
            .insert_before("retry:\n", &block(0))
            .replace("[withdraw, retry]", "[cors, withdraw, retry]"),
        Recipe::Haproxy => setup.insert_before("server service", &block(0)),
        Recipe::Envoy => setup.insert_before(ENVOY_ROUTES, &block(0)),
    }
}

#[test]
#[ignore = "needs the proxies"]
fn websocket_handshakes_are_counted_and_admitted_ones_work() {
    let block = |recipe: Recipe| recipe.snippet("WebSockets", 0);
    let service = websocket_service();
    for recipe in Recipe::ALL {
        let cluster = Dev::start(&options(&policies_with("WebSockets")));
        let setup = match recipe {
            Recipe::Nginx | Recipe::Nginx429 => {
                recipe.setup().insert_before(NGINX_SERVICE, &block(recipe))
            }
            Recipe::Envoy => recipe.setup().insert_before(ENVOY_ROUTES, &block(recipe)),
            Recipe::Caddy | Recipe::OldestCaddy | Recipe::Traefik | Recipe::Haproxy => {
                recipe.setup()
            }
        };
        let proxy = start(setup, &cluster, service);
        let statuses = [(); 4].map(|()| open_websocket(proxy.address));
        assert_eq!(statuses, ["101", "101", "429", "429"], "{recipe:?}");
    }
}

/// An empty ping as a client masks it, and the pong that answers it.
const PING: [u8; 6] = [0x89, 0x80, 1, 2, 3, 4];
const PONG: [u8; 2] = [0x8a, 0];

/// Accepts the sample handshake of RFC 6455, and answers one ping on each connection.
fn websocket_service() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let mut stream = BufReader::new(stream);
            if !read_head(&mut stream)
                .to_lowercase()
                .contains("upgrade: websocket")
            {
                continue;
            }
            let response = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n\
                Upgrade: websocket\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
            stream.get_mut().write_all(response.as_bytes()).unwrap();
            stream.read_exact(&mut [0; PING.len()]).unwrap();
            stream.get_mut().write_all(&PONG).unwrap();
        }
    });
    address
}

/// Returns the status of a handshake. If it succeeds, a ping must be answered.
fn open_websocket(proxy: SocketAddr) -> String {
    let mut stream = BufReader::new(TcpStream::connect(proxy).unwrap());
    stream.get_ref().set_read_timeout(Some(DEADLINE)).unwrap();
    let request = "GET /chat HTTP/1.1\r\nHost: site.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n";
    stream.get_mut().write_all(request.as_bytes()).unwrap();
    let status = read_head(&mut stream).split(' ').nth(1).unwrap().to_owned();
    if status == "101" {
        stream.get_mut().write_all(&PING).unwrap();
        let mut frame = [0; PONG.len()];
        stream.read_exact(&mut frame).unwrap();
        assert_eq!(frame, PONG);
    }
    status
}

fn read_head(stream: &mut BufReader<TcpStream>) -> String {
    let mut head = String::new();
    while stream.read_line(&mut head).unwrap() > 2 {}
    head
}

#[test]
#[ignore = "needs nginx, envoy and clients-python"]
fn grpc_callers_get_resource_exhausted() {
    let block = |index| Recipe::Nginx.snippet("gRPC", index);
    let nginx = Recipe::Nginx
        .setup()
        .replace(":8000;", ":8000 http2;")
        .replace("proxy_pass http://$tollgate_site;", &block(0))
        .replace("return 429;", &block(1));
    let envoy = || {
        let block = |index| Recipe::Envoy.snippet("gRPC", index);
        Recipe::Envoy
            .setup()
            .insert_before("load_assignment:\n        cluster_name: service", &block(0))
            .insert_before(ENVOY_CHECK, &block(1))
    };
    for (mut setup, setting) in [(nginx, ""), (envoy(), ""), (envoy(), "refusal_page = true")] {
        setup.is_http2 = true;
        let policies =
            policies_with("gRPC").replace("[[policy]]", &format!("[[policy]]\n{setting}"));
        let cluster = Dev::start(&options(&policies));
        let port = reserve_port();
        let service = port.local_addr().unwrap().as_socket().unwrap();
        let proxy = start(setup, &cluster, service);
        let output = Command::new(program("clients-python"))
            .args(["-c", include_str!("grpc_calls.py")])
            .args([service, proxy.address].map(|address| address.to_string()))
            .output()
            .unwrap();
        assert_eq!(
            text(&output.stdout),
            "order 1\nUNAVAILABLE: closed\nRESOURCE_EXHAUSTED: rate limit exceeded, retry later\norder 4\n",
            "{}",
            text(&output.stderr)
        );
    }
}

#[test]
#[ignore = "needs haproxy and envoy"]
fn a_verified_claim_is_the_key_and_cannot_be_forged() {
    let block = |recipe: Recipe| recipe.snippet("JWT claims", 0);
    let fixture: Value = serde_json::from_str(include_str!("jwt.json")).unwrap();
    let envoy = Recipe::Envoy
        .setup()
        .insert_before(
            ENVOY_CHECK,
            &block(Recipe::Envoy).replace("/etc/envoy/", "./"),
        )
        .with_file("jwks.json", &fixture["jwks"].to_string());
    let haproxy = Recipe::Haproxy
        .setup()
        .insert_before(
            "http-request lua.tollgate",
            &block(Recipe::Haproxy).replace("/etc/haproxy/", "./"),
        )
        .with_file("issuer.pem", fixture["pem"].as_str().unwrap());
    let service = Service::start();
    for setup in [envoy, haproxy] {
        let cluster = Dev::start(&options(&policies_with("JWT claims")));
        let proxy = start(setup, &cluster, service.address);
        // Every request claims to be bob.
        let expect = |status, token: &str| {
            let token = fixture["tokens"][token].as_str().unwrap_or_default();
            let bearer = format!("Authorization: Bearer {token}");
            proxy
                .client(2)
                .expect(status, "GET /a", &[&bearer, "X-Jwt-Sub: bob"]);
        };
        for invalid in [
            "absent",
            "unsigned",
            "other key",
            "expired",
            "other issuer",
            "not yet valid",
        ] {
            expect(401, invalid);
        }
        let preflight = [
            "X-Jwt-Sub: bob",
            "Origin: https://app.example.com",
            "Access-Control-Request-Method: GET",
        ];
        proxy.client(2).expect(200, "OPTIONS /a", &preflight);
        proxy.client(2).expect(401, "OPTIONS /a", &preflight[..1]);
        proxy.client(2).expect(401, "GET /a", &preflight);
        expect(403, "other audience");
        expect(400, "no subject");
        for (status, token) in [(200, "alice"), (200, "alice again"), (429, "alice")] {
            expect(status, token);
        }
        for status in [200, 200, 429] {
            expect(status, "bob");
        }
    }
}
