//! Tests of which checks an override selects, and of the rule that it gives them.

use std::sync::Arc;

use super::{Override, OverrideIndex, OverrideSpec};
use crate::{
    AlgorithmSpec, Amount, AttributeRules, Call, ConditionSpec, Cost, HashKey, Limit, LimitCheck,
    LimitSpec, Nanos, Policies, SetAsideSpec, TierNumber, TierTable, policy::tests::attributes,
    policy::tests::entry,
};

const KEY: HashKey = HashKey::new([1; 16]);
const MINUTE: Nanos = Nanos::from_millis(60_000);
const SECRET: &str = "sk-live-0123456789abcdef0001";

type Pairs<'a> = &'a [(&'a str, &'a str)];

fn spec(key: &[&str]) -> LimitSpec {
    let algorithm = AlgorithmSpec::FixedWindow { window: MINUTE };
    LimitSpec {
        key: key.iter().map(|it| (*it).to_owned()).collect(),
        ..LimitSpec::new("l", Amount::Fixed(10), algorithm)
    }
}

fn raise(units: u64) -> OverrideSpec {
    OverrideSpec::limit("l", TierNumber::Units(units))
}

/// The policies `default` and `other`, each with one limit that ignores the case of `user`.
struct Fixture(Arc<Policies>, OverrideIndex);

impl Fixture {
    fn new(spec: &LimitSpec) -> Self {
        Self::ignoring_case_of("user", spec)
    }

    fn ignoring_case_of(attribute: &str, spec: &LimitSpec) -> Self {
        Self::ignoring_case_by_policy([attribute; 2], spec)
    }

    fn ignoring_case_by_policy(ignored: [&str; 2], spec: &LimitSpec) -> Self {
        let mut policies = Policies::new();
        for (name, attribute) in ["default", "other"].into_iter().zip(ignored) {
            let rules = AttributeRules {
                ignore_case: vec![attribute.to_owned()],
                ..AttributeRules::default()
            };
            let spec = LimitSpec {
                attribute_rules: Arc::new(rules),
                ..spec.clone()
            };
            let limit = Limit::new(name, spec, &KEY);
            policies.add(name, limit.unwrap()).unwrap();
        }
        let policies = Arc::new(policies);
        let index = OverrideIndex::new(Arc::clone(&policies), KEY);
        Self(policies, index.unwrap())
    }

    fn set(&mut self, spec: OverrideSpec) -> Arc<Override> {
        let new = Arc::new(self.1.compile(vec![spec], 0).unwrap().remove(0));
        self.1.insert(&new);
        new
    }

    fn refusal(&self, spec: OverrideSpec) -> String {
        self.1.compile(vec![spec], 0).unwrap_err().to_string()
    }

    fn applied(&self, pairs: Pairs<'_>) -> Option<LimitCheck> {
        let (policy, attributes) = (self.0.policy("default").unwrap(), attributes(pairs));
        let mut applied = policy.select(&attributes, Cost::ONE, Call::Check).unwrap();
        let (policy, call) = (("default", policy), (Cost::ONE, Call::Check));
        let changed = self
            .1
            .override_limits(policy, &attributes, call, 0, &entry(), &mut applied);
        changed.unwrap();
        applied.pop().filter(|it| !it.is_uncounted())
    }

    fn capacity(&self, pairs: Pairs<'_>) -> Option<u64> {
        self.applied(pairs).map(|it| it.rule.capacity())
    }

    /// The wait of a blocked check.
    fn wait(&self, policy: &str, pairs: Pairs<'_>, unix_ms: u64) -> Option<Nanos> {
        let policy = (policy, self.0.policy(policy).unwrap());
        let block = self
            .1
            .block_check(policy, &attributes(pairs), unix_ms, &entry())?;
        Some(block.verdict.retry_after.unwrap_or(Nanos::MAX))
    }

    fn is_blocked(&self, pairs: Pairs<'_>) -> bool {
        self.wait("default", pairs, 0).is_some()
    }
}

