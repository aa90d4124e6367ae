//! The messages with which one node answers an operator's question about all nodes.
//!
//! The caller opens a new stream, and sends a hello and one request. The peer responds with one frame.

use tollgate_limit::{KeyHash, MAX_ATTRIBUTES};

use super::sharing::{BucketReport, TenantReport};
use crate::codec::{self, CodecError};

/// The request number of the report of tenants, which needs peer version 4.
const TENANTS_VARIANT: u8 = 23;
/// The request number of the messages of release 0.3.0.
const VARIANT: u8 = 13;
/// The request number of the messages that release 0.4.0 added. Release 0.3.0 answers an unknown request number with a
/// fault, but closes the connection on an unknown message under [`VARIANT`].
const LATER_VARIANT: u8 = 14;
/// The request number of the look-up of refusals, which earlier releases than 0.5.0 answer with a fault.
const REFUSALS_VARIANT: u8 = 30;
/// The request number of a tap's poll, which earlier releases than 0.6.0 answer with a fault.
const TAP_VARIANT: u8 = 31;
/// The request number of the report of shared buckets, which those releases answer likewise.
const BUCKETS_VARIANT: u8 = 32;
/// The request number of a traffic report with a [`ShadowReport`], which earlier releases than 0.7.0 answer with a fault.
const SHADOW_VARIANT: u8 = 33;

/// An operator's question to a peer, or its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inspection {
    /// Requests a [`TrafficReport`].
    ReportTraffic {
        /// The length of each step of the history.
        step_ms: u32,
        /// How long ago the last complete step ended. This aligns the steps of all nodes without comparing clocks.
        lag_ms: u32,
    },
    /// The response to that request.
    Traffic(Box<TrafficReport>),
    /// Requests the counters that have these [aliases](tollgate_limit::Limit::alias_of).
    ResolveAliases(Vec<KeyHash>),
    /// The response to that request: each alias that the peer knows, and its counter's key.
    Aliases(Vec<(KeyHash, KeyHash)>),
    /// Requests what the peer knows of the tenants of limits with `fair_by`.
    ReportTenants,
    /// The response to that request.
    Tenants(TenantReport),
    /// Requests what the peer contributes to the cluster's warnings.
    ReportHealth,
    /// The response to that request. It is a JSON object, so that releases can add fields.
    Health(String),
    /// Requests the peer's recent events.
    ReportEvents,
    /// The response to that request: a JSON array, or `null` if the peer keeps no events.
    Events(String),
    /// Requests the recent refusals of at most [`MAX_ALIASES`](Self::MAX_ALIASES) counters.
    ReportRefusals(Vec<KeyHash>),
    /// The response to that request, in its order.
    Refusals(Vec<KeyRefusals>),
    /// Requests the checks that the peer has sampled for a tap's query, which is a JSON object.
    PollTap(String),
    /// The response to that request, also a JSON object.
    Tapped(String),
    /// Requests the state of the peer's shared buckets, and its refusals of tenants.
    ReportBuckets,
    /// The response to that request.
    Buckets(BucketReport),
}

/// The recent refusals of one counter, among the checks that one node received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRefusals {
    pub count: u64,
    /// The time since the last one, if there was any.
    pub idle_ms: Option<u64>,
    /// How far back the node's record is complete.
    pub covered_ms: u64,
}

/// The checks that one node has received from its callers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficReport {
    /// How long the node has been running.
    pub uptime_ms: u64,
    /// The checks in each of [`STEPS`](Self::STEPS) complete steps, oldest first, and then in the current step.
    pub history: Vec<CheckCounts>,
    /// The time that the `recent` counts cover.
    pub recent_ms: u64,
    /// The most recent checks.
    pub recent: CheckCounts,
    /// The limits that had checks during the history.
    pub limits: Vec<LimitCounts>,
    /// The time that `keys` covers.
    pub keys_ms: u64,
    /// The most frequent and the most refused keys.
    pub keys: Vec<KeyCounts>,
    /// `None` unless it was requested from a node of release 0.4.0 or later.
    pub period: Option<PeriodReport>,
    /// `None` unless it was requested from a node of release 0.7.0 or later, and fitted in the frame.
    pub shadow: Option<Box<ShadowReport>>,
}

