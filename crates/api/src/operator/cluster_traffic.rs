//! Adds the members' traffic snapshots up into the body of `GET /v1/cluster/traffic`.

mod shadow;

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};
use tollgate_wire::peer::{CheckCounts, KeyCounts, TrafficSnapshot};
use utoipa::ToSchema;

pub use self::shadow::{EnforcedBody, WouldRefuseBody};
use super::MemberTraffic;

/// The most keys in each list.
const MAX_KEYS: usize = 20;
/// Rates are averaged over at least this time, so that a node's first check is not a spike.
const MIN_RATE_MS: u64 = 1_000;

/// The checks that all members have received. A check counts once, on the node that its caller reached.
#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = ClusterTraffic)]
pub struct ClusterTrafficBody {
    /// The responding node's time, in Unix milliseconds.
    pub now_ms: u64,
    /// The members that the numbers include.
    pub members: Vec<MemberTrafficBody>,
    /// The members that they lack.
    pub missing: Vec<MissingMemberBody>,
    /// Averaged over the last 10 seconds.
    pub per_second: RatesBody,
    /// Over the period.
    pub total: TotalsBody,
    pub history: HistoryBody,
    /// The limits that had checks in the period, busiest first. A limit in shadow mode counts what it would refuse.
    pub limits: Vec<LimitTrafficBody>,
    /// Estimates over the last 10 to 20 seconds.
    pub hottest: Vec<KeyTrafficBody>,
    pub most_refused: Vec<KeyTrafficBody>,
    /// The most refused keys of the whole period, estimated.
    pub refused_keys: Vec<RefusedKeyBody>,
    /// The limits that skipped checks in the period, because those lacked an attribute.
    pub skipped: Vec<SkippedChecksBody>,
    /// For each configured limit with checks in the period, those that the entry node decided itself.
    pub local: Vec<LocalChecksBody>,
    /// Always empty.
    // A client of 0.11.0 requires the field.
    pub partial: Vec<String>,
    pub would_refuse: WouldRefuseBody,
    pub enforced: EnforcedBody,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = MemberTraffic)]
pub struct MemberTrafficBody {
    pub id: String,
    /// The history lacks whatever the member received before this time.
    pub uptime_ms: u64,
    /// Averaged over the last 10 seconds.
    pub per_second: RatesBody,
    /// Over the period.
    pub total: TotalsBody,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = MissingMember)]
pub struct MissingMemberBody {
    pub id: String,
    pub reason: String,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = CheckRates)]
pub struct RatesBody {
    pub admitted: f64,
    pub refused: f64,
    /// Admitted and refused checks that a fallback decided.
    pub by_fallback: f64,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = CheckTotals)]
pub struct TotalsBody {
    pub admitted: u64,
    pub refused: u64,
    pub by_fallback: u64,
}

/// Running sums over members.
#[derive(Clone, Copy, Default)]
struct Sums {
    per_second: RatesBody,
    total: TotalsBody,
}

/// The checks in each of 60 equal steps, oldest first. The step in progress is only in `total`.
#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = TrafficHistory)]
pub struct HistoryBody {
    /// The end of the last step, in Unix milliseconds.
    pub end_ms: u64,
    pub step_ms: u64,
    pub admitted: Vec<u64>,
    pub refused: Vec<u64>,
}

#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = ClusterLimitTraffic)]
pub struct LimitTrafficBody {
    /// Empty for inline limits, which share one entry.
    pub policy: String,
    pub name: String,
    /// Averaged over the last 10 seconds.
    pub per_second: RatesBody,
    /// Over the period.
    pub total: TotalsBody,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = ClusterKeyTraffic)]
pub struct KeyTrafficBody {
    pub policy: String,
    pub limit: String,
    /// Whether a block refused these checks.
    pub blocked: bool,
    /// For display: long values are shortened, and credentials masked.
    pub key: String,
    /// The key in a form that `/v1/usage`, `/v1/keys` and `/v1/overrides` accept; `null` if there is none.
    #[schema(required = true)]
    pub attributes: Option<BTreeMap<String, String>>,
    /// The attribute that selected the tier of a recent check.
    pub tier: BTreeMap<String, String>,
    pub checks_per_second: f64,
    pub refused_per_second: f64,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = RefusedKey)]
pub struct RefusedKeyBody {
    pub policy: String,
    pub limit: String,
    /// Whether a block refused these checks.
    pub blocked: bool,
    /// For display: long values are shortened, and credentials masked.
    pub key: String,
    /// The key in a form that `/v1/usage`, `/v1/keys` and `/v1/overrides` accept; `null` if there is none.
    #[schema(required = true)]
    pub attributes: Option<BTreeMap<String, String>>,
    /// The attribute that selected the tier of a refused check.
    pub tier: BTreeMap<String, String>,
    /// Up to four attributes that other limits counted by in all its sampled refusals, such as the customer of an API key.
    pub seen_with: BTreeMap<String, String>,
    /// Over the period.
    pub refused: u64,
    /// The time since its last refusal.
    pub idle_ms: u64,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = SkippedChecks)]