#[test]
fn a_key_keeps_its_counter_and_its_override_wins_over_that_of_all_keys() {
    let mut fixture = Fixture::new(&spec(&["user", "ip"]));
    let key = &[("user", "ALICE"), ("ip", "2001:db8::1")];
    let before = fixture.applied(key).unwrap();
    let own = fixture.set(raise(50).with_attributes(&[("ip", "2001:db8::/64"), ("user", "Alice")]));
    let all = fixture.set(raise(20));
    let after = fixture.applied(key).unwrap();
    assert_eq!((after.key, after.rule.capacity()), (before.key, 50));
    assert_eq!(after.override_id(), Some(own.id));
    assert_eq!(
        fixture.capacity(&[("user", "bob"), ("ip", "::1")]),
        Some(20)
    );
    assert_eq!(fixture.capacity(&[("user", "bob")]), None);
    let same = fixture.1.compile(vec![raise(1).with_attributes(key)], 0);
    assert_eq!(same.unwrap()[0].id, own.id);
    fixture.1.remove(&own);
    assert_eq!(fixture.capacity(key), Some(20));
    fixture.1.remove(&all);
    assert_eq!(fixture.applied(key).unwrap().override_id(), None);
    fixture.set(OverrideSpec::limit("l", TierNumber::Unlimited));
    assert_eq!(fixture.capacity(key), None);
}

#[test]
fn a_credential_is_stored_masked_and_its_mask_from_a_report_selects_it() {
    let key = &[("api_key", SECRET)];
    let policies = Fixture::new(&spec(&["api_key"])).0;
    let other = policies.policy("other").unwrap().limit("l").unwrap();
    let (_, shown) = other.display_key(&attributes(key)).next().unwrap();
    assert_eq!(shown.len(), "***0001#fbaafe90".len());
    for given in [SECRET, &shown] {
        let mut fixture = Fixture::new(&spec(&["api_key"]));
        for spec in [raise(50), OverrideSpec::block()] {
            let stored = fixture.set(spec.with_attributes(&[("api_key", given)]));
            assert!(stored.attributes[0].value.starts_with(&shown));
        }
        assert_eq!(
            (fixture.capacity(key), fixture.is_blocked(key)),
            (Some(50), true)
        );
        for other in ["sk-live-ffffffffffffffff0001", &shown] {
            let other = &[("api_key", other)];
            assert_eq!(
                (fixture.capacity(other), fixture.is_blocked(other)),
                (Some(10), false)
            );
        }
    }
}

#[test]
fn a_block_needs_all_its_attributes_and_takes_networks() {
    let mut fixture = Fixture::new(&spec(&["ip"]));
    let blocks: [Pairs<'_>; 4] = [
        &[("ip", "203.0.113.9/24")],
        &[("ip", "2001:db8::/32")],
        &[("ip", "192.0.2.7")],
        &[("ip", "10.0.0.0/8"), ("user", "Eve"), ("method", "post")],
    ];
    let set = blocks.map(|it| fixture.set(OverrideSpec::block().with_attributes(it)));
    for (ip, user, is_blocked) in [
        ("203.0.113.255", "", true),
        ("[::ffff:203.0.113.0]:443", "", true),
        ("203.0.114.0", "", false),
        ("2001:DB8:ffff::1", "", true),
        ("2001:db9::", "", false),
        ("192.0.2.7", "", true),
        ("192.0.2.8", "", false),
        ("10.1.2.3", "EVE", true),
        ("10.1.2.3", "bob", false),
        ("10.1.2.3", "", false),
        ("11.1.2.3", "eve", false),
        ("unknown", "eve", false),
    ] {
        let check = &[("ip", ip), ("user", user), ("method", "POST")];
        assert_eq!(fixture.is_blocked(check), is_blocked, "{check:?}");
    }
    assert_eq!(**fixture.1.block_attributes(), ["ip", "method", "user"]);
    set.iter().for_each(|it| fixture.1.remove(it));
    assert!(!fixture.is_blocked(&[("ip", "192.0.2.7")]));
    assert!(fixture.1.block_attributes().is_empty());
}

