//! The rate limit service with a real Envoy, configured from `deploy/proxies/envoy-ratelimit`, and with grpcio.

use std::{fs, process::Command, thread};

use serde_json::json;

use super::{program, tls::issue_certificates};
use crate::{
    harness::{Answered, Dev, text},
    protocols::envoy::{
        LIMITS, TOKEN,
        gateway::{Gateway, Recipe, documented_limits},
        reconfigure, start,
    },
};

const YEAR: u64 = 365 * 86_400;

/// Three nodes. The first requires a token and, except on its socket, mutual TLS.
fn start_secured(yaml: &str) -> Dev {
    let mut cluster = start(3, yaml);
    fs::write(cluster.folder.join("token"), TOKEN).unwrap();
    issue_certificates(&cluster.folder);
    reconfigure(
        &mut cluster,
        &[
            (
                "[grpc]",
                "certificate = 'server.pem'\nkey = 'server.key'\nauthority = 'ca.pem'",
            ),
            ("[grpc]", "token_file = 'token'\nsocket = 'grpc.sock'"),
            ("[envoy]", "metadata = true"),
        ],
    );
    cluster
}

fn header(answer: &Answered, name: &str) -> u64 {
    answer.headers[name].to_str().unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs envoy"]
fn two_envoys_on_different_nodes_admit_exactly_the_limit() {
    let cluster = start(3, &documented_limits());
    let gateways =
        [0, 1].map(|number| Gateway::start(Recipe::new(&cluster.nodes[number]).patient()));
    let answers: Vec<_> = thread::scope(|scope| {
        let clients = [0, 1, 0, 1, 0, 1, 0, 1].map(|number| {
            let mut client = gateways[number].client();
            scope.spawn(move || {
                (0..625)
                    .map(|_| client.get("/livez").unwrap())
                    .collect::<Vec<_>>()
            })
        });
        clients
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect()
    });
    let window_left = YEAR - tollgate_node::TokioClock::system_unix_seconds() % YEAR;
    let mut remaining = Vec::new();
    for answer in &answers {
        assert_eq!(
            answer.headers["x-ratelimit-limit"],
            format!("1000, 1000;w={YEAR}")
        );
        let reset = header(answer, "x-ratelimit-reset");
        assert!(reset.abs_diff(window_left) < 600, "{answer:?}");
        if answer.status == 200 {
            remaining.push(header(answer, "x-ratelimit-remaining"));
        } else {
            assert_eq!(answer.status, 429);
            assert_eq!(
                (
                    header(answer, "x-ratelimit-remaining"),
                    header(answer, "retry-after")
                ),
                (0, reset)
            );
        }
    }
    remaining.sort_unstable();
    assert_eq!(remaining, Vec::from_iter(0..1000));
}

#[test]
#[ignore = "needs envoy"]
fn envoy_connects_by_socket_by_mutual_tls_and_with_the_istio_patches() {
    let cluster = start_secured(&documented_limits());
    let [mut local, mut tls] = [(); 2].map(|()| {
        let mut recipe = Recipe::new(&cluster.nodes[0]);
        recipe.filter()["rate_limit_service"]["grpc_service"]["initial_metadata"] =
            json!([{"key": "authorization", "value": format!("Bearer {TOKEN}")}]);
        recipe
    });
    *local.service_address() = json!({"pipe": {"path": cluster.folder.join("grpc.sock")}});
    let file = |name| json!({"filename": cluster.folder.join(name)});
    tls.cluster()["transport_socket"] = json!({"name": "tls", "typed_config": {
        "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
        "common_tls_context": {
            "tls_certificates": [{"certificate_chain": file("caller.pem"), "private_key": file("caller.key")}],
            "validation_context": {"trusted_ca": file("ca.pem")},
        },
    }});
    let mut istio = Recipe::new(&cluster.nodes[0]).with_istio_patches();
    *istio.service_address() = local.service_address().clone();
    for (recipe, remaining) in [(local, 999), (tls, 998), (istio, 997)] {
        let gateway = Gateway::start(recipe.patient());
        assert_eq!(
            header(
                &gateway.client().get("/livez").unwrap(),
                "x-ratelimit-remaining"
            ),
            remaining
        );
    }
}

#[test]
#[ignore = "needs clients-python"]
fn grpcio_shares_one_count_across_three_nodes() {
    let cluster = start_secured(LIMITS);
    let output = Command::new(program("clients-python"))
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/it/programs/envoy/grpcio_client.py"
        ))
        .args(cluster.nodes.iter().map(|node| &node.grpc))
        .current_dir(&cluster.folder)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
}

#[test]
#[ignore = "needs envoy"]
fn a_wrong_token_admits_unless_the_filter_fails_closed() {
    let cluster = start_secured(&documented_limits());
    for (fails_closed, status) in [(false, 200), (true, 503)] {
        let mut recipe = Recipe::new(&cluster.nodes[0]).patient();
        *recipe.service_address() = json!({"pipe": {"path": cluster.folder.join("grpc.sock")}});
        let filter = recipe.filter();
        filter["rate_limit_service"]["grpc_service"]["initial_metadata"] =
            json!([{"key": "authorization", "value": "Bearer wrong"}]);
        if fails_closed {
            filter["failure_mode_deny"] = true.into();
            filter["status_on_error"] = json!({"code": "ServiceUnavailable"});
        }
        let answer = Gateway::start(recipe).client().get("/livez").unwrap();
        assert_eq!(answer.status, status);
        assert!(!answer.headers.contains_key("x-ratelimit-remaining"));
    }
}