pub struct SkippedChecksBody {
    pub policy: String,
    pub name: String,
    pub checks: u64,
    /// Their share of the checks that the limit decided or skipped, from 0 to 1.
    pub share: f64,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = LocalChecks)]
pub struct LocalChecksBody {
    pub policy: String,
    pub name: String,
    pub checks: u64,
    /// Their share of the checks that the limit decided, from 0 to 1.
    pub share: f64,
}

impl ClusterTrafficBody {
    /// Sums reports that were requested at `now_ms`, with steps that end on multiples of `step_ms`.
    pub(crate) fn new(gathered: &[MemberTraffic], now_ms: u64, step_ms: u64) -> Self {
        let mut unseparated = Vec::new();
        let (mut members, mut missing, mut snapshots) = (Vec::new(), Vec::new(), Vec::new());
        let mut checks = Sums::default();
        for (node, snapshot) in gathered {
            let id = node.as_str();
            match snapshot {
                Ok(snapshot) => {
                    let steps = snapshot.history.iter();
                    let total = steps.fold(CheckCounts::default(), |sum, it| {
                        sum.zip(*it, u64::saturating_add)
                    });
                    let mut own = Sums::default();
                    own.add(snapshot.recent, snapshot.recent_ms, total);
                    checks.add(snapshot.recent, snapshot.recent_ms, total);
                    members.push(MemberTrafficBody {
                        id: id.to_owned(),
                        uptime_ms: snapshot.uptime_ms,
                        per_second: own.per_second,
                        total: own.total,
                    });
                    unseparated.extend(snapshot.shadow.is_none().then(|| id.to_owned()));
                    snapshots.push(snapshot);
                }
                Err(reason) => missing.push(MissingMemberBody {
                    id: id.to_owned(),
                    reason: reason.clone(),
                }),
            }
        }
        let mut most_refused = keys(&snapshots);
        most_refused.retain(|it| it.refused_per_second > 0.0);
        most_refused.sort_by(|a, b| b.refused_per_second.total_cmp(&a.refused_per_second));
        most_refused.truncate(MAX_KEYS);
        Self {
            now_ms,
            members,
            missing,
            per_second: checks.per_second,
            total: checks.total,
            history: HistoryBody {
                end_ms: now_ms - now_ms % step_ms,
                step_ms,
                admitted: series(&snapshots, |it| it.admitted),
                refused: series(&snapshots, |it| it.refused),
            },
            limits: limits(&snapshots),
            hottest: hottest(&snapshots),
            most_refused,
            refused_keys: refused_keys(&snapshots),
            skipped: skipped(&snapshots),
            local: local(&snapshots),
            partial: Vec::new(),
            would_refuse: WouldRefuseBody::new(&snapshots, unseparated),
            enforced: EnforcedBody::new(&snapshots),
        }
    }
}

impl RatesBody {
    /// Admitted and refused checks per second.
    pub fn checks(self) -> f64 {
        self.admitted + self.refused
    }
}

impl Sums {
    fn add(&mut self, recent: CheckCounts, recent_ms: u64, total: CheckCounts) {
        self.per_second.admitted += rate(recent.admitted, recent_ms);
        self.per_second.refused += rate(recent.refused, recent_ms);
        self.per_second.by_fallback += rate(recent.by_fallback, recent_ms);
        self.total.admitted = self.total.admitted.saturating_add(total.admitted);
        self.total.refused = self.total.refused.saturating_add(total.refused);
        self.total.by_fallback = self.total.by_fallback.saturating_add(total.by_fallback);
    }
}

fn series(snapshots: &[&TrafficSnapshot], count: fn(&CheckCounts) -> u64) -> Vec<u64> {
    let mut sums: Vec<u64> = (0..TrafficSnapshot::STEPS).map(|_| 0).collect();
    for snapshot in snapshots {
        for (sum, step) in sums.iter_mut().zip(&snapshot.history) {
            *sum = sum.saturating_add(count(step));
        }
    }
    sums
}

fn limits(snapshots: &[&TrafficSnapshot]) -> Vec<LimitTrafficBody> {
    let mut sums = BTreeMap::<(&str, &str), Sums>::new();
    for snapshot in snapshots {
        for limit in &snapshot.limits {
            let sum = sums.entry((&limit.policy, &limit.name)).or_default();
            sum.add(limit.recent, snapshot.recent_ms, limit.total);
        }
    }
    let limits = sums
        .into_iter()
        .map(|((policy, name), checks)| LimitTrafficBody {
            policy: policy.to_owned(),
            name: name.to_owned(),
            per_second: checks.per_second,
            total: checks.total,
        });
    let mut limits: Vec<_> = limits.collect();
    limits.sort_by_key(|it| Reverse(it.total.admitted.saturating_add(it.total.refused)));
    limits
}

fn hottest(snapshots: &[&TrafficSnapshot]) -> Vec<KeyTrafficBody> {
    let mut keys = keys(snapshots);
    keys.sort_by(|a, b| b.checks_per_second.total_cmp(&a.checks_per_second));
    keys.truncate(MAX_KEYS);
    keys
}