#[test]
fn the_longest_block_of_the_policy_gives_the_wait() {
    let mut fixture = Fixture::new(&spec(&["ip"]));
    for (policy, network, millis) in [(None, "10.0.0.1", 100), (Some("other"), "10.0.0.0/8", 900)] {
        let mut block = OverrideSpec::block().with_attributes(&[("ip", network)]);
        block.policy = policy.map(str::to_owned);
        block.lifetime = Some(Nanos::from_millis(millis));
        fixture.set(block);
    }
    let wait = |policy, now| fixture.wait(policy, &[("ip", "10.0.0.1")], now);
    assert_eq!(wait("default", 40), Some(Nanos::from_millis(60)));
    assert_eq!(wait("other", 40), Some(Nanos::from_millis(860)));
    assert_eq!(wait("default", 100), None);
}

#[test]
fn an_overridden_rule_equals_the_rule_configured_with_that_number() {
    let window = MINUTE;
    let buckets = [None, Some(3)].into_iter().flat_map(|size| {
        let (burst, queue) = (size.map(Amount::Fixed), size);
        [
            AlgorithmSpec::TokenBucket { window, burst },
            AlgorithmSpec::LeakyBucket { window, queue },
        ]
    });
    for algorithm in buckets.chain([AlgorithmSpec::SlidingLog { window }]) {
        for (units, priority) in [(0, "low"), (4, "low"), (1_000, "low"), (1_000, "high")] {
            let mut spec = spec(&[]);
            spec.algorithm = algorithm.clone();
            spec.set_aside = Some(SetAsideSpec {
                attribute: "priority".to_owned(),
                values: vec!["high".to_owned()],
                share: 0.25,
            });
            let (mut fixture, check) = (Fixture::new(&spec), &[("priority", priority)]);
            let old = fixture.applied(check).unwrap().rule;
            fixture.set(raise(units));
            spec.limit = Amount::Fixed(units);
            let mut expected = Fixture::new(&spec).applied(check).unwrap().rule;
            let ceiling = expected.algorithm.ceiling().max(old.algorithm.ceiling());
            expected.algorithm = expected.algorithm.with_ceiling(ceiling);
            assert_eq!(fixture.applied(check).unwrap().rule, expected);
        }
    }
}

#[test]
fn a_number_also_applies_to_an_unlimited_tier() {
    let mut spec = spec(&["user"]);
    spec.limit = Amount::Tiered(TierTable {
        attribute: "plan".to_owned(),
        values: vec![("gold".to_owned(), TierNumber::Unlimited)],
        default: TierNumber::Units(10),
    });
    let mut fixture = Fixture::new(&spec);
    fixture.set(raise(3).with_attributes(&[("user", "a")]));
    assert_eq!(
        fixture.capacity(&[("user", "a"), ("plan", "gold")]),
        Some(3)
    );
    assert_eq!(fixture.capacity(&[("user", "b"), ("plan", "gold")]), None);
}

#[test]
fn an_override_that_could_never_apply_is_refused_or_inactive() {
    let mut log = spec(&["ip"]);
    log.algorithm = AlgorithmSpec::SlidingLog { window: MINUTE };
    let mut fixture = Fixture::new(&log);
    assert!(fixture.refusal(raise(10_001)).contains("at most 10000"));
    let network = raise(5).with_attributes(&[("ip", "10.0.0.0/8")]);
    assert!(fixture.refusal(network).contains("only a block"));
    let names: Vec<_> = (0..257).map(|it| format!("a{it}")).collect();
    let block = |name: &String| OverrideSpec::block().with_attributes(&[(name, "x")]);
    let many = fixture.1.compile(names.iter().map(block).collect(), 0);
    assert!(many.unwrap_err().to_string().contains("at most 256"));

    let set = fixture.set(raise(5).with_attributes(&[("ip", "10.0.0.1")]));
    let mut reloaded = fixture.1.for_policies(Fixture::new(&spec(&["user"])).0);
    reloaded.insert(&set);
    assert_eq!(reloaded.inactive_count(), 1);
    assert!(
        reloaded
            .validate(&set)
            .unwrap_err()
            .wrong
            .contains("key has changed")
    );
    reloaded.remove(&set);
    assert_eq!(reloaded.inactive_count(), 0);
}

