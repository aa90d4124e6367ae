//! Renders the chart with the values of the recipes for Kubernetes gateways, and runs those of ingress-nginx in nginx.

use std::fs;

use serde_json::{Value, json};

use super::{
    LOGIN, address_of, options, policies,
    recipe::{Recipe, code_block, edit, shipped},
    service::Service,
    start, until_status,
};
use crate::{
    harness::Dev,
    programs::chart::render,
    protocols::{
        envoy::TOKEN,
        listeners::{kill, restart_with},
    },
};

const SERVICE: &str = "tollgate-http.tollgate.svc.cluster.local";

#[test]
#[ignore = "needs helm"]
fn istios_values_open_the_port_to_its_gateway_with_a_token() {
    let objects = render_values("envoy-ratelimit/README.md", "Istio");
    let filter: Value = serde_saphyr::from_str(&shipped("envoy-ratelimit/istio.yaml")).unwrap();
    let cluster = &filter["spec"]["configPatches"][2]["match"]["cluster"];
    assert_eq!(cluster["service"], SERVICE);
    let port = service_port(&objects, "tollgate-http", &cluster["portNumber"]);
    assert_eq!(port["name"], "grpc");
    let namespace = json!({"kubernetes.io/metadata.name": filter["metadata"]["namespace"]});
    let gateway = json!([{
        "namespaceSelector": {"matchLabels": namespace},
        "podSelector": {"matchLabels": filter["spec"]["workloadSelector"]["labels"]},
    }]);
    assert_eq!(sources(&objects, &port["port"]), &gateway);
    assert!(json!(objects).to_string().contains("grpc.token_file = "));
}

#[test]
#[ignore = "needs helm"]
fn envoy_gateways_values_admit_only_the_gateway_without_a_token() {
    let objects = render_values("kubernetes/README.md", "Envoy Gateway");
    let recipe = shipped("kubernetes/envoy-gateway.yaml");
    let recipe: Vec<Value> = serde_saphyr::from_multiple(&recipe).unwrap();
    let backend = &recipe[0]["spec"]["extAuth"]["http"]["backendRefs"][0];
    let name = backend["name"].as_str().unwrap();
    let port = service_port(&objects, name, &backend["port"]);
    let sources = sources(&objects, &port["port"]).as_array().unwrap();
    assert_eq!(sources.len(), 1, "{sources:?}");
    let rendered = json!(objects).to_string();
    assert!(rendered.contains("http.require_token = false"));
    assert!(!rendered.contains("http.require_token = true"));
}

#[test]
#[ignore = "needs nginx"]
fn the_annotations_send_the_token_and_refuse_without_a_node() {
    let (mut cluster, service) = (Dev::start(&options(&policies())), Service::start());
    fs::write(cluster.folder.join("service.token"), TOKEN.repeat(2)).unwrap();
    restart_with(
        &mut cluster,
        "http = { require_token = true, service_token_file = 'service.token' }",
    );
    let node = address_of(&cluster, 0).to_string();
    let [right, wrong] = [TOKEN.repeat(2), TOKEN.repeat(3)].map(|token| {
        let mut setup = Recipe::Nginx.setup();
        let (main, _) = setup.files[0].1.split_once("upstream tollgate {").unwrap();
        setup.files[0].1 = format!("{main} {} }}", ingress_server(&node, &token));
        start(setup, &cluster, service.address)
    });
    for status in [200, 200, 200, 403] {
        right.client(2).expect(status, LOGIN, &[]);
    }
    for forged in [
        "X-Forwarded-Uri: /other",
        "X-Forwarded-Method: GET",
        "X-Original-URI: /other",
        "Tollgate-Token: wrong",
    ] {
        right.client(2).expect(403, LOGIN, &[forged]);
    }
    wrong.client(2).expect(200, LOGIN, &[]);
    kill(&cluster);
    until_status(&right.client(2), 500);
}

/// A server with the annotations, and with the headers that the controller itself sets.
fn ingress_server(node: &str, token: &str) -> String {
    let annotations = edit(
        shipped("kubernetes/ingress-nginx.yaml"),
        &[(&format!("{SERVICE}:7600"), node), ("TOKEN", token)],
    );
    let annotations: Value = serde_saphyr::from_str(&annotations).unwrap();
    let [url, check, server] = ["auth-url", "auth-snippet", "server-snippet"].map(|name| {
        let annotation = &annotations[format!("nginx.ingress.kubernetes.io/{name}")];
        annotation.as_str().unwrap()
    });
    format!(
        "server {{
            listen 127.0.0.1:8000;
            {server}
            location = /_external-auth {{
                internal;
                proxy_pass_request_body off;
                proxy_set_header Content-Length '';
                proxy_set_header X-Original-URL $scheme://$http_host$request_uri;
                proxy_set_header X-Original-Method $request_method;
                proxy_set_header X-Forwarded-For $remote_addr;
                {check}
                set $target '{url}';
                proxy_pass $target;
            }}
            location /private {{ return 401; }}
            location / {{ auth_request /_external-auth; proxy_pass http://127.0.0.1:8080; }}
        }}"
    )
}

fn render_values(page: &str, heading: &str) -> Vec<Value> {
    let values = code_block(&shipped(page), heading, 0);
    render(&serde_saphyr::from_str(&values).unwrap()).unwrap()
}

/// The entry of a Service for this port.
fn service_port<'o>(objects: &'o [Value], name: &str, port: &Value) -> &'o Value {
    let mut services = objects.iter().filter(|it| it["kind"] == "Service");
    let service = services.find(|it| it["metadata"]["name"] == name).unwrap();
    let mut ports = service["spec"]["ports"].as_array().unwrap().iter();
    ports.find(|it| it["port"] == *port).unwrap()
}

/// The peers that the network policy admits to this port.
fn sources<'o>(objects: &'o [Value], port: &Value) -> &'o Value {
    let policy = objects.iter().find(|it| it["kind"] == "NetworkPolicy");
    let rules = policy.unwrap()["spec"]["ingress"].as_array().unwrap();
    let has_port = |rule: &&Value| {
        let ports = rule["ports"].as_array().unwrap();
        ports.iter().any(|it| it["port"] == *port)
    };
    &rules.iter().find(has_port).unwrap()["from"]
}
