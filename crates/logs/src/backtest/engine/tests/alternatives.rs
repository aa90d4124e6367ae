//! The alternatives, compared with backtests of the edited policies.

use proptest::{collection::vec, prelude::*, sample::select};
use tollgate_limit::{
    AlgorithmSpec, Amount, BanSpec, ConditionSpec, Cost, Counted, LimitSpec, Nanos, StatusSpec,
    TierNumber, TierTable,
};

use super::{Engine, Outcome, Plans, decisions, engine};
use crate::backtest::alternatives::Alternatives;

const WINDOW: Nanos = Nanos::from_millis(10_000);

/// A limit of a generated policy.
#[derive(Clone, Debug)]
struct Draft {
    units: u64,
    algorithm: AlgorithmSpec,
    feature: Feature,
    key: Option<&'static str>,
    /// The only page that it matches.
    page: Option<&'static str>,
    is_shadow: bool,
}

#[derive(Clone, Copy, Debug)]
enum Feature {
    Plain,
    Tiers,
    Refunds,
    FairShares,
    BanForRefusals,
    BanForFailures,
    BanForStatuses,
    DistinctStatuses,
}

#[derive(Clone, Debug)]
struct Row {
    millis_since_previous: u64,
    user: &'static str,
    team: &'static str,
    page: &'static str,
    status: &'static str,
    cost: u64,
}

impl Draft {
    const fn per_user(units: u64) -> Self {
        Self {
            units,
            algorithm: AlgorithmSpec::SlidingLog { window: WINDOW },
            feature: Feature::Plain,
            key: Some("user"),
            page: None,
            is_shadow: false,
        }
    }

    fn spec(&self, name: &str, scale: fn(u64) -> u64) -> LimitSpec {
        let limit = Amount::Fixed(scale(self.units));
        let mut spec = LimitSpec::new(name, limit, self.algorithm.clone());
        spec.key = Vec::from_iter(self.key.map(str::to_owned));
        spec.matches = Vec::from_iter(
            self.page
                .map(|page| vec![ConditionSpec::new("page", [page])]),
        );
        spec.shadow = self.is_shadow;
        let ban = |after| BanSpec {
            length: Nanos::from_millis(4_000),
            escalate: 2.0,
            longest: Some(Nanos::from_millis(20_000)),
            after,
            within: None,
        };
        let not_found = |distinct: Option<&str>| StatusSpec {
            status: 404,
            distinct: distinct.map(str::to_owned),
            ..StatusSpec::default()
        };
        match self.feature {
            Feature::Plain => {}
            Feature::Tiers => {
                spec.limit = Amount::Tiered(TierTable {
                    attribute: "team".to_owned(),
                    values: vec![("red".to_owned(), TierNumber::Units(scale(self.units * 2)))],
                    default: TierNumber::Units(scale(self.units)),
                });
            }
            Feature::Refunds => spec.refund_statuses = Some(vec!["5xx".to_owned()]),
            Feature::FairShares => {
                spec.algorithm = AlgorithmSpec::TokenBucket {
                    window: WINDOW,
                    burst: None,
                };
                spec.fair_by = Some(vec!["page".to_owned()]);
            }
            Feature::BanForRefusals => spec.ban = Some(ban(Some(3))),
            Feature::BanForFailures => {
                spec.count = Counted::Failures;
                spec.ban = Some(ban(None));
            }
            Feature::BanForStatuses => {
                spec.statuses = Some(vec![not_found(None)]);
                spec.ban = Some(ban(None));
            }
            Feature::DistinctStatuses => spec.statuses = Some(vec![not_found(Some("page"))]),
        }
        // A leaky bucket cannot wait for a response.
        if matches!(spec.algorithm, AlgorithmSpec::LeakyBucket { .. })
            && (spec.statuses.is_some()
                || spec.refund_statuses.is_some()
                || spec.count == Counted::Failures)
        {
            spec.algorithm = AlgorithmSpec::SlidingLog { window: WINDOW };
        }
        spec
    }
}

fn drafts() -> impl Strategy<Value = Draft> {
    let window = WINDOW;
    let algorithms = select(vec![
        AlgorithmSpec::SlidingWindow { window, slices: 5 },
        AlgorithmSpec::SlidingLog { window },
        AlgorithmSpec::FixedWindow { window },
        AlgorithmSpec::TokenBucket {
            window,
            burst: None,
        },
        AlgorithmSpec::LeakyBucket {
            window,
            queue: None,
        },
    ]);
    let features = select(vec![
        Feature::Plain,
        Feature::Tiers,
        Feature::Refunds,
        Feature::FairShares,
        Feature::BanForRefusals,
        Feature::BanForFailures,
        Feature::BanForStatuses,
        Feature::DistinctStatuses,
    ]);
    let keys = select(vec![None, Some("user"), Some("team")]);
    let pages = select(vec![None, None, Some("a"), Some("b")]);
    (
        1_u64..16,
        algorithms,
        features,
        keys,
        pages,
        prop::bool::weighted(0.25),
    )
        .prop_map(|(units, algorithm, feature, key, page, is_shadow)| Draft {
            units,
            algorithm,
            feature,
            key,
            page,
            is_shadow,
        })
}

fn rows() -> impl Strategy<Value = Row> {
    (
        prop_oneof![30 => 0_u64..600, 1 => 5_000_u64..30_000],
        select(vec!["ann", "ann", "bob", "eve", ""]),
        select(vec!["red", "blue"]),
        select(vec!["a", "a", "b", "c"]),
        select(vec!["200", "401", "404", "404", "500"]),
        select(vec![1, 1, 1, 1, 2, 5]),
    )
        .prop_map(
            |(millis_since_previous, user, team, page, status, cost)| Row {
                millis_since_previous,
                user,
                team,
                page,
                status,
                cost,
            },
        )
}

