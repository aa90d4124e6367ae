//! Every operation of the OpenAPI document with every token, over TCP, the unix socket and HTTP/3.

use std::net::TcpStream;

use serde_json::Value;

use super::{PATIENCE, ROLES, start, value};
use crate::{
    harness::{Dev, quic},
    protocols::listeners::{exchange, over_socket},
};

/// The only paths that may lack a role.
const OPEN: [&str; 6] = [
    "/",
    "/healthcheck",
    "/livez",
    "/metrics",
    "/openapi.json",
    "/readyz",
];

/// The status with which the access table, as the document publishes it, refuses a token.
fn refusal(path: &str, operation: &Value, name: &str) -> Option<u16> {
    let needed = operation["x-tollgate-role"].as_str();
    assert_eq!(needed.is_none(), OPEN.contains(&path), "the role of {path}");
    let (needed, role) = (needed?, name.trim_start_matches("shop-"));
    let has_role = role == needed || role == "operator" || (role, needed) == ("service", "check");
    if has_role && (role == name || operation["x-tollgate-scoped"] == true) {
        None
    } else if ROLES.contains(&role) && !path.contains("forward-auth") {
        Some(403)
    } else {
        Some(401)
    }
}

#[test]
fn every_route_requires_its_role_on_every_transport() {
    let dev = start(Dev::start);
    let document = dev.node(0).get("/openapi.json").unwrap().body;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut http3 = runtime.block_on(async {
        let endpoint = quic::endpoint(&dev, "h3", PATIENCE);
        quic::http3(quic::connect(&endpoint, &dev).await).await
    });
    let mut statuses = |method: &str, path: &str, (header, token): (&str, String)| {
        let request =
            format!("{method} {path} HTTP/1.0\r\nHost: localhost\r\n{header}: {token}\r\n\r\n");
        let tcp = TcpStream::connect(dev.nodes[0].http.trim_start_matches("http://")).unwrap();
        let [tcp, unix] = [exchange(tcp, &request), over_socket(&dev, "h", &request)]
            .map(|it| it[9..12].parse().unwrap());
        let request = http::Request::builder()
            .method(method)
            .uri(format!("https://n1{path}"))
            .header(header, token);
        let response = runtime.block_on(async {
            let mut stream = http3.send_request(request.body(()).unwrap()).await.unwrap();
            stream.finish().await.unwrap();
            stream.recv_response().await.unwrap()
        });
        [tcp, unix, response.status().as_u16()]
    };
    let scoped = ROLES.map(|it| format!("shop-{it}"));
    for (path, operations) in document["paths"].as_object().unwrap() {
        let target = path.replace("{policy}", "shop").replace("{id}", "x");
        for (method, operation) in operations.as_object().unwrap() {
            assert!(
                method == "get" || operation["x-tollgate-role"] != "read",
                "{method} {path}"
            );
            for name in scoped
                .iter()
                .map(String::as_str)
                .chain(ROLES)
                .chain(["wrong", "none"])
            {
                let header = match name {
                    "none" => ("accept", "*/*".to_owned()),
                    _ if path.contains("forward-auth") => ("tollgate-token", value(name)),
                    _ => ("authorization", format!("Bearer {}", value(name))),
                };
                let found = statuses(&method.to_uppercase(), &target, header);
                let found = found.map(|it| matches!(it, 401 | 403 | 405 | 500..).then_some(it));
                assert_eq!(
                    found,
                    [refusal(path, operation, name); 3],
                    "{name}: {method} {path}"
                );
            }
        }
    }
}
