//! Sends tenants' checks to random nodes, and compares what they get with their weighted max-min shares.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{Call, Nanos};
use tollgate_node::Node;
use tollgate_sim::rig::{Rig, ask::request};

use crate::asking::{cost, receipt, settling};

const SETTLE_AFTER: Duration = Duration::from_secs(5);

/// Tenants that behave alike. Their checks arrive as a Poisson process.
#[derive(Clone, Debug)]
pub(super) struct Group {
    /// Each tenant's demand, as a multiple of the whole limit.
    pub(super) demand: f64,
    pub(super) tenants: u32,
    pub(super) weight: u32,
    pub(super) begins: f64,
    pub(super) obeys_retry_after: bool,
    /// Each check draws one of these.
    pub(super) calls: Arc<[ModelCall]>,
}

/// If the two costs differ, the check is a reservation, which a random node settles.
#[derive(Clone, Copy, Debug)]
pub(super) struct ModelCall {
    pub(super) estimate: u64,
    pub(super) actual: u64,
}

pub(super) fn group(tenants: u32, demand: f64) -> Group {
    Group {
        demand,
        tenants,
        weight: 1,
        begins: 0.0,
        obeys_retry_after: false,
        calls: [ModelCall {
            estimate: 1,
            actual: 1,
        }]
        .into(),
    }
}

pub(super) fn mean_cost(calls: &[ModelCall]) -> f64 {
    calls.iter().map(|call| call.actual as f64).sum::<f64>() / calls.len() as f64
}

/// One check. Times are seconds since the load began.
#[derive(Clone, Copy, Debug, Default)]
struct Record {
    at: f64,
    group: usize,
    tenant: u32,
    units: f64,
    retry_after: Option<Nanos>,
    is_admitted: bool,
    is_degraded: bool,
}

#[derive(Debug)]
pub(super) struct Log {
    /// The limit, in units per second.
    rate: f64,
    groups: Vec<Group>,
    records: Vec<Record>,
}

/// What a tenant has requested, received and deserved.
#[derive(Clone, Copy, Debug, Default)]
struct Account {
    demand: f64,
    admitted: f64,
    weight: f64,
    ideal: f64,
}

impl Log {
    pub(super) async fn record(
        rig: &Rig,
        seed: u64,
        rate: f64,
        groups: &[Group],
        seconds: f64,
    ) -> Self {
        let senders = groups.iter().enumerate().map(|(index, group)| {
            let random = StdRng::seed_from_u64(seed << 8 | index as u64);
            send(rig.clone(), random, index, group.clone(), rate, seconds)
        });
        let mut records = senders.collect::<JoinSet<_>>().join_all().await.concat();
        records.sort_by(|one, other| one.at.total_cmp(&other.at));
        Self {
            rate,
            groups: groups.into(),
            records,
        }
    }

    /// The most that any interval has admitted beyond the rate, without degraded admissions.
    pub(super) fn largest_burst(&self) -> f64 {
        let mut empty_at = 0.0_f64;
        let admitted = self
            .records
            .iter()
            .filter(|record| record.is_admitted && !record.is_degraded);
        let levels = admitted.map(|record| {
            empty_at = empty_at.max(record.at) + record.units / self.rate;
            (empty_at - record.at) * self.rate
        });
        levels.fold(0.0, f64::max)
    }

    /// Asserts that each tenant got a percentage of its ideal share within its group's range, and that 97% of what could
    /// be used was used. A group of over 100 tenants counts as one.
    #[track_caller]
    pub(super) fn assert_shares(&self, period: Range<f64>, expected: &[Range<f64>]) {
        self.assert_shares_and_use(period, expected, 97.0);
    }

    #[track_caller]
    pub(super) fn assert_shares_and_use(
        &self,
        period: Range<f64>,
        expected: &[Range<f64>],
        min_utilisation: f64,
    ) {
        let accounts = self.accounts(&period);
        let percent = |accounts: &[Account]| {
            100.0 * accounts.iter().map(|account| account.admitted).sum::<f64>()
                / accounts.iter().map(|account| account.ideal).sum::<f64>()
        };
        let mut found = Vec::new();
        for index in 0..self.groups.len() {
            let own: Vec<_> = accounts
                .range((index, 0)..(index + 1, 0))
                .map(|(_, account)| *account)
                .collect();
            let together = if own.len() > 100 { own.len() } else { 1 };
            found.push(own.chunks(together).map(percent).collect::<Vec<_>>());
        }
        let utilisation = percent(&Vec::from_iter(accounts.into_values()));
        println!("{period:?} s: utilisation {utilisation:.1}%, of ideal {found:.0?}");
        assert_eq!(found.len(), expected.len());
        for (percents, range) in found.iter().zip(expected) {
            assert!(
                !percents.is_empty() && percents.iter().all(|percent| range.contains(percent)),
                "{percents:?} is not in {range:?}"
            );
        }
        assert!(utilisation >= min_utilisation, "{utilisation}");
    }