/// Separates the refusals in shadow mode from the enforced ones. The limits and keys of a [`TrafficReport`] have their sum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShadowReport {
    /// Only the refusals in shadow mode. Its history is one step of a day.
    pub would_refuse: TrafficReport,
    /// The limits and keys with only their enforced refusals; `None` if there were no others.
    pub enforced: Option<TrafficReport>,
}

/// The refused keys and the skipped limits during the history of a [`TrafficReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeriodReport {
    /// Most refused first.
    pub refused: Vec<RefusedKey>,
    /// The checks that skipped a limit, because they lacked an attribute.
    pub skipped: Vec<LimitChecks>,
    /// The checks that another node decided.
    pub remote: Vec<LimitChecks>,
}

/// One of the most refused keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RefusedKey {
    /// Only its refused checks are counted.
    pub key: KeyCounts,
    /// The time since its last sampled refusal.
    pub idle_ms: u64,
    /// The key attributes of other limits that all its sampled refusals had, with credentials masked.
    pub seen_with: Vec<(String, String)>,
}

/// A number of one limit's checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitChecks {
    pub policy: String,
    pub name: String,
    pub checks: u64,
}

/// Numbers of checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckCounts {
    /// Admitted checks.
    pub admitted: u64,
    /// Refused checks.
    pub refused: u64,
    /// Admitted and refused checks that a fallback decided.
    pub by_fallback: u64,
}

/// The checks of one limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitCounts {
    /// Empty for inline limits, which share one entry.
    pub policy: String,
    /// The limit's name.
    pub name: String,
    /// Its most recent checks.
    pub recent: CheckCounts,
    /// Its checks during the whole history.
    pub total: CheckCounts,
}

/// The estimated checks of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyCounts {
    /// Empty for an inline limit.
    pub policy: String,
    /// The limit's name.
    pub limit: String,
    /// Whether the limit stands for an operator's block.
    pub is_block: bool,
    /// The key for display, possibly shortened.
    pub name: String,
    /// The key's attributes in full, with credentials masked. Empty if they cannot be given back in a request.
    pub attributes: Vec<(String, String)>,
    /// The attribute that selected the tier of a recent check, and its value.
    pub tier: Option<(String, String)>,
    /// All its checks.
    pub checks: u64,
    /// Those that the limit refused.
    pub refused: u64,
}

impl Inspection {
    /// The version byte of its frame.
    pub const VERSION: u8 = 3;
    /// The most aliases in one message.
    pub const MAX_ALIASES: usize = 256;

