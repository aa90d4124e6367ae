//! Tests of floods, expiry, erasure and saving, in virtual time.

use std::collections::BTreeSet;

use tollgate_limit::{
    AlgorithmSpec, Amount, Attributes, Cost, HashKey, Limit, LimitCheck, LimitSpec, Nanos, NodeId,
    Outcome, Policies, Reason,
};
use tollgate_wire::peer::history::{HistoryFilter, HistoryQuery, HistoryReply, MINUTE_MS};

use super::{Event, HOUR_MS, History, Save, refusals::MAX_BYTES};

const START: u64 = 500_000 * HOUR_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const SECRET: &str = "sk_live_0123456789abcdef";

/// A history, with a policy that has one limit named after each attribute.
struct Node {
    history: History,
    policies: Policies,
    /// The saved records.
    log: Vec<String>,
}

impl Node {
    fn new() -> Self {
        let mut policies = Policies::new();
        for name in ["ip", "customer", "api_key"] {
            let window = Nanos::from_millis(1_000);
            let spec = LimitSpec {
                key: vec![name.to_owned()],
                ..LimitSpec::new(
                    name,
                    Amount::Fixed(1),
                    AlgorithmSpec::FixedWindow { window },
                )
            };
            let limit = Limit::new("p", spec, &HashKey::new([1; 16])).unwrap();
            policies.add("p", limit).unwrap();
        }
        Self {
            history: History::new(History::DEFAULT_RETENTION, START),
            policies,
            log: Vec::new(),
        }
    }

    /// The limit of the first attribute refuses a check.
    fn refuse(&self, unix_ms: u64, pairs: &[(&str, &str)]) {
        let mut attributes = Attributes::new();
        for (name, value) in pairs {
            attributes.insert_proxied(*name, *value);
        }
        let policy = self.policies.policy("p").unwrap();
        let limit = policy.limit(pairs[0].0).unwrap();
        let request = limit.apply(&attributes, Cost::ONE).unwrap().unwrap();
        let mut check = LimitCheck::new(limit, request, &NodeId::new("n1").unwrap());
        check.verdict.outcome = Outcome::Refuse(Reason::LimitExceeded);
        self.history
            .add_refusal(unix_ms, &check, policy.key_attributes(), &attributes);
    }

    fn look_up(&self, unix_ms: u64, name: &str, value: &str) -> HistoryReply {
        let filter = HistoryFilter {
            policy: "p".to_owned(),
            attributes: vec![(name.to_owned(), value.to_owned())],
        };
        let query = HistoryQuery {
            filters: vec![filter],
            ..HistoryQuery::default()
        };
        self.history.look_up(unix_ms, &query).unwrap()
    }

    /// The limit, the first minute and the count of each span.
    fn refusals_of(&self, unix_ms: u64, customer: &str) -> Vec<String> {
        let spans = self.look_up(unix_ms, "customer", customer).refusals;
        let minute = |from_ms| (from_ms - START) / MINUTE_MS;
        let spans = spans.iter();
        spans
            .map(|it| format!("{} {} {}", it.limit, minute(it.from_ms), it.count))
            .collect()
    }

    fn save(&mut self, unix_ms: u64, save: Save) {
        if save == Save::Snapshot {
            self.log.clear();
        }
        let saved = self.history.save(unix_ms, save, |record| {
            serde_json::to_string(record).map(|json| self.log.push(json))
        });
        saved.unwrap();
    }

    fn restarted(&self, unix_ms: u64) -> Self {
        let node = Self::new();
        for record in &self.log {
            node.history.restore(serde_json::from_str(record).unwrap());
        }
        node.history.finish_restore(unix_ms, true);
        node
    }

    /// Counts the memory and the refusals anew.
    fn assert_holds(&self, refusals: u64) {
        let all = self.history.refusals.lock();
        let bytes: usize = all.blocks().map(super::block::Block::bytes).sum();
        assert!(bytes <= MAX_BYTES, "{bytes}");
        let rows = all.blocks().flat_map(|block| &block.rows);
        let counts = rows.flat_map(|row| &row.cells).map(|it| u64::from(it.0));
        assert_eq!(counts.sum::<u64>(), refusals);
    }
}

