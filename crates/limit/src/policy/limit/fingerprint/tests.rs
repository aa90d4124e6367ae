//! Pins the text that fingerprints hash. If a test fails, restore the text, and keep the value.

use std::sync::Arc;

use super::{Networks, options};
use crate::{
    AlgorithmSpec, Amount, AmountSource, BanSpec, CalendarUnit, ConditionSpec, CostSpec, Limit,
    LimitSpec, Minority, Nanos, NetworkList, Policies, StartSpec, StatusSpec, TierNumber,
    TierTable, parse_network,
    policy::tests::{HASH_KEY, spec},
};

const MINUTE: Nanos = Nanos::from_millis(60_000);

fn bucket(name: &str, limit: Amount, burst: Option<Amount>) -> LimitSpec {
    let window = MINUTE;
    LimitSpec::new(name, limit, AlgorithmSpec::TokenBucket { window, burst })
}

fn by_plan() -> TierTable {
    TierTable {
        attribute: "plan".to_owned(),
        values: vec![("pro".to_owned(), TierNumber::Units(3))],
        default: TierNumber::Units(1),
    }
}

fn listed_address() -> Vec<ConditionSpec> {
    let networks = ["10.0.0.0/8", "192.0.2.1"].map(|text| parse_network(text).unwrap());
    vec![ConditionSpec {
        attribute: "ip".to_owned(),
        values: Vec::new(),
        network_lists: vec![Arc::new(NetworkList::new(networks.into()))],
    }]
}

/// Limits with the settings whose text differs in form from the spec.
fn limits() -> [LimitSpec; 4] {
    let quota = Amount::FromAttribute(AmountSource {
        attribute: "quota".to_owned(),
        default: 5,
        max: 9,
    });
    let tiered = || Amount::Tiered(by_plan());
    let path = || vec![ConditionSpec::new("path", ["/a"])];
    let month = AlgorithmSpec::CalendarWindow {
        unit: CalendarUnit::Month,
        time_zone: None,
    };
    [
        LimitSpec {
            matches: vec![listed_address()],
            cost: CostSpec::Tiered(by_plan()),
            ban: Some(BanSpec {
                length: MINUTE,
                escalate: 1.0,
                longest: None,
                after: Some(2),
                within: Some(MINUTE),
            }),
            minority: Some(Minority::Fallback),
            ..bucket("a", quota.clone(), Some(quota))
        },
        LimitSpec {
            matches: vec![path(), listed_address()],
            fair_by: Some(vec!["tenant".to_owned()]),
            fair_weight: Some(tiered()),
            refusal_message: Some("Slow down.".to_owned()),
            ..bucket("b", tiered(), Some(tiered()))
        },
        LimitSpec {
            except: vec![listed_address()],
            starts: StartSpec {
                attribute: Some("day".to_owned()),
                default: Some("15".to_owned()),
            },
            statuses: Some(vec![StatusSpec {
                status: 404,
                matches: vec![listed_address()],
                except: vec![path()],
                distinct: Some("path".to_owned()),
            }]),
            ..LimitSpec::new("c", Amount::Fixed(5), month)
        },
        LimitSpec {
            minority: Some(Minority::Decide),
            ..bucket("d", Amount::Fixed(5), None)
        },
    ]
}

#[test]
fn the_fingerprint_is_that_of_0_10_0() {
    let mut policies = Policies::new();
    for spec in limits() {
        let limit = Limit::new("default", spec, &HASH_KEY).unwrap();
        policies.add("default", limit).unwrap();
    }
    assert_eq!(policies.fingerprint(), 0x8360_feb6_647f_5698);
}

#[test]
fn a_setting_at_its_default_adds_no_text() {
    let spec = LimitSpec {
        absent: vec!["a".to_owned()],
        ..spec("n", &[])
    };
    let rules = format!("{:?}", spec.attribute_rules);
    let expected = format!(
        "LimitOptions {{ except: [], absent: [\"a\"], rules: {rules}, falls_back_in_minority: false }}"
    );
    assert_eq!(options(&spec, Networks::Listed).to_string(), expected);
}