    /// Appends the message to a body.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if it exceeds a bound; part of it may have been appended.
    pub fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = body.len();
        match self {
            Self::Traffic(report) => {
                let variant = report.period.as_ref().map_or(VARIANT, |_| LATER_VARIANT);
                body.extend([variant, 1]);
                report.put(body)?;
                if let Some(period) = &report.period {
                    period.put(body)?;
                    if let Some(shadow) = &report.shadow {
                        shadow.extend_message(body, start)?;
                    }
                }
            }
            Self::ReportTraffic { step_ms, lag_ms } => {
                codec::put(body, &(SHADOW_VARIANT, 0_u8, step_ms, lag_ms))?;
            }
            Self::ReportTenants => body.extend([TENANTS_VARIANT, 0]),
            Self::Tenants(report) => {
                body.extend([TENANTS_VARIANT, 1]);
                report.put(body)?;
            }
            Self::ReportBuckets => body.extend([BUCKETS_VARIANT, 0]),
            Self::Buckets(report) => {
                body.extend([BUCKETS_VARIANT, 1]);
                report.put(body)?;
            }
            Self::ReportHealth => body.extend([LATER_VARIANT, 2]),
            Self::Health(json) => codec::put(body, &(LATER_VARIANT, 3_u8, json))?,
            Self::ReportEvents => body.extend([LATER_VARIANT, 4]),
            Self::Events(json) => codec::put(body, &(LATER_VARIANT, 5_u8, json))?,
            Self::PollTap(json) => codec::put(body, &(TAP_VARIANT, 0_u8, json))?,
            Self::Tapped(json) => codec::put(body, &(TAP_VARIANT, 1_u8, json))?,
            Self::ReportRefusals(keys) => {
                body.extend([REFUSALS_VARIANT, 0]);
                codec::put_list(body, Self::MAX_ALIASES, keys, put_hash)?;
            }
            Self::Refusals(keys) => {
                body.extend([REFUSALS_VARIANT, 1]);
                codec::put_list(body, Self::MAX_ALIASES, keys, |body, key| {
                    codec::put(body, &(key.count, key.idle_ms, key.covered_ms))
                })?;
            }
            Self::ResolveAliases(aliases) => {
                body.extend([VARIANT, 2]);
                codec::put_list(body, Self::MAX_ALIASES, aliases, put_hash)?;
            }
            Self::Aliases(pairs) => {
                body.extend([VARIANT, 3]);
                codec::put_list(body, Self::MAX_ALIASES, pairs, |body, (alias, key)| {
                    put_hash(body, alias).and_then(|()| put_hash(body, key))
                })?;
            }
        }
        codec::fits(body.len().saturating_sub(start))
    }

    /// Reads a message. Returns `None` if the body is another kind of request or response.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed.
    pub fn read(body: &[u8]) -> Result<Option<Self>, CodecError> {
        let Some((
            &variant @ (VARIANT | LATER_VARIANT | REFUSALS_VARIANT | TAP_VARIANT | TENANTS_VARIANT
            | BUCKETS_VARIANT | SHADOW_VARIANT),
            mut body,
        )) = body.split_first()
        else {
            return Ok(None);
        };
        let body = &mut body;
        let message = match (variant, codec::take::<u8>(body)?) {
            (VARIANT, 1) => Self::Traffic(Box::new(TrafficReport::take(body)?)),
            (LATER_VARIANT, 1) => Self::Traffic(Box::new(TrafficReport::take_with_period(body)?)),
            (SHADOW_VARIANT, 0) => {
                let (step_ms, lag_ms) = codec::take(body)?;
                Self::ReportTraffic { step_ms, lag_ms }
            }
            (SHADOW_VARIANT, 1) => {
                let mut report = TrafficReport::take_with_period(body)?;
                report.shadow = Some(Box::new(ShadowReport::take(body)?));
                Self::Traffic(Box::new(report))
            }
            (LATER_VARIANT, 2) => Self::ReportHealth,
            (LATER_VARIANT, 3) => Self::Health(codec::take::<&str>(body)?.to_owned()),
            (LATER_VARIANT, 4) => Self::ReportEvents,
            (LATER_VARIANT, 5) => Self::Events(codec::take::<&str>(body)?.to_owned()),
            (VARIANT, 2) => {
                Self::ResolveAliases(codec::take_list(body, Self::MAX_ALIASES, take_hash)?)
            }
            (VARIANT, 3) => Self::Aliases(codec::take_list(body, Self::MAX_ALIASES, |body| {
                Ok((take_hash(body)?, take_hash(body)?))
            })?),
            (REFUSALS_VARIANT, 0) => {
                Self::ReportRefusals(codec::take_list(body, Self::MAX_ALIASES, take_hash)?)
            }
            (REFUSALS_VARIANT, 1) => {
                Self::Refusals(codec::take_list(body, Self::MAX_ALIASES, |body| {
                    let (count, idle_ms, covered_ms) = codec::take(body)?;
                    Ok(KeyRefusals {
                        count,
                        idle_ms,
                        covered_ms,
                    })
                })?)
            }
            (TAP_VARIANT, 0) => Self::PollTap(codec::take::<&str>(body)?.to_owned()),
            (TAP_VARIANT, 1) => Self::Tapped(codec::take::<&str>(body)?.to_owned()),
            (TENANTS_VARIANT, 0) => Self::ReportTenants,
            (TENANTS_VARIANT, 1) => Self::Tenants(TenantReport::take(body)?),
            (BUCKETS_VARIANT, 0) => Self::ReportBuckets,
            (BUCKETS_VARIANT, 1) => Self::Buckets(BucketReport::take(body)?),
            _ => return Err(CodecError::Malformed),
        };
        codec::end(body)?;
        Ok(Some(message))
    }
}

