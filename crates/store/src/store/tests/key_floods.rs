//! P7: a flood of keys resets no quota, ban or permit.

use std::ops::RangeInclusive;

use tollgate_limit::{Ban, CalendarUnit, Enforcement, LimitId, LimitWorth, TimeZone};

use super::*;

const DAY: u64 = 86_400;
const QUOTA: LimitId = LimitId(10);
const BANS: LimitId = LimitId(11);
const PERMITS: LimitId = LimitId(12);
const LOGINS: LimitId = LimitId(13);
const BY_ADDRESS: [LimitId; 3] = [LimitId(20), LimitId(21), LimitId(22)];
const SHADOW: [LimitId; 2] = [LimitId(30), LimitId(31)];

fn monthly(limit: u64) -> Rule {
    let alignment = Alignment::Calendar(CalendarUnit::Month, TimeZone::utc());
    Rule::new(Algorithm::FixedWindow(FixedWindow::new(limit, alignment)))
}

fn sliding(limit: u64, seconds: u64) -> Rule {
    rule(limit, seconds, 10)
}

fn three_limits() -> Vec<(LimitId, Rule)> {
    BY_ADDRESS
        .into_iter()
        .zip([60, 600, 3_600].map(|seconds| sliding(100, seconds)))
        .collect()
}

fn shadow_limits(seconds: [u64; 2]) -> Vec<(LimitId, Rule)> {
    let enforcement = Enforcement::Shadow;
    SHADOW
        .into_iter()
        .zip(seconds.map(|seconds| Rule {
            enforcement,
            ..sliding(100, seconds)
        }))
        .collect()
}

/// A store, and the counters that it must keep.
struct Site {
    store: Store,
    kept: Vec<CounterRequest>,
    random: u64,
}

impl Site {
    fn new(mebibytes: u64) -> Self {
        Self {
            store: Self::store(1, mebibytes),
            kept: Vec::new(),
            random: 0,
        }
    }

    fn store(writer: u64, mebibytes: u64) -> Store {
        let store = sized_store_of(writer, mebibytes * MEBIBYTE);
        let by_address = BY_ADDRESS
            .into_iter()
            .chain([BANS])
            .map(|limit| (limit, LimitWorth::Low));
        store.set_limit_worths(
            by_address
                .chain(SHADOW.map(|limit| (limit, LimitWorth::Shadow)))
                .collect(),
        );
        store
    }

    fn draw(&mut self, range: RangeInclusive<u64>) -> u64 {
        range.start() + split_mix(&mut self.random) % (range.end() - range.start() + 1)
    }

    fn charge(&mut self, limit: LimitId, rule: Rule, cost: u64) -> CounterRequest {
        let request = request(
            key(split_mix(&mut self.random)).with_limit(limit),
            rule,
            cost,
        );
        assert!(self.store.decide(NOW, &request, Mode::Consume).is_allowed());
        if rule.ban.is_some() {
            self.store.adjust(NOW, &request, Change::Failure);
        }
        request
    }

    fn with(mut self, keys: u64, limit: LimitId, rule: Rule, units: RangeInclusive<u64>) -> Self {
        for _ in 0..keys {
            let cost = self.draw(units.clone());
            let request = self.charge(limit, rule, cost);
            self.kept.push(request);
        }
        self
    }

    fn with_quotas(self, keys: u64, units: RangeInclusive<u64>) -> Self {
        self.with(keys, QUOTA, monthly(1_000), units)
    }

    fn with_bans(self, keys: u64) -> Self {
        let length = minutes(DAY / 60);
        let ban = Some(Ban {
            length,
            escalation: 1_000,
            longest: length,
        });
        self.with(
            keys,
            BANS,
            Rule {
                ban,
                ..sliding_log(1, 600)
            },
            1..=1,
        )
    }

    fn with_permits(self, limit: LimitId) -> Self {
        let permits = Concurrency {
            limit: 50,
            ttl: window(3_600_000),
        };
        self.with(300, limit, Algorithm::Concurrency(permits).into(), 1..=1)
    }

    fn flood(mut self, keys: u64, limits: &[(LimitId, Rule)], cost: u64) -> Self {
        for _ in 0..keys {
            for (limit, rule) in limits {
                self.charge(*limit, *rule, cost);
            }
        }
        self
    }

    #[track_caller]
    fn assert_kept(&self) {
        let is_lost = |request: &&CounterRequest| match request.rule.ban {
            Some(_) => {
                self.store.decide(NOW, request, Mode::Peek).outcome
                    != Outcome::Refuse(Reason::Banned)
            }
            None => used(&self.store, request) != request.cost.units(),
        };
        let (stats, memory) = (self.store.stats(), self.store.memory_by_limit());
        assert_eq!(self.kept.iter().filter(is_lost).count(), 0, "{memory:?}");
        assert!(
            stats.evicted + stats.evicted_at_limit > 0 && stats.bytes <= stats.max_bytes,
            "{stats:?}"
        );
    }
}

#[test]
fn the_markers_of_distinct_values_are_evicted_first() {
    Site::new(16)
        .with(60_000, BY_ADDRESS[0], sliding(10, 600), 1..=1)
        .flood(
            120_000,
            &[(LimitId::DISTINCT_VALUES, sliding_log(1, 600))],
            1,
        )
        .assert_kept();
}

