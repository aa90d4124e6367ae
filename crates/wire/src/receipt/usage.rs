//! The metered usage at the end of a receipt of version 2.

use serde::{Deserialize, Serialize};
use tollgate_limit::{
    ChargedAt, Cost, CostSource, Counted, Decision, KeyHash, Limit, ReceiptItem, Usage, UsageItem,
};

use crate::codec::{self, CodecError};

#[derive(Serialize, Deserialize)]
struct RawUsage<'a> {
    subject: &'a str,
    tier: Option<&'a str>,
    period: Option<[u64; 2]>,
    units: RawUnits<'a>,
}

#[derive(Serialize, Deserialize)]
enum RawUnits<'a> {
    /// The position of the receipt's item that has them.
    Counted(usize),
    Uncounted {
        limit: &'a str,
        cost_attribute: Option<&'a str>,
        failures: bool,
        key: [u64; 2],
        cost: u64,
    },
    /// As `Counted`, for usage under another key than its counter's.
    OfTenant { position: usize, key: [u64; 2] },
}

pub(super) fn put_usage(bytes: &mut Vec<u8>, decision: &Decision) -> Result<(), CodecError> {
    let mut positions = 0..;
    for decided in &decision.limits {
        let position = ChargedAt::of(decided).and_then(|_| positions.next());
        if let Some(usage) = &decided.usage {
            put_item(bytes, &decided.limit, usage, position)?;
        }
    }
    Ok(())
}

/// `position` is that of the receipt's item with the charge, if there is one.
fn put_item(
    bytes: &mut Vec<u8>,
    limit: &Limit,
    usage: &Usage,
    position: Option<usize>,
) -> Result<(), CodecError> {
    let units = match position {
        Some(position) if limit.meters_tenants() => RawUnits::OfTenant {
            position,
            key: [usage.key.high(), usage.key.low()],
        },
        Some(position) => RawUnits::Counted(position),
        None => RawUnits::Uncounted {
            limit: limit.name(),
            cost_attribute: match limit.cost_source() {
                CostSource::Request => None,
                CostSource::Attribute(name) => Some(name),
            },
            failures: limit.counted() == Counted::Failures,
            key: [usage.key.high(), usage.key.low()],
            cost: usage.cost.units(),
        },
    };
    let raw = RawUsage {
        subject: &usage.subject,
        tier: usage.tier.as_deref(),
        period: usage.period,
        units,
    };
    codec::put(bytes, &raw)
}

pub(super) fn take_usage(body: &mut &[u8], items: &[ReceiptItem]) -> Result<UsageItem, CodecError> {
    let RawUsage {
        subject,
        tier,
        period,
        units,
    } = codec::take(body)?;
    let usage = |key, cost, is_counted| Usage {
        key,
        subject: subject.to_owned(),
        tier: tier.map(Into::into),
        period,
        cost,
        is_counted,
    };
    let counted = |position: usize, key: Option<KeyHash>| {
        let item = items.get(position).ok_or(CodecError::Malformed)?.clone();
        Ok(UsageItem {
            usage: usage(key.unwrap_or(item.charge.key), item.charge.cost, true),
            limit: item.limit,
            cost_source: item.cost_source,
            counted: item.counted,
        })
    };
    Ok(match units {
        RawUnits::Counted(position) => counted(position, None)?,
        RawUnits::OfTenant {
            position,
            key: [high, low],
        } => counted(position, Some(KeyHash::from_halves(high, low)))?,
        RawUnits::Uncounted {
            limit,
            cost_attribute,
            failures,
            key: [high, low],
            cost,
        } => {
            let cost = Cost::new(cost).map_err(|_too_large| CodecError::Malformed)?;
            UsageItem {
                usage: usage(KeyHash::from_halves(high, low), cost, false),
                limit: limit.to_owned(),
                cost_source: cost_attribute.map_or(CostSource::Request, |name| {
                    CostSource::Attribute(name.to_owned())
                }),
                counted: if failures {
                    Counted::Failures
                } else {
                    Counted::Requests
                },
            }
        }
    })
}