    fn accounts(&self, period: &Range<f64>) -> BTreeMap<(usize, u32), Account> {
        let mut accounts = BTreeMap::<_, Account>::new();
        for record in self
            .records
            .iter()
            .filter(|record| period.contains(&record.at))
        {
            let account = accounts.entry((record.group, record.tenant)).or_default();
            let group = &self.groups[record.group];
            account.weight = group.weight.into();
            account.demand += if group.obeys_retry_after {
                f64::INFINITY
            } else {
                record.units
            };
            account.admitted += if record.is_admitted {
                record.units
            } else {
                0.0
            };
        }
        let mut by_demand: Vec<_> = accounts.values_mut().collect();
        by_demand.sort_by(|one, other| {
            (one.demand / one.weight).total_cmp(&(other.demand / other.weight))
        });
        let mut capacity = self.rate * (period.end - period.start);
        let mut weights: f64 = by_demand.iter().map(|account| account.weight).sum();
        for account in by_demand {
            account.ideal = account.demand.min(capacity * account.weight / weights);
            capacity -= account.ideal;
            weights -= account.weight;
        }
        accounts
    }
}

async fn send(
    rig: Rig,
    mut random: StdRng,
    index: usize,
    group: Group,
    rate: f64,
    seconds: f64,
) -> Vec<Record> {
    let origin = rig.network().now();
    let elapsed = || rig.network().now().saturating_sub(origin).as_secs_f64();
    let mean_gap = mean_cost(&group.calls) / (group.demand * f64::from(group.tenants) * rate);
    let mut records = Vec::new();
    let mut checks = JoinSet::new();
    let mut due = group.begins;
    while due < seconds {
        if due > elapsed() {
            sleep(Duration::from_secs_f64(due - elapsed())).await;
        }
        let entries = rig.entries();
        let nodes = [(); 2].map(|()| {
            rig.node(entries[random.random_range(0..entries.len())])
                .unwrap()
        });
        let record = Record {
            at: elapsed(),
            group: index,
            tenant: random.random_range(0..group.tenants),
            ..Record::default()
        };
        let call = group.calls[random.random_range(0..group.calls.len())];
        checks.spawn(check(nodes, record, group.weight, call));
        if group.obeys_retry_after {
            let record = checks.join_next().await.unwrap().unwrap();
            due = elapsed()
                + record
                    .retry_after
                    .map_or(0.0, |wait| wait.ceil_seconds().max(1) as f64);
            records.push(record);
        }
        records.extend(std::iter::from_fn(|| checks.try_join_next()).map(Result::unwrap));
        due -= mean_gap * (1.0 - random.random::<f64>()).ln();
    }
    records.extend(checks.join_all().await);
    records
}

async fn check(
    [entry, other]: [Arc<Node>; 2],
    record: Record,
    weight: u32,
    call: ModelCall,
) -> Record {
    let tenant = format!("{}-{}", record.group, record.tenant);
    let weight = weight.to_string();
    let values = [("budget", "b"), ("tenant", &tenant), ("weight", &weight)];
    let is_estimate = call.estimate != call.actual;
    let kind = if is_estimate {
        Call::Reserve
    } else {
        Call::Check
    };
    let checked = entry.check(
        entry.now(),
        &request(kind, &values, cost(call.estimate)).unwrap(),
    );
    let decision = checked.unwrap().resolve().await;
    let is_admitted = decision.is_allowed();
    if is_admitted && is_estimate {
        let receipt = receipt(&entry, &decision);
        sleep(SETTLE_AFTER).await;
        other
            .actions()
            .act(other.now(), receipt, settling(call.actual))
            .await
            .unwrap();
    }
    Record {
        units: call.actual as f64,
        retry_after: decision.limits[0]
            .verdict
            .retry_after
            .filter(|_| !is_admitted),
        is_admitted,
        is_degraded: decision.is_degraded(),
        ..record
    }
}