#[test]
fn a_block_that_needs_several_tables_counts_as_one_combination() {
    let mut fixture = Fixture::ignoring_case_by_policy(["user", "path"], &spec(&["ip"]));
    let block = |number| OverrideSpec::block().with_attributes(&[(&format!("a{number}"), "x")]);
    for number in 0..256 {
        fixture.set(block(number));
    }
    assert!(fixture.refusal(block(256)).contains("at most 256"));
    assert!(fixture.1.compile(vec![block(0)], 0).is_ok());
}

/// A credential and its short mask are in different tables, so nine credentials could fill 512.
#[test]
fn each_mix_of_credentials_and_short_masks_counts_as_a_combination() {
    let block = |mix: u32| {
        let value = |bit: u32| [SECRET, "***0001#fbaafe90"][(mix >> bit) as usize % 2].to_owned();
        let attributes = (0..9).map(|bit| (format!("token{bit}"), value(bit)));
        OverrideSpec {
            attributes: Some(attributes.collect()),
            ..OverrideSpec::block()
        }
    };
    let mut fixture = Fixture::new(&spec(&["ip"]));
    assert!(fixture.1.compile((0..257).map(block).collect(), 0).is_err());
    for mix in 0..256 {
        fixture.set(block(mix));
    }
    assert!(fixture.refusal(block(256)).contains("at most 256"));
}

#[test]
fn two_spellings_of_a_blocked_value_are_two_blocks() {
    let mut fixture = Fixture::new(&spec(&["user"]));
    let block = |user| OverrideSpec::block().with_attributes(&[("user", user)]);
    let blocks = ["Bob", "bob"].map(|user| fixture.set(block(user)));
    assert_ne!(blocks[0].id, blocks[1].id);
    for block in blocks {
        assert!(fixture.is_blocked(&[("user", "BOB")]));
        fixture.1.remove(&block);
    }
    assert!(!fixture.is_blocked(&[("user", "BOB")]));
}

fn routed(key: &[&str]) -> LimitSpec {
    let templates = ["/users/{id}/orders", "/{any}/{id}/*"];
    LimitSpec {
        matches: vec![vec![ConditionSpec::new("route", templates)]],
        ..spec(key)
    }
}

#[test]
fn a_block_on_a_route_attribute_reads_the_path() {
    let mut fixture = Fixture::new(&routed(&["route.id"]));
    for (block, blocked, admitted) in [
        (("route.id", "42"), "/users/42/orders", "/users/43/orders"),
        (("route.id", "42"), "/teams/42/a/b", "/42"),
        (("route.any", "users"), "/users/1/orders", "/teams/1/a"),
        (
            ("route", "/users/{id}/orders"),
            "/users/1/orders",
            "/users/1/a",
        ),
        (("route", "/{any}/{id}/*"), "/users/1/orders", "/users"),
    ] {
        let set = fixture.set(OverrideSpec::block().with_attributes(&[block]));
        assert_eq!(fixture.1.warnings(&set), [""; 0]);
        assert!(fixture.is_blocked(&[block]), "{block:?}");
        assert!(!fixture.is_blocked(&[("path", admitted)]), "{block:?}");
        let check = [("path", blocked)];
        let policy = ("other", fixture.0.policy("other").unwrap());
        let refusal = fixture
            .1
            .block_check(policy, &attributes(&check), 0, &entry())
            .unwrap();
        let reported: Vec<_> = refusal.limit.display_key(&attributes(&check)).collect();
        assert_eq!(reported, [(block.0, block.1.to_owned())]);
        fixture.1.remove(&set);
        assert!(fixture.1.block_attributes().is_empty());
    }
    let mut block = OverrideSpec::block().with_attributes(&[("route.id", "7")]);
    block.policy = Some("other".to_owned());
    fixture.set(block);
    let check = &[("path", "/users/7/orders")];
    assert!(fixture.wait("other", check, 0).is_some() && !fixture.is_blocked(check));
}