impl TrafficReport {
    /// The number of complete steps in a history.
    pub const STEPS: u32 = 60;
    /// The most limits in a report.
    pub const MAX_LIMITS: usize = 1_000;
    /// The most keys in a report.
    pub const MAX_KEYS: usize = 80;
    /// The complete steps and the current one.
    const HISTORY_LENGTH: usize = 61;

    fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        codec::put(body, &(self.uptime_ms, self.recent_ms, self.keys_ms))?;
        put_counts(body, &self.recent)?;
        codec::put_list(body, Self::HISTORY_LENGTH, &self.history, put_counts)?;
        codec::put_list(body, Self::MAX_LIMITS, &self.limits, |body, it| {
            codec::put(body, &(&it.policy, &it.name))?;
            put_counts(body, &it.recent)?;
            put_counts(body, &it.total)
        })?;
        codec::put_list(body, Self::MAX_KEYS, &self.keys, put_key)
    }

    fn take(body: &mut &[u8]) -> Result<Self, CodecError> {
        let (uptime_ms, recent_ms, keys_ms) = codec::take(body)?;
        Ok(Self {
            uptime_ms,
            recent_ms,
            keys_ms,
            recent: take_counts(body)?,
            history: codec::take_list(body, Self::HISTORY_LENGTH, take_counts)?,
            limits: codec::take_list(body, Self::MAX_LIMITS, |body| {
                let (policy, name) = owned(codec::take(body)?);
                Ok(LimitCounts {
                    policy,
                    name,
                    recent: take_counts(body)?,
                    total: take_counts(body)?,
                })
            })?,
            keys: codec::take_list(body, Self::MAX_KEYS, take_key)?,
            period: None,
            shadow: None,
        })
    }

    fn put_with_period(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        self.put(body)?;
        let empty = PeriodReport::default();
        self.period.as_ref().unwrap_or(&empty).put(body)
    }

    fn take_with_period(body: &mut &[u8]) -> Result<Self, CodecError> {
        let mut report = Self::take(body)?;
        report.period = Some(PeriodReport::take(body)?);
        Ok(report)
    }
}

impl ShadowReport {
    /// Adds this to the traffic message at `start`, unless very long keys would make that too large.
    fn extend_message(&self, body: &mut Vec<u8>, start: usize) -> Result<(), CodecError> {
        let end = body.len();
        self.would_refuse.put_with_period(body)?;
        codec::put_list(body, 1, self.enforced.as_slice(), |body, report| {
            report.put_with_period(body)
        })?;
        if codec::fits(body.len().saturating_sub(start)).is_err() {
            body.truncate(end);
        } else if let Some(variant) = body.get_mut(start) {
            *variant = SHADOW_VARIANT;
        }
        Ok(())
    }

    fn take(body: &mut &[u8]) -> Result<Self, CodecError> {
        Ok(Self {
            would_refuse: TrafficReport::take_with_period(body)?,
            enforced: codec::take_list(body, 1, TrafficReport::take_with_period)?.pop(),
        })
    }
}

impl PeriodReport {
    /// The most refused keys in a report.
    pub const MAX_KEYS: usize = 40;

    fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        codec::put_list(body, Self::MAX_KEYS, &self.refused, |body, it| {
            put_key(body, &it.key)?;
            codec::put(body, &it.idle_ms)?;
            codec::put_list(body, MAX_ATTRIBUTES, &it.seen_with, codec::put)
        })?;
        for list in [&self.skipped, &self.remote] {
            codec::put_list(body, TrafficReport::MAX_LIMITS, list, |body, it| {
                codec::put(body, &(&it.policy, &it.name, it.checks))
            })?;
        }
        Ok(())
    }

    fn take(body: &mut &[u8]) -> Result<Self, CodecError> {
        let refused = codec::take_list(body, Self::MAX_KEYS, |body| {
            Ok(RefusedKey {
                key: take_key(body)?,
                idle_ms: codec::take(body)?,
                seen_with: take_attributes(body)?,
            })
        })?;
        let mut take_limits = || {
            codec::take_list(body, TrafficReport::MAX_LIMITS, |body| {
                let (policy, name) = owned(codec::take(body)?);
                Ok(LimitChecks {
                    policy,
                    name,
                    checks: codec::take(body)?,
                })
            })
        };
        Ok(Self {
            refused,
            skipped: take_limits()?,
            remote: take_limits()?,
        })
    }
}

