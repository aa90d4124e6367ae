//! Configuration that changes while nodes serve requests.

use std::{fs, os::unix::fs::symlink};

use serde_json::Value;

use super::{PATIENCE, hit, start};
use crate::harness::{Dev, Node, now};

fn yaml(limit: u64) -> String {
    format!(
        "domain: site\ndescriptors:\n  - key: user\n    rate_limit:\n      unit: year\n      requests_per_unit: {limit}\n"
    )
}

/// Sends requests to every node in turn, and checks that each is counted exactly once.
struct Load {
    nodes: Vec<Node>,
    sent: u64,
}

impl Load {
    fn new(cluster: &Dev) -> Self {
        Self {
            nodes: (0..cluster.nodes.len())
                .map(|number| cluster.node(number))
                .collect(),
            sent: 0,
        }
    }

    /// Runs until all nodes apply `limit` and report `error`, and returns their policies fingerprint.
    fn until(&mut self, limit: u64, error: Option<&str>) -> Value {
        let start = now();
        loop {
            let mut fingerprints = Vec::new();
            for node in &mut self.nodes {
                let status = hit(node, "user=a").body["statuses"][0].take();
                let active = status["currentLimit"]["requestsPerUnit"].as_u64().unwrap();
                self.sent += 1;
                assert_eq!(status["limitRemaining"], active - self.sent);
                let mut view = node.get("/v1/cluster").unwrap().body;
                let reported = &view["policies_error"];
                assert!(
                    start.elapsed() < PATIENCE,
                    "limit {active}, error {reported}"
                );
                if active == limit
                    && error.map_or_else(
                        || reported.is_null(),
                        |error| reported.to_string().contains(error),
                    )
                {
                    fingerprints.push(view["policies"].take());
                }
            }
            if fingerprints.len() == self.nodes.len()
                && fingerprints.windows(2).all(|pair| pair[0] == pair[1])
            {
                return fingerprints.swap_remove(0);
            }
        }
    }
}

#[test]
fn changes_keep_counts_and_errors_keep_the_last_good_configuration() {
    let cluster = start(2, &yaml(1_000_000));
    let (folder, mut load) = (cluster.folder.join("envoy"), Load::new(&cluster));
    let file = folder.join("limits.yaml");
    let first = load.until(1_000_000, None);
    fs::write(&file, yaml(2_000_000)).unwrap();
    let second = load.until(2_000_000, None);
    assert_ne!(first, second);

    fs::write(&file, yaml(5).replace("year", "eon")).unwrap();
    assert_eq!(
        load.until(2_000_000, Some("limits.yaml:5:13: unit: ")),
        second
    );
    assert_eq!(load.nodes[0].metric("tollgate_policies_rejected"), 1);
    fs::remove_file(&file).unwrap();
    load.until(2_000_000, Some("contains no limits"));

    // Kubernetes updates a ConfigMap volume by replacing the link `..data`.
    symlink("..data/limits.yaml", &file).unwrap();
    for (version, limit, fingerprint) in [("..1", 1_000_000, first), ("..2", 2_000_000, second)] {
        fs::create_dir(folder.join(version)).unwrap();
        let text = format!("\u{feff}{}", yaml(limit).replace('\n', "\r\n"));
        fs::write(folder.join(version).join("limits.yaml"), text).unwrap();
        symlink(version, folder.join("..next")).unwrap();
        fs::rename(folder.join("..next"), folder.join("..data")).unwrap();
        assert_eq!(load.until(limit, None), fingerprint);
    }
    let metric =
        r#"tollgate_envoy_descriptors_total{domain="site",rule="user",outcome="within_limit"}"#;
    assert_eq!(load.nodes[0].metric(metric), load.sent / 2);

    assert!(!cluster.log(0).contains("the reload discards"));
    fs::write(&file, yaml(5).replace("year", "day")).unwrap();
    cluster.until_logged(0, "site/user per YEAR", 1);
}

#[test]
fn a_mistake_in_a_subfolder_does_not_lift_its_limits() {
    let cluster = start(1, &yaml(1_000_000));
    let (folder, mut load) = (cluster.folder.join("envoy"), Load::new(&cluster));
    fs::create_dir(folder.join("team")).unwrap();
    fs::write(folder.join("team/notes.txt"), "]").unwrap();
    cluster.until_logged(0, "skipping an invalid file in a subfolder", 1);
    let file = folder.join("team/limits.yaml");
    fs::rename(folder.join("limits.yaml"), &file).unwrap();
    fs::write(folder.join("other.yaml"), "domain: other").unwrap();
    fs::write(&file, yaml(2_000_000)).unwrap();
    load.until(2_000_000, None);
    fs::write(&file, yaml(5).replace("year", "eon")).unwrap();
    load.until(2_000_000, Some("team/limits.yaml:5:13: unit: "));
}