#[test]
fn a_value_selects_the_form_that_it_has_in_an_http_request() {
    for (name, written, in_request) in [
        (
            "header.authorization",
            "bearer  abc",
            ("header.authorization", "Bearer abc"),
        ),
        ("cookie.sid", "a%3Db", ("cookie.sid", "a=b")),
        ("host", "Ex.org:8080", ("host", "ex.org")),
        ("route.id", "josé", ("path", "/users/jos%C3%A9/orders")),
        ("route.id", "JOSE", ("path", "/users/Jose/orders")),
        ("path", "/a/%2A", ("path", "/a/*")),
    ] {
        let spec = if name == "route.id" {
            routed(&[name])
        } else {
            spec(&[name])
        };
        let mut fixture = Fixture::ignoring_case_of("path", &spec);
        for spec in [raise(50), OverrideSpec::block()] {
            fixture.set(spec.with_attributes(&[(name, written)]));
        }
        assert_eq!(fixture.capacity(&[in_request]), Some(50), "{written}");
        assert!(fixture.is_blocked(&[in_request]), "{written}");
    }
}

#[test]
fn a_clearly_invalid_value_is_rejected() {
    let cut = format!("{}…", "x".repeat(64));
    for (name, value, cause) in [
        ("path", "/admin/*", "no wildcards"),
        ("host", "*.ex.org", "no wildcards"),
        ("api_key", "***cdef", "incomplete mask"),
        ("api_key", "***cdef#fbaafe9", "incomplete mask"),
        ("user", &cut, "cut short"),
        ("path", "/a?token=hunter2", "credential in its query"),
    ] {
        for spec_of_key in [raise(50), OverrideSpec::block()] {
            let given = spec_of_key.with_attributes(&[(name, value)]);
            let refusal = Fixture::new(&spec(&[name])).refusal(given);
            assert!(refusal.contains(cause), "{value}: {refusal}");
        }
    }
}

#[test]
fn a_suspicious_block_gets_one_warning() {
    let mut fixture = Fixture::new(&routed(&["user", "api_key"]));
    for (name, value, cause) in [
        (
            "usr",
            "bob",
            Some("did you mean one of: api_key, path, route, user?"),
        ),
        ("route.typo", "1", Some("no limit uses")),
        ("route", "/users/42/orders", Some("no route template")),
        ("path", "/x?y=1", Some("no query")),
        ("host", "ex.org:8080", Some("every port")),
        ("user", "bot*", Some("not a wildcard")),
        ("user", "bob,", Some("copied from a report")),
        ("user", "***#fbaafe90", Some("not masked")),
        ("header.x-real-ip", "10.0.0.0/8", Some("only `ip`")),
        ("api_key", "sk-*", Some("not a wildcard")),
        ("api_key", "cdef#fbaafe90", Some("without its leading")),
        ("header.authorization", "bearer abc", Some("normalised")),
        ("header.authorization", "abc", Some("no scheme")),
        ("header.authorization", "Basic ann:pw", Some("Base64")),
        ("user", "mallory ", Some("white space")),
        ("api_key", "\u{a0}k", Some("white space")),
        ("user", "mal\u{200b}lory", Some("invisible")),
        ("user", "\"mallory\"", Some("in quotes")),
        ("header.authorization", "Bearer abc", None),
        ("api_key", "***cdef#fbaafe90", None),
        ("user", "bob", None),
        ("ip", "10.0.0.0/8", None),
        ("host", "[::1]", None),
        ("query.bot", "1", None),
    ] {
        let block = OverrideSpec::block().with_attributes(&[(name, value)]);
        let mut warnings = block.credential_warnings(&fixture.0);
        let set = fixture.set(block);
        warnings.extend(fixture.1.warnings(&set));
        assert_eq!(warnings.len(), cause.iter().len(), "{value}: {warnings:?}");
        assert!(
            cause.is_none_or(|it| warnings[0].contains(it)),
            "{warnings:?}"
        );
    }
    assert!(!fixture.is_blocked(&[("path", "/x")]));
}

