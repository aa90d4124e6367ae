//! The shipped alert rules, unchanged, under a real Prometheus.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::json;

use super::{start, until_ready};
use crate::{
    harness::{Dev, Node, Ports, Process, until},
    programs::program,
};

const PATIENCE: Duration = Duration::from_secs(600);
const EVER_FIRED: &str = r#"last_over_time(ALERTS{alertstate="firing"}[1h])"#;

fn start_prometheus(dev: &Dev, folder: &Path, ports: &Ports) -> (Process, Node) {
    let targets = Vec::from_iter(
        dev.nodes
            .iter()
            .map(|node| node.http.replace("http://", "")),
    );
    let config = json!({
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/helm/tollgate/alerts.yaml")],
        "scrape_configs": [{"job_name": "tollgate", "static_configs": [{"targets": targets}]}],
    });
    fs::write(folder.join("config"), config.to_string()).unwrap();
    let address = ports.tcp;
    let flags =
        format!("--config.file=config --storage.tsdb.path=data --web.listen-address={address}");
    let mut command = Command::new(program("prometheus"));
    let process = Process(
        command
            .args(flags.split(' '))
            .current_dir(folder)
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    (process, Node::new(&format!("http://{address}")))
}

#[test]
#[ignore = "long tier"]
fn stopped_nodes_raise_alerts_and_a_rolling_restart_raises_none() {
    let mut dev = start();
    let folder = tempfile::tempdir().unwrap();
    let ports = Ports::reserve();
    let (_prometheus, mut api) = start_prometheus(&dev, folder.path(), &ports);
    // A series that is no alert has the empty name.
    let mut until_names = |query: &str, expected: &[&str]| {
        let encoded: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        until(&format!("{query} gives {expected:?}"), PATIENCE, || {
            let body = api
                .get(&format!("/api/v1/query?query={encoded}"))
                .ok()?
                .body;
            let series = body["data"]["result"].as_array()?.iter();
            let names = BTreeSet::from_iter(
                series.map(|series| series["metric"]["alertname"].as_str().unwrap_or_default()),
            );
            names.iter().eq(expected).then_some(())
        });
    };
    until_names("sum(up) == 3", &[""]);
    for node in 0..3 {
        let file = &dev.nodes[node].config;
        fs::write(
            file,
            format!("min_members = 3\n{}", fs::read_to_string(file).unwrap()),
        )
        .unwrap();
        dev.stop(node);
        until_names("sum(up) == 2", &[""]);
        dev.restart(node);
        until_ready(&dev, node);
        until_names("sum(up) == 3", &[""]);
    }
    until_names(r#"ALERTS{alertname!="TollgatePauses"}"#, &[]);
    until_names(EVER_FIRED, &[]);
    dev.stop(0);
    dev.stop(1);
    until_names(EVER_FIRED, &["TollgateNodeDown", "TollgateTooFewMembers"]);
    dev.stop(2);
    until_names(
        EVER_FIRED,
        &[
            "TollgateNoNodes",
            "TollgateNodeDown",
            "TollgateTooFewMembers",
        ],
    );
}