/// An engine for a policy in which the limit number `scaled` is scaled.
fn edited(drafts: &[Draft], scaled: usize, scale: fn(u64) -> u64) -> (Engine, Plans) {
    let (mut engine, plans) = engine(drafts.iter().enumerate().map(|(number, draft)| {
        let scale = if number == scaled {
            scale
        } else {
            |units| units
        };
        ("p", draft.spec(&format!("l{number}"), scale))
    }));
    engine.failure_statuses = vec![401];
    (engine, plans)
}

fn unedited(drafts: &[Draft]) -> (Engine, Plans) {
    edited(drafts, 0, |units| units)
}

fn check((engine, plans): &(Engine, Plans), now: Nanos, row: &Row) -> Vec<Outcome> {
    let mut values = Vec::from_iter(plans.wanted.iter().map(|field| match field.name.as_str() {
        "user" => row.user,
        "team" => row.team,
        "page" => row.page,
        _ => "",
    }));
    values.extend(["", "", row.status, "", ""]);
    let request = (&values[..], Cost::new(row.cost).unwrap());
    let mut outcomes = Vec::new();
    engine
        .check(&plans.plans[0], now, request, &mut outcomes)
        .unwrap();
    outcomes
}

/// Compares each decision of the real run and of every alternative with that of a separate engine.
fn assert_exact(drafts: &[Draft], rows: &[Row], drops_idle_forks: bool) {
    let alone = |(mut engine, plans): (Engine, Plans)| {
        engine.skips_alternatives = true;
        (engine, plans)
    };
    let scales: [fn(u64) -> u64; 2] = [|units| units.div_ceil(2), |units| units * 2];
    let tested = unedited(drafts);
    let real = alone(unedited(drafts));
    let alternatives = Vec::from_iter(
        (0..drafts.len()).map(|limit| scales.map(|scale| alone(edited(drafts, limit, scale)))),
    );
    let mut now = Nanos::from_millis(1_700_000_000_000);
    for (line, row) in rows.iter().enumerate() {
        now = now.saturating_add(Nanos::from_millis(row.millis_since_previous));
        if drops_idle_forks {
            tested.0.alternatives.drop_idle_forks(&tested.0.store, now);
        }
        let outcomes = check(&tested, now, row);
        assert_eq!(decisions(&outcomes), decisions(&check(&real, now, row)));
        for (limit, pair) in alternatives.iter().enumerate() {
            let expected = pair.each_ref().map(|alternative| {
                decisions(&check(alternative, now, row)).contains(&(limit, false))
            });
            let outcome = outcomes.iter().find(|outcome| outcome.limit == limit);
            let refused = outcome.map_or([false; 2], |outcome| outcome.refused_if_scaled);
            assert_eq!(refused, expected, "limit {limit}, row {line}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_alternative_decides_as_the_edited_policy(
        drafts in vec(drafts(), 2..6),
        rows in vec(rows(), 1..200),
        drops_idle_forks: bool,
    ) {
        assert_exact(&drafts, &rows, drops_idle_forks);
    }
}

const fn request(user: &'static str, page: &'static str) -> Row {
    Row {
        millis_since_previous: 0,
        user,
        team: "",
        page,
        status: "200",
        cost: 1,
    }
}

/// Half the first limit refuses before the second is asked, so only the real run counts refusals and bans.
#[test]
fn an_alternative_forks_if_it_refuses_by_another_kind_of_limit() {
    let drafts = [
        Draft {
            feature: Feature::DistinctStatuses,
            ..Draft::per_user(2)
        },
        Draft {
            feature: Feature::BanForRefusals,
            ..Draft::per_user(1)
        },
    ];
    let rows = [0, 9_000, 0, 0, 2_000, 0].map(|millis_since_previous| Row {
        millis_since_previous,
        status: "404",
        ..request("ann", "a")
    });
    assert_exact(&drafts, &rows, false);
}

#[test]
fn an_alternative_copies_only_the_counters_that_differ() {
    let mut drafts = vec![Draft::per_user(100); 64];
    for route in &mut drafts[1..] {
        route.page = Some("other");
    }
    drafts[63] = Draft {
        page: Some("a"),
        ..Draft::per_user(2)
    };
    let tested = unedited(&drafts);
    check(&tested, Nanos::ZERO, &request("ann", "a"));
    assert_eq!(
        tested.0.alternative_stats().keys,
        4,
        "two sizes of two limits"
    );
    let outcomes = check(&tested, Nanos::ZERO, &request("ann", "a"));
    assert_eq!(outcomes[1].refused_if_scaled, [true, false]);
    assert_eq!(
        tested.0.alternative_stats().keys,
        5,
        "half the route forks the site-wide limit"
    );
}

#[test]
fn a_full_list_of_forks_evicts_only_if_too_few_are_idle() {
    let evicted = |millis_between_users: u64| {
        let mut tested = unedited(&[Draft::per_user(100), Draft::per_user(2)]);
        tested.0.alternatives = Alternatives::new(8);
        for (number, user) in (0..).zip("a b c d e f g h i j k l".split(' ')) {
            let now = Nanos::from_millis(number * millis_between_users);
            check(&tested, now, &request(user, ""));
            check(&tested, now, &request(user, ""));
        }
        tested.0.alternative_stats().evicted
    };
    assert_eq!(evicted(60_000), 0);
    assert_eq!(evicted(0), 4);
}
