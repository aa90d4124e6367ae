//! That a picture has the rates between two rounds, and nothing that a terminal would obey.

use std::{collections::BTreeMap, time::Duration};

use serde_json::json;

use super::{Picture, Round, TrafficAnswer, now};
use crate::command::answers::ClusterAnswer;

fn cluster() -> ClusterAnswer {
    let member = |id: &str| {
        json!({"id": id, "phase": "active", "reachable": true, "peer": "127.0.0.1:1", "api": "127.0.0.1:2",
               "weight": 1, "slots": 32768, "placement": "p", "policies": "a"})
    };
    let members = [member("n1"), member("n2"), member("n3")];
    let answer = json!({"self": "n1", "placement": "p", "policies": "a", "members": members});
    serde_json::from_value(answer).unwrap()
}

fn traffic(id: &str, admitted: u64, refused: u64) -> (String, TrafficAnswer) {
    let answer = json!({
        "self": id, "counted_ms": 10_000,
        "limits": [{"policy": "api", "name": "per-ip", "admitted": admitted, "refused": refused,
                    "by_fallback": 0}],
        "hottest": [{"policy": "api", "limit": "per-ip", "key": "ip=\u{1b}[2J", "checks": 200, "refused": 50}],
        "most_refused": [],
    });
    (id.to_owned(), serde_json::from_value(answer).unwrap())
}

#[test]
fn rates_are_what_came_between_two_rounds_on_all_members_together() {
    let first = Round {
        at: now(),
        traffic: BTreeMap::from([traffic("n1", 1_000, 100), traffic("n2", 9_000, 900)]),
        silent: Vec::new(),
    };
    // The second one has restarted.
    let second = Round {
        at: first.at + Duration::from_secs(2),
        traffic: BTreeMap::from([traffic("n1", 1_200, 140), traffic("n2", 10, 0)]),
        silent: vec!["n3".to_owned()],
    };
    let picture = Picture::new(&cluster(), Some(&first), &second).to_string();
    let rows: Vec<Vec<_>> = picture
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    for row in [
        &["n1", "active", "yes", "32768", "120", "20"][..],
        &["n2", "active", "yes", "32768", "0.0", "0.0"],
        &["per-ip", "api", "100", "20", "0.0"],
        &["ip=\\u{1b}[2J", "per-ip", "40", "10"],
    ] {
        assert!(rows.iter().any(|seen| seen == row), "{row:?} in\n{picture}");
    }
    assert!(picture.contains("excluded from the totals: n3"));
    assert!(!picture.contains('\u{1b}'));
}