#[test]
fn quotas_outlast_three_limits_by_address() {
    Site::new(16)
        .with_quotas(65_000, 20..=1_000)
        .flood(40_000, &three_limits(), 1)
        .assert_kept();
}

#[test]
#[ignore = "slow"]
fn bans_outlast_three_limits_by_address() {
    Site::new(16)
        .with_bans(50_000)
        .flood(40_000, &three_limits(), 1)
        .assert_kept();
}

#[test]
#[ignore = "slow"]
fn quotas_outlast_a_flood_however_many_there_are() {
    for (quotas, units, addresses, rule) in [
        (110_000, 1_000..=1_000, 100_000, per_minute(100)),
        (20_000, 2..=20, 130_000, per_minute(100)),
        (110_000, 2..=20, 100_000, sliding(1_000, DAY)),
    ] {
        Site::new(16)
            .with_quotas(quotas, units)
            .flood(addresses, &[(BY_ADDRESS[0], rule)], 1)
            .assert_kept();
    }
}

#[test]
#[ignore = "slow"]
fn quotas_and_permits_outlast_login_names() {
    let site = Site::new(16)
        .with_quotas(110_000, 2..=20)
        .with_permits(PERMITS);
    site.flood(100_000, &[(LOGINS, sliding(5, 900))], 1)
        .assert_kept();
}

#[test]
#[ignore = "slow"]
fn invented_keys_of_a_free_tier_evict_only_each_other() {
    let site = Site::new(16)
        .with(2_000, QUOTA, monthly(1_000_000), 1_000..=20_000)
        .with_permits(PERMITS);
    let site = site.with(20_000, LOGINS, sliding(5, 900), 1..=5);
    site.flood(220_000, &[(QUOTA, monthly(100))], 1)
        .assert_kept();
}

#[test]
#[ignore = "slow"]
fn quotas_outlast_the_counters_of_a_removed_limit() {
    let removed = [(LimitId::configured("site", "removed"), sliding(100, DAY))];
    let site = Site::new(16).with_quotas(87_500, 2..=20);
    site.flood(60_000, &removed, 2).assert_kept();
}

/// Inline limits share one id, and so do the counters that 0.6.0 saved.
#[test]
#[ignore = "slow"]
fn quotas_and_permits_outlast_a_flood_without_an_id_of_their_own() {
    for (limit, quotas, flood) in [
        (QUOTA, 2_000, vec![(QUOTA, per_minute(20))]),
        (LimitId::UNKNOWN, 65_000, three_limits()),
    ] {
        let site = Site::new(16)
            .with(quotas, limit, monthly(1_000), 2..=100)
            .with_permits(limit);
        site.flood(130_000, &flood, 1).assert_kept();
    }
}

#[test]
#[ignore = "slow"]
fn shadow_counters_are_evicted_first() {
    for seconds in [DAY, 60] {
        let site = Site::new(32).with(76_000, QUOTA, sliding(5, seconds), 5..=5);
        site.flood(80_000, &shadow_limits([60, 3_600]), 1)
            .assert_kept();
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_keeps_quotas_and_bans_in_a_flood() {
    let mut site = Site::new(256)
        .with_quotas(50_000, 2..=1_000)
        .with_bans(10_000)
        .flood(40_000, &three_limits(), 1);
    let series = exported(&site.store, NOW, &SlotSet::all());
    site.store = Site::store(2, 16);
    site.store.close(&SlotSet::all());
    merge_all(&site.store, NOW, &series);
    site.assert_kept();
}

/// The manual's rule: quotas and bans take under 70% of the budget without its overhead.
#[test]
#[ignore = "long tier"]
fn random_floods_reset_no_quota_or_ban() {
    for seed in 0..15 {
        let mebibytes = [16, 32, 16, 64][usize::try_from(seed % 4).unwrap()];
        let capacity = mebibytes * MEBIBYTE - StoreConfig::OVERHEAD_BYTES;
        let mut site = Site {
            random: seed << 32,
            ..Site::new(mebibytes)
        }
        .with_permits(PERMITS);
        let percent = site.draw(5..=200).min(69);
        let ban_percent = site.draw(0..=60);
        let rule = [
            monthly(1_000),
            sliding(1_000, DAY),
            token_bucket(1_000, 7 * DAY, 1_000),
        ][usize::try_from(seed % 3).unwrap()];
        while site.store.lasting_bytes() as u64 * 100 < percent * capacity {
            assert!(!site.store.budget.is_nearly_full(), "seed {seed}");
            site = site
                .with(100 - ban_percent, QUOTA, rule, 2..=1_000)
                .with_bans(ban_percent);
        }
        let (limits, cost) = match seed % 5 {
            0 => (three_limits(), site.draw(1..=100)),
            1 => (vec![(BY_ADDRESS[0], sliding(3, DAY))], site.draw(1..=3)),
            2 => (vec![(LOGINS, sliding(2, 900))], site.draw(1..=2)),
            3 => (shadow_limits([60, DAY]), site.draw(1..=100)),
            _ => (vec![(QUOTA, rule)], 1),
        };
        site.flood(13_000 * mebibytes / limits.len() as u64, &limits, cost)
            .assert_kept();
    }
}
