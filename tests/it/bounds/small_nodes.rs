//! P7 on real processes of 16 MiB: other limits and used receipts cannot reset a quota.

use std::{ops::Range, time::Duration};

use serde_json::{Value, json};

use crate::harness::{Dev, DevOptions, Node, PATIENT, until};

const QUOTAS: u64 = 200;
const PATIENCE: Duration = Duration::from_secs(60);
const POLICIES: &str = "
[[limit]]
name = 'quota'
key = ['customer']
match = { customer = '*' }
limit = 1000000
window = '30d'
";

fn start(program: &std::ffi::OsStr, nodes: u16) -> Dev {
    let options = DevOptions {
        nodes,
        policies: POLICIES,
        more: &[&["--max-memory-mb", "16"], &PATIENT[..]].concat(),
    };
    Dev::start_program(program.as_ref(), &options)
}

fn check_all(node: &mut Node, numbers: Range<u64>, check: impl Fn(u64) -> Value) -> Vec<Value> {
    let body = json!({ "checks": Vec::from_iter(numbers.map(check)) });
    let response = node.post("/v1/checks", body.to_string()).unwrap();
    let results = response.body["results"].as_array().expect(&response.text);
    assert!(
        results.iter().all(|result| result["allowed"] == true),
        "{}",
        results[0]
    );
    results.clone()
}

fn charge_quotas(node: &mut Node, cost: u64) -> Vec<Value> {
    check_all(
        node,
        0..QUOTAS,
        |number| json!({"attributes": {"customer": number.to_string()}, "cost": cost}),
    )
}

fn quotas_have(node: &mut Node, used: u64) -> bool {
    let results = charge_quotas(node, 0);
    results
        .iter()
        .all(|result| result["limits"][0]["remaining"] == 1_000_000 - used)
}

#[test]
fn inline_limits_with_invented_names_evict_only_each_other() {
    let cluster = start(crate::harness::tollgate().get_program(), 1);
    let mut node = cluster.node(0);
    charge_quotas(&mut node, 1);
    for first in (0..30_000).step_by(1000) {
        check_all(
            &mut node,
            first..first + 1000,
            |number| json!({"limit": {"name": format!("n{number}"), "limit": 3, "window": "1h", "slices": 60}, "key": {"user": 1}}),
        );
    }
    assert!(quotas_have(&mut node, 1));
    assert!(node.metric("tollgate_limit_evictions_total{policy=\"\",limit=\"inline\"}") > 0);
    let quota = "{policy=\"default\",limit=\"quota\"}";
    assert_eq!(
        node.metric(&format!("tollgate_limit_evictions_total{quota}")),
        0
    );
    assert_eq!(
        node.metric(&format!("tollgate_limit_memory_bytes{quota}")),
        176 * QUOTAS
    );
    let log = cluster.until_logged(0, "evicted live counters", 1);
    assert!(log.contains("grown=\"the inline limits\""), "{log}");
    until("a warning names the limits", PATIENCE, || {
        let text = node.get("/v1/cluster/warnings").ok()?.text;
        text.contains("live counters of the inline limits")
            .then_some(())
    });
}

mod upgrade {
    use super::*;
    use crate::harness::{previous_release, tollgate};

    /// Enough that an upgraded node packs most of them.
    const ROUNDS: u64 = 40;

    fn settle(node: &mut Node, id: &Value) -> u16 {
        let body = json!({"id": id, "cost": 2}).to_string();
        node.post("/v1/settle", body).unwrap().status.as_u16()
    }

    fn restart(cluster: &mut Dev, number: usize) {
        cluster.stop(number);
        cluster.restart(number);
        until("the node is ready", PATIENCE, || {
            (cluster.node(number).get("/readyz").ok()?.status == 200).then_some(())
        });
        crate::failures::survival::until_settled(cluster, &Vec::from_iter(0..cluster.nodes.len()));
    }

    fn assert_used_once(cluster: &Dev, used: &[Value]) {
        for number in 0..cluster.nodes.len() {
            let mut node = cluster.node(number);
            for id in used.iter().skip(number).step_by(37) {
                assert_eq!(settle(&mut node, id), 409);
            }
            assert!(quotas_have(&mut node, 2 * used.len() as u64 / QUOTAS));
        }
    }

    #[test]
    #[ignore = "long tier"]
    fn saved_counts_and_used_receipts_survive_an_upgrade_and_packing() {
        for nodes in [1, 3] {
            let mut cluster = start(&previous_release(), nodes);
            cluster.program = tollgate().get_program().into();
            let mut used = Vec::new();
            for number in 0..nodes.into() {
                let mut node = cluster.node(0);
                for _ in 0..ROUNDS {
                    for result in charge_quotas(&mut node, 5) {
                        assert_eq!(settle(&mut node, &result["id"]), 200);
                        used.push(result["id"].clone());
                    }
                }
                // The second restart passes the slots of an upgraded node to the older ones.
                for _ in 0..2 {
                    restart(&mut cluster, number);
                    assert_used_once(&cluster, &used);
                }
            }
            until("the receipts are packed", PATIENCE, || {
                (cluster.node(0).metric("tollgate_receipts_used_bytes") < 400_000).then_some(())
            });
            restart(&mut cluster, 0);
            assert_used_once(&cluster, &used);

            cluster.program = previous_release().into();
            restart(&mut cluster, 0);
            assert!(quotas_have(
                &mut cluster.node(0),
                2 * used.len() as u64 / QUOTAS
            ));
        }
    }
}