#[test]
fn a_reload_that_folds_a_credential_differently_warns_until_it_is_undone() {
    let spec = spec(&["api_key"]);
    let mut fixture = Fixture::new(&spec);
    let blocks = [
        ("api_key", "K2"),
        ("header.x-api-key", "K2"),
        ("path", "/K2"),
    ];
    let blocks = blocks.map(|it| fixture.set(OverrideSpec::block().with_attributes(&[it])));
    let mut index = fixture.1;
    for (folded, stale) in [("api_key", 1), ("api_key", 1), ("path", 0), ("api_key", 1)] {
        let mut reloaded = index.for_policies(Fixture::ignoring_case_of(folded, &spec).0);
        blocks.iter().for_each(|it| reloaded.carry_over(it, &index));
        index = reloaded;
        assert_eq!(index.stale_mask_count(), stale);
        assert_eq!(index.warnings(&blocks[0]).len(), stale);
    }
    index.remove(&blocks[0]);
    assert_eq!(index.stale_mask_count(), 0);
}

#[test]
fn a_query_is_masked_from_its_first_credential_on() {
    let fixture = Fixture::new(&spec(&["url.query"]));
    let limit = fixture.0.policy("default").unwrap().limit("l").unwrap();
    let mut subjects = std::collections::BTreeSet::new();
    for (query, head) in [
        ("api_key=xyz", "api_key="),
        ("api_key=xyz&a=1", "api_key="),
        ("api_key=&xyz", "api_key="),
        ("api_key=?xyz", "api_key="),
        ("a=b=c&pwd=xyz", "a=b=c&pwd="),
        ("n=/a?b=1&api_key=xyz", "n=/a?b=1&api_key="),
        ("n=/a?token=xyz", "n=/a?token="),
        ("token=1234567890123456&pwd=xyz", "token="),
    ] {
        let given = attributes(&[("url.query", query)]);
        let subject = limit.subject(&given);
        assert_eq!(subject.split_once("***#").unwrap().0, head);
        assert!(!subject.contains("xyz"), "{subject}");
        assert_eq!(limit.display_value("url.query", query), subject);

        let mut pasted = attributes(&[("url.query", &subject)]);
        pasted.accept_masks();
        assert_eq!(limit.masked_attribute(&pasted), Some("url.query"));
        assert_eq!(limit.alias_of(&pasted), limit.alias_of(&given));
        assert!(subjects.insert(subject.clone()));
    }
    for query in ["page=2", "page=2&token="] {
        assert_eq!(limit.display_value("url.query", query), query);
    }
}

#[test]
fn of_two_forms_of_a_key_the_later_applies_even_within_a_millisecond() {
    for number in 0..20 {
        let secret = format!("{SECRET}{number}");
        let key = &[("api_key", secret.as_str())];
        let mut fixture = Fixture::new(&spec(&["api_key"]));
        let limit = fixture.0.policy("default").unwrap().limit("l").unwrap();
        let mask = limit.display_value("api_key", &secret);
        let batch = vec![
            raise(50).with_attributes(key),
            raise(3).with_attributes(&[("api_key", &mask)]),
        ];
        for entry in fixture.1.compile(batch, 0).unwrap() {
            fixture.1.insert(&Arc::new(entry));
        }
        assert_eq!(fixture.capacity(key), Some(3));
        fixture.set(raise(7).with_attributes(key));
        assert_eq!(fixture.capacity(key), Some(7));
    }
}