fn keys(snapshots: &[&TrafficSnapshot]) -> Vec<KeyTrafficBody> {
    let mut sums = BTreeMap::new();
    for snapshot in snapshots {
        for key in &snapshot.keys {
            let sum = sums
                .entry(identity(key))
                .or_insert_with(|| KeyTrafficBody::new(key));
            sum.checks_per_second += rate(key.checks, snapshot.keys_ms);
            sum.refused_per_second += rate(key.refused, snapshot.keys_ms);
        }
    }
    sums.into_values().collect()
}

fn refused_keys(snapshots: &[&TrafficSnapshot]) -> Vec<RefusedKeyBody> {
    let mut sums = BTreeMap::new();
    for refused in snapshots
        .iter()
        .flat_map(|snapshot| &snapshot.period.refused)
    {
        let seen_with = to_map(&refused.seen_with);
        let sum = sums.entry(identity(&refused.key));
        let sum = sum.or_insert_with(|| RefusedKeyBody {
            seen_with: seen_with.clone(),
            ..RefusedKeyBody::new(&refused.key)
        });
        sum.refused = sum.refused.saturating_add(refused.key.refused);
        sum.idle_ms = sum.idle_ms.min(refused.idle_ms);
        sum.seen_with
            .retain(|name, value| seen_with.get(name) == Some(value));
    }
    let mut keys: Vec<_> = sums.into_values().collect();
    keys.sort_by_key(|it| Reverse(it.refused));
    keys.truncate(MAX_KEYS);
    keys
}

fn skipped(snapshots: &[&TrafficSnapshot]) -> Vec<SkippedChecksBody> {
    let (mut skipped, mut decided) = (BTreeMap::new(), BTreeMap::new());
    let add = |sum: &mut u64, checks: u64| *sum = sum.saturating_add(checks);
    for snapshot in snapshots {
        for it in &snapshot.period.skipped {
            add(
                skipped.entry((&it.policy, &it.name)).or_default(),
                it.checks,
            );
        }
        for it in &snapshot.limits {
            let checks = it.total.admitted.saturating_add(it.total.refused);
            add(decided.entry((&it.policy, &it.name)).or_default(), checks);
        }
    }
    let bodies = skipped.into_iter().map(|(limit @ (policy, name), checks)| {
        let all = decided
            .get(&limit)
            .map_or(checks, |it: &u64| it.saturating_add(checks));
        SkippedChecksBody {
            policy: policy.clone(),
            name: name.clone(),
            checks,
            share: share(checks, all),
        }
    });
    bodies.collect()
}

fn local(snapshots: &[&TrafficSnapshot]) -> Vec<LocalChecksBody> {
    let mut sums: BTreeMap<_, (u64, u64)> = BTreeMap::new();
    for snapshot in snapshots {
        let remote: BTreeMap<_, _> = snapshot
            .period
            .remote
            .iter()
            .map(|it| ((&it.policy, &it.name), it.checks))
            .collect();
        for it in snapshot.limits.iter().filter(|it| !it.policy.is_empty()) {
            let limit = (&it.policy, &it.name);
            let decided = it.total.admitted.saturating_add(it.total.refused);
            let (local, all) = sums.entry(limit).or_default();
            *local =
                local.saturating_add(decided.saturating_sub(*remote.get(&limit).unwrap_or(&0)));
            *all = all.saturating_add(decided);
        }
    }
    let bodies = sums
        .into_iter()
        .map(|((policy, name), (checks, all))| LocalChecksBody {
            policy: policy.clone(),
            name: name.clone(),
            checks,
            share: share(checks, all),
        });
    bodies.collect()
}

/// What the snapshots of one key have in common on all members.
fn identity(key: &KeyCounts) -> impl Ord {
    (
        &key.policy,
        &key.limit,
        key.is_block,
        &key.name,
        &key.attributes,
    )
}

fn to_map<'a>(pairs: impl IntoIterator<Item = &'a (String, String)>) -> BTreeMap<String, String> {
    pairs.into_iter().cloned().collect()
}

impl RefusedKeyBody {
    fn new(key: &KeyCounts) -> Self {
        Self {
            policy: key.policy.clone(),
            limit: key.limit.clone(),
            blocked: key.is_block,
            key: key.name.clone(),
            attributes: (!key.attributes.is_empty()).then(|| to_map(&key.attributes)),
            tier: to_map(&key.tier),
            seen_with: BTreeMap::new(),
            refused: 0,
            idle_ms: u64::MAX,
        }
    }
}

impl KeyTrafficBody {
    fn new(key: &KeyCounts) -> Self {
        Self {
            policy: key.policy.clone(),
            limit: key.limit.clone(),
            blocked: key.is_block,
            key: key.name.clone(),
            attributes: (!key.attributes.is_empty()).then(|| to_map(&key.attributes)),
            tier: to_map(&key.tier),
            checks_per_second: 0.0,
            refused_per_second: 0.0,
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "shares are approximate")]
fn share(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

#[expect(clippy::cast_precision_loss, reason = "rates are approximate")]
fn rate(count: u64, millis: u64) -> f64 {
    count as f64 * 1e3 / millis.max(MIN_RATE_MS) as f64
}