impl CheckCounts {
    /// Counts with these fields.
    #[must_use]
    pub const fn new(admitted: u64, refused: u64, by_fallback: u64) -> Self {
        Self {
            admitted,
            refused,
            by_fallback,
        }
    }

    /// Combines each count with the same count of `other`.
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            admitted: combine(self.admitted, other.admitted),
            refused: combine(self.refused, other.refused),
            by_fallback: combine(self.by_fallback, other.by_fallback),
        }
    }
}

fn put_counts(body: &mut Vec<u8>, it: &CheckCounts) -> Result<(), CodecError> {
    codec::put(body, &(it.admitted, it.refused, it.by_fallback))
}

fn take_counts(body: &mut &[u8]) -> Result<CheckCounts, CodecError> {
    let (admitted, refused, by_fallback) = codec::take(body)?;
    Ok(CheckCounts::new(admitted, refused, by_fallback))
}

fn put_key(body: &mut Vec<u8>, it: &KeyCounts) -> Result<(), CodecError> {
    codec::put(body, &(&it.policy, &it.limit, it.is_block, &it.name))?;
    codec::put(body, &(&it.tier, it.checks, it.refused))?;
    codec::put_list(body, MAX_ATTRIBUTES, &it.attributes, codec::put)
}

fn take_key(body: &mut &[u8]) -> Result<KeyCounts, CodecError> {
    let (policy, limit, is_block, name): (&str, &str, bool, &str) = codec::take(body)?;
    let (tier, checks, refused): (Option<(&str, &str)>, u64, u64) = codec::take(body)?;
    Ok(KeyCounts {
        policy: policy.to_owned(),
        limit: limit.to_owned(),
        is_block,
        name: name.to_owned(),
        attributes: take_attributes(body)?,
        tier: tier.map(owned),
        checks,
        refused,
    })
}

fn take_attributes(body: &mut &[u8]) -> Result<Vec<(String, String)>, CodecError> {
    codec::take_list(body, MAX_ATTRIBUTES, |it| codec::take(it).map(owned))
}

fn owned((one, other): (&str, &str)) -> (String, String) {
    (one.to_owned(), other.to_owned())
}

fn put_hash(body: &mut Vec<u8>, hash: &KeyHash) -> Result<(), CodecError> {
    codec::put(body, &(hash.high(), hash.low()))
}

fn take_hash(body: &mut &[u8]) -> Result<KeyHash, CodecError> {
    codec::take(body).map(|(high, low)| KeyHash::from_halves(high, low))
}

#[cfg(test)]
mod tests {
    use tollgate_limit::KeyHash;

    use super::{
        CheckCounts, Inspection, KeyCounts, KeyRefusals, LimitChecks, LimitCounts, PeriodReport,
        RefusedKey, ShadowReport, TrafficReport,
    };

    fn report() -> TrafficReport {
        TrafficReport {
            uptime_ms: 1,
            recent_ms: 2,
            keys_ms: 3,
            recent: CheckCounts::new(4, 5, 6),
            history: vec![CheckCounts::new(7, 8, 9)],
            limits: vec![LimitCounts {
                policy: "p".to_owned(),
                name: "l".to_owned(),
                recent: CheckCounts::new(1, 2, 3),
                total: CheckCounts::new(4, 5, 6),
            }],
            keys: vec![KeyCounts {
                policy: "p".to_owned(),
                limit: "l".to_owned(),
                is_block: true,
                name: "n".to_owned(),
                attributes: vec![("a".to_owned(), "b".to_owned())],
                tier: Some(("t".to_owned(), "u".to_owned())),
                checks: 7,
                refused: 8,
            }],
            period: None,
            shadow: None,
        }
    }

