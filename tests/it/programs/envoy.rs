//! The rate limit service with a real Envoy, configured from `docs/envoy.md`, and with grpcio.

use std::{fs, process::Command, thread};

use serde_json::json;

use super::program;
use crate::{
    envoy::{
        LIMITS,
        gateway::{Gateway, Recipe, documented_limits},
        reconfigure, start,
    },
    harness::{Answered, text},
};

const YEAR: u64 = 365 * 86_400;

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
fn envoy_connects_through_a_socket_with_a_token_and_accepts_the_istio_patches() {
    let mut cluster = start(2, &documented_limits());
    fs::write(cluster.folder.join("token"), "0123456789abcdef").unwrap();
    reconfigure(
        &mut cluster,
        &[
            ("[grpc]", "socket = 'grpc.sock'\ntoken_file = 'token'"),
            ("[envoy]", "metadata = true"),
        ],
    );
    let mut local = Recipe::new(&cluster.nodes[0]);
    *local.service_address() = json!({"pipe": {"path": cluster.folder.join("grpc.sock")}});
    local.filter()["rate_limit_service"]["grpc_service"]["initial_metadata"] =
        json!([{"key": "authorization", "value": "Bearer 0123456789abcdef"}]);
    for (recipe, remaining) in [
        (local, 999),
        (Recipe::new(&cluster.nodes[1]).with_istio_patches(), 998),
    ] {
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
    let mut cluster = start(3, LIMITS);
    fs::write(cluster.folder.join("token"), "0123456789abcdef").unwrap();
    let secured =
        "certificate = 'n1.pem'\nkey = 'n1.key'\nauthority = 'authority.pem'\ntoken_file = 'token'";
    reconfigure(
        &mut cluster,
        &[("[grpc]", secured), ("[envoy]", "metadata = true")],
    );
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
