//! `notify_at` on real nodes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{FILE, QUOTA, WITHIN, charge, start, written};
use crate::{harness::until, protocols::listeners::kill};

#[test]
#[ignore = "slow"]
fn a_thousand_keys_cross_a_threshold_while_a_node_is_killed() {
    // The killed node may lose its last notices. The checks that follow must replace them.
    let mut dev = start(3, &QUOTA.replace("limit = 10", "limit = 100"), FILE);
    charge(&mut dev.node(0), 0..1_000, 79);
    charge(&mut dev.node(1), 1_000..1_200, 77);
    for (node, keys) in [0..200, 200..400, 400..600].into_iter().enumerate() {
        charge(&mut dev.node(node), keys, 1);
    }
    kill(&dev);
    dev.until_seen(1, "n1 is down", WITHIN, |it| it.active().len() == 2);
    let mut above = BTreeSet::new();
    for node in [1, 2] {
        for (key, result) in charge(&mut dev.node(node), 0..1_200, 1).iter().enumerate() {
            if result["limits"][0]["remaining"].as_u64().unwrap() <= 20 {
                above.insert(key);
            }
        }
    }
    assert!(above.len() > 900, "{}", above.len());
    assert_eq!([dev.stop(1), dev.stop(2)], [Some(0); 2]);

    let (mut ids, mut reporters) = (BTreeMap::new(), BTreeSet::new());
    for event in written(&dev, "threshold") {
        let data = &event["data"];
        let key: usize = data["attributes"]["customer"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        assert!(key < 1_000 && data["used"].as_u64() >= Some(80), "{event}");
        assert_eq!(
            (&data["threshold"], &data["size"]),
            (&json!(0.8), &json!(100))
        );
        let id = format!("{} {}", event["source"], event["id"]);
        assert_eq!(*ids.entry(key).or_insert_with(|| id.clone()), id);
        assert!(
            reporters.insert((key, event["node"].to_string())),
            "{event}"
        );
    }
    assert!(above.iter().all(|it| ids.contains_key(it)));
    assert_eq!(BTreeSet::from_iter(ids.values()).len(), ids.len());
}

#[test]
fn a_charge_that_is_not_kept_reaches_no_threshold() {
    let other = "[[limit]]\nname = 'small'\nkey = ['customer']\nmatch = { customer = 'r*' }\nlimit = 5\nwindow = '1h'";
    let mut dev = start(2, &format!("{QUOTA}{other}"), FILE);
    let mut node = dev.node(0);
    charge(&mut node, (0..20).map(|it| format!("refused-{it}")), 9);
    let peek = json!({"attributes": {"customer": "peek"}, "cost": 9, "peek": true});
    assert!(
        node.post("/v1/check", peek.to_string())
            .unwrap()
            .is_allowed()
    );
    let estimate = json!({"attributes": {"customer": "estimate"}, "cost": 9});
    assert!(
        node.post("/v1/reserve", estimate.to_string())
            .unwrap()
            .is_allowed()
    );
    charge(&mut node, ["kept"], 8);
    dev.stop(0);
    let events = written(&dev, "threshold");
    let keys = Vec::from_iter(
        events
            .iter()
            .map(|it| &it["data"]["attributes"]["customer"]),
    );
    assert_eq!(keys, ["kept"]);
    assert_eq!(events[0]["data"]["shadow"], false);
}

#[test]
fn a_hovering_key_is_reported_once_in_each_window() {
    let fixed = QUOTA.replace("3660d", "1s");
    let sliding = fixed
        .replace("fixed-window", "sliding-log")
        .replace("quota", "log");
    let dev = start(1, &(fixed + &sliding), FILE);
    let mut node = dev.node(0);
    let events = until("three windows pass", WITHIN, || {
        let refund = json!({"id": charge(&mut node, ["a"], 8)[0]["id"]});
        node.post("/v1/refund", refund.to_string()).unwrap();
        Some(written(&dev, "threshold")).filter(|it| it.len() >= 6)
    });
    let windows = events.iter().map(|it| {
        (
            it["data"]["limit"].as_str(),
            &it["time"].as_str().unwrap()[..19],
        )
    });
    assert_eq!(BTreeSet::from_iter(windows).len(), events.len());
    let ids = BTreeSet::from_iter(events.iter().map(|it| it["id"].as_str()));
    assert_eq!(ids.len(), events.len());
}

/// The thresholds and the cutoffs of a key that is refused below its thresholds, before and after its limit is raised.
fn notices_of_early_refusals() -> [Value; 2] {
    let mut dev = start(1, QUOTA, FILE);
    let mut node = dev.node(0);
    charge(&mut node, ["a"], 5_000);
    charge(&mut node, ["a"; 3], 6);
    let raise = json!({"limit": "quota", "attributes": {"customer": "a"}, "value": 100});
    node.post("/v1/overrides", raise.to_string()).unwrap();
    charge(&mut node, ["a"; 4], 40);
    charge(&mut node, ["a"; 2], 14);
    dev.stop(0);
    let mut ids = BTreeSet::new();
    ["threshold", "cutoff"].map(|kind| {
        let events = written(&dev, kind);
        let notices = events.iter().map(|event| {
            assert!(ids.insert(event["id"].to_string()), "{event}");
            ["threshold", "size", "used", "refused"].map(|name| &event["data"][name])
        });
        json!(Vec::from_iter(notices))
    })
}

#[test]
fn a_refusal_below_a_threshold_is_a_cutoff_and_a_new_size_gives_new_notices() {
    let [thresholds, cutoffs] = notices_of_early_refusals();
    let expected = json!([[0.8, 100, 86, false], [1, 100, 100, false]]);
    assert_eq!(thresholds, expected);
    let expected = json!([[0.8, 10, 6, true], [1, 10, 6, true], [1, 100, 86, true]]);
    assert_eq!(cutoffs, expected);
}

#[test]
fn an_estimate_on_credit_gives_a_notice_only_if_the_owner_confirms_it() {
    let dev = start(
        2,
        &QUOTA.replace("limit = 10", "limit = 1000\ntolerance = 0.1"),
        FILE,
    );
    let mut node = dev.node(0);
    let mut number = 0;
    // Brings a new key to 800 by the estimate of n1, and to 800 less `refund` in truth.
    let mut cross_on_credit = |refund: u64| {
        until("a check is admitted on credit", WITHIN, || {
            number += 1;
            charge(&mut node, [number], 1);
            let reserve = json!({"attributes": {"customer": number.to_string()}, "cost": 798});
            let id = node.post("/v1/reserve", reserve.to_string()).unwrap().body["id"].take();
            dev.node(1)
                .post(
                    "/v1/settle",
                    json!({"id": id, "cost": 798 - refund}).to_string(),
                )
                .unwrap();
            let limit = &charge(&mut node, [number], 1)[0]["limits"][0];
            (limit["decided_by"] == "cached" && limit["used"] == 800).then(|| number.to_string())
        })
    };
    let [wrong, right] = [700, 0].map(&mut cross_on_credit);
    let used = |customer: &str| {
        let mut events = written(&dev, "threshold").into_iter();
        events.find(|event| event["data"]["attributes"]["customer"] == customer)?["data"]["used"]
            .as_u64()
    };
    assert_eq!(until("the owner confirms", WITHIN, || used(&right)), 800);
    charge(&mut node, [&wrong], 750);
    assert_eq!(until("the true notice", WITHIN, || used(&wrong)), 850);
}