    fn report_with_period() -> TrafficReport {
        let refused = vec![RefusedKey {
            key: report().keys.remove(0),
            idle_ms: 9,
            seen_with: vec![("c".to_owned(), "d".to_owned())],
        }];
        let skipped = vec![LimitChecks {
            policy: "p".to_owned(),
            name: "l".to_owned(),
            checks: 3,
        }];
        TrafficReport {
            period: Some(PeriodReport {
                refused,
                skipped,
                remote: Vec::new(),
            }),
            ..report()
        }
    }

    fn with_shadow(report: TrafficReport) -> Inspection {
        let shadow = Some(Box::new(ShadowReport {
            would_refuse: report.clone(),
            enforced: Some(report.clone()),
        }));
        Inspection::Traffic(Box::new(TrafficReport { shadow, ..report }))
    }

    #[test]
    fn a_shadow_report_that_does_not_fit_is_left_out() {
        let mut report = report_with_period();
        report.keys[0].name = "n".repeat(400_000);
        let mut body = Vec::new();
        with_shadow(report.clone()).put(&mut body).unwrap();
        assert!(Inspection::read(&body) == Ok(Some(Inspection::Traffic(Box::new(report)))));
    }

    #[test]
    fn messages_keep_their_bytes_and_reject_any_other_length() {
        let (one, other) = (KeyHash::from_halves(1, 2), KeyHash::from_halves(3, 4));
        let (step_ms, lag_ms) = (5, 6);
        let traffic = b"\x0d\x01\x01\x02\x03\x04\x05\x06\x01\x07\x08\x09\x01\x01p\x01l\x01\x02\x03\x04\x05\x06\
                        \x01\x01p\x01l\x01\x01n\x01\x01t\x01u\x07\x08\x01\x01a\x01b";
        let period = b"\x01\x01p\x01l\x01\x01n\x01\x01t\x01u\x07\x08\x01\x01a\x01b\x09\x01\x01c\x01d\x01\x01p\x01l\x03\x00";
        let with_period = [&[14], &traffic[1..], period].concat();
        let refusals = KeyRefusals {
            count: 2,
            idle_ms: Some(3),
            covered_ms: 4,
        };
        let part = &with_period[2..];
        let shadow = [&[33, 1], part, part, &[1], part].concat();
        let cases: [(Inspection, &[u8]); _] = [
            (
                Inspection::ReportTraffic { step_ms, lag_ms },
                &[33, 0, 5, 6],
            ),
            (with_shadow(report_with_period()), &shadow),
            (Inspection::ReportRefusals(vec![one]), &[30, 0, 1, 1, 2]),
            (
                Inspection::Refusals(vec![refusals]),
                &[30, 1, 1, 2, 1, 3, 4],
            ),
            (Inspection::ReportEvents, &[14, 4]),
            (Inspection::Events("[]".to_owned()), b"\x0e\x05\x02[]"),
            (Inspection::ReportHealth, &[14, 2]),
            (Inspection::Health("{}".to_owned()), b"\x0e\x03\x02{}"),
            (
                Inspection::Traffic(Box::new(report_with_period())),
                &with_period,
            ),
            (Inspection::Traffic(Box::new(report())), traffic),
            (Inspection::ResolveAliases(vec![one]), &[13, 2, 1, 1, 2]),
            (
                Inspection::Aliases(vec![(one, other)]),
                &[13, 3, 1, 1, 2, 3, 4],
            ),
        ];
        for (message, bytes) in cases {
            let mut body = Vec::new();
            message.put(&mut body).unwrap();
            assert_eq!(body, bytes);
            assert_eq!(Inspection::read(&body), Ok(Some(message)));
            body.push(0);
            for length in (1..=body.len()).filter(|it| *it != bytes.len()) {
                assert!(Inspection::read(&body[..length]).is_err(), "{length}");
            }
        }
    }
}