fn address(number: u32) -> String {
    std::net::Ipv4Addr::from(0x0a00_0000 + number).to_string()
}

fn event(kind: &str, unix_ms: u64, customer: &str) -> Event {
    Event {
        kind: kind.to_owned(),
        unix_ms,
        attributes: vec![("customer".to_owned(), customer.to_owned())],
        json: format!("\"{customer}\""),
    }
}

#[test]
fn a_million_addresses_in_a_day_leave_a_customer_whole() {
    let mut node = Node::new();
    let acme = |node: &Node, minute: u64| {
        let time = START + minute * MINUTE_MS;
        node.refuse(time, &[("customer", "acme"), ("ip", "192.0.2.1")]);
        node.refuse(time, &[("ip", "192.0.2.1"), ("customer", "acme")]);
    };
    acme(&node, 0);
    for number in 0..1_000_000 {
        let (time, ip) = (START + u64::from(number) * 86, address(number));
        match number % 2 {
            0 => node.refuse(time, &[("ip", &ip)]),
            _ => node.refuse(time, &[("ip", &ip), ("customer", "evil")]),
        }
        if number == 540_000 {
            acme(&node, 774);
        }
        if number % 100_000 == 0 {
            node.save(time, Save::Due);
        }
    }
    acme(&node, 1_439);
    let end = START + DAY_MS;
    node.save(end, Save::Last);
    for node in [&node, &node.restarted(end)] {
        node.assert_holds(1_000_006);
        let minutes = [0, 774, 1_439].into_iter();
        let expected = minutes.flat_map(|it| [format!("customer {it} 1"), format!("ip {it} 1")]);
        assert_eq!(node.refusals_of(end, "acme"), Vec::from_iter(expected));
        assert_eq!(node.look_up(end, "customer", "acme").unnamed, []);
        let evil = node.look_up(end, "customer", "evil").refusals;
        assert_eq!(evil.iter().map(|span| span.count).sum::<u64>(), 500_000);
        let lost = node.look_up(end, "ip", &address(999_998));
        assert!(lost.refusals.is_empty() && !lost.unnamed.is_empty());
    }
}

#[test]
fn invented_customers_displace_no_earlier_one_and_show_as_a_gap() {
    let node = Node::new();
    node.refuse(START, &[("customer", "acme")]);
    for number in 0..100_000 {
        let name = format!("{number:200}");
        node.refuse(START + number * 200, &[("customer", &name)]);
    }
    node.assert_holds(100_001);
    let end = START + DAY_MS;
    assert_eq!(node.refusals_of(end, "acme"), ["customer 0 1"]);
    let unnamed = node.look_up(end, "customer", "acme").unnamed;
    assert!(!unnamed.is_empty() && unnamed.iter().all(|span| span.attributes.is_empty()));
}

#[test]
fn adjacent_minutes_are_one_span_across_hours_and_a_line_break_forges_no_value() {
    let node = Node::new();
    for minute in [58, 59, 59, 60, 62] {
        node.refuse(START + minute * MINUTE_MS, &[("customer", "acme")]);
    }
    node.refuse(START, &[("ip", "x\nacme"), ("customer", "other")]);
    let found = node.refusals_of(START + DAY_MS, "acme");
    assert_eq!(found, ["customer 58 4", "customer 62 1"]);
}

#[test]
fn a_crash_loses_only_what_was_not_due_and_is_noted() {
    let mut node = Node::new();
    node.save(START, Save::Snapshot);
    for second in 1..=7 {
        let time = START + second * 1_000;
        node.refuse(time, &[("customer", "acme"), ("api_key", SECRET)]);
        node.history.add_event(event(Event::AUDIT, time, "acme"));
        node.save(time, Save::Due);
    }
    let end = START + MINUTE_MS;
    let crashed = node.restarted(end);
    assert_eq!(crashed.refusals_of(end, "acme"), ["customer 0 5"]);
    assert_eq!(crashed.history.events().matches("acme").count(), 7);
    assert_eq!(crashed.look_up(end, "ip", "").coverage.crashes_ms, [end]);

    node.save(end, Save::Last);
    // A crash during a snapshot leaves the earlier records beside it.
    node.log.extend(node.log.clone());
    let stopped = node.restarted(end);
    assert_eq!(stopped.refusals_of(end, "acme"), ["customer 0 7"]);
    assert_eq!(stopped.history.events().matches("acme").count(), 7);
    assert!(
        stopped
            .look_up(end, "ip", "")
            .coverage
            .crashes_ms
            .is_empty()
    );
    let saved = node.log.concat();
    assert!(saved.contains("***cdef#") && !saved.contains(SECRET));
}

#[test]
fn expired_and_erased_values_leave_the_saved_records() {
    let mut node = Node::new();
    for (day, customer) in [(0, "old"), (2, "erased"), (2, "kept")] {
        node.refuse(START + day * DAY_MS, &[("customer", customer)]);
        let event = event("ban", START + day * DAY_MS, customer);
        node.history.add_event(event);
    }
    let mut names_after = |change: &dyn Fn(&History)| {
        change(&node.history);
        assert!(node.history.take_removals() && !node.history.take_removals());
        node.save(START, Save::Snapshot);
        ["old", "erased", "kept"].map(|name| node.log.concat().contains(&format!("\"{name}\"")))
    };
    let week = START + 7 * DAY_MS;
    assert_eq!(names_after(&|it| it.expire(week)), [true; 3]);
    assert_eq!(
        names_after(&|it| it.expire(week + HOUR_MS)),
        [false, true, true]
    );
    let erased = [("customer".to_owned(), "erased".to_owned())];
    assert_eq!(
        names_after(&|it| assert_eq!(it.erase(&erased).removed, 2)),
        [false, false, true]
    );
}

#[test]
fn an_erasure_is_saved_only_by_a_snapshot_that_began_after_it() {
    let erased = [("customer".to_owned(), "acme".to_owned())];
    assert!(Node::new().history.erase(&erased).is_saved);
    let history = Node::new().restarted(START).history;
    for (is_during, result, is_saved) in [
        (true, Ok(()), false),
        (false, Err(()), false),
        (false, Ok(()), true),
    ] {
        let snapshot = || {
            history.erase(&erased[..usize::from(is_during)]);
            result
        };
        assert_eq!(history.replace_records(snapshot), result);
        assert_eq!(history.erase(&[]).is_saved, is_saved);
    }
}

#[test]
fn each_address_of_a_customer_is_listed_or_the_span_says_that_it_has_several() {
    for (count, listed) in [(100, 100), (5_000, 1)] {
        let node = Node::new();
        (0..count).for_each(|it| node.refuse(START, &[("customer", "acme"), ("ip", &address(it))]));
        let spans = node.look_up(START, "customer", "acme").refusals;
        let total: u64 = spans.iter().map(|span| span.count).sum();
        assert_eq!((spans.len(), total), (listed, count.into()));
        assert!(
            spans
                .iter()
                .all(|span| span.attributes[0].1.is_empty() == (listed == 1))
        );
    }
}

#[test]
fn a_flood_of_bans_displaces_no_change() {
    let history = Node::new().history;
    (0..1_001).for_each(|_| history.add_event(event(Event::AUDIT, START, "change")));
    (0..5_000).for_each(|_| history.add_event(event("ban", START, "banned")));
    let counts = ["change", "banned"].map(|text| history.events().matches(text).count());
    assert_eq!(counts, [1_000, 100]);
}

#[test]
fn only_the_last_departed_members_are_remembered() {
    let node = Node::new();
    for number in 0..1_000 {
        let current = BTreeSet::from([format!("n{number:03}")]);
        node.history.handle_members(START + number, &current);
    }
    let members = node.look_up(START, "ip", "").coverage.members;
    assert_eq!(members.len(), 257);
    assert_eq!(members["n998"].left_ms, Some(START + 999));
}
