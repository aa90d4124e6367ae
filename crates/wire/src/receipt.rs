//! Encodes, seals and verifies receipts.
//!
//! A receipt is unpadded URL-safe Base64 of a version, the charges, and a *seal*: a MAC under the
//! cluster's hash key. Nodes therefore store nothing per check, any node can process any receipt, and
//! clients cannot forge one.
//!
//! Invariant: the contents are decoded only after the seal is verified.

mod usage;

use std::cell::RefCell;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tollgate_limit::{
    Charge, ChargedAt, CheckId, Cost, CostSource, Counted, Decision, HashKey, KeyHash, KeyHasher,
    LimitCheck, MAX_LIMITS_PER_POLICY, Nanos, Receipt, ReceiptItem, ReceiptItems, ReceiptTerms,
};

use crate::{
    codec::{self, CodecError},
    peer::sharing::{put_tenant_of, take_tenant_of},
    rule::RawRule,
};

/// The longest receipt, in bytes. It fits a policy with the maximum number of limits.
pub const MAX_RECEIPT_TEXT: usize = 32 * 1024;

/// The version of the sealed layout.
const VERSION: u8 = 1;
/// The same layout, followed by [`ReceiptTerms`].
const VERSION_WITH_TERMS: u8 = 2;
/// The initial size of the encoding buffer.
const TYPICAL_BYTES: usize = 512;

/// Which charges a receipt records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// Every charge.
    All,
    /// Only the permits of concurrency limits.
    Permits,
}

/// The text is not a receipt of this cluster. The caller is at fault.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("not an id that this cluster gave out")]
pub struct NotAReceipt;

/// The header of a receipt; its items follow.
#[derive(Serialize, Deserialize)]
struct RawReceipt {
    boot: u64,
    number: u64,
    made: u64,
    items: u8,
}

/// The values of `RawItem::at`: where the charge was made.
const AT_OWNER: u8 = 0;
const AT_LOCAL: u8 = 1;
const AT_STANDBY: u8 = 2;

/// One limit of a receipt.
#[derive(Serialize, Deserialize)]
struct RawItem<'a> {
    limit: &'a str,
    cost_attribute: Option<&'a str>,
    failures: bool,
    at: u8,
    key_high: u64,
    key_low: u64,
    #[serde(borrow)]
    rule: RawRule<'a>,
    cost: u64,
    slice: u64,
    /// The boot that made the charge. `None`, which is shorter, means the boot in the header.
    boot: Option<u64>,
}

impl<'a> RawItem<'a> {
    /// `None` if the limit has no charge to adjust.
    fn of(decision: &'a LimitCheck, entry_boot: u64) -> Option<Self> {
        let at = match ChargedAt::of(decision)? {
            ChargedAt::Owner => AT_OWNER,
            ChargedAt::Standby => AT_STANDBY,
            ChargedAt::Local => AT_LOCAL,
        };
        Some(Self {
            limit: decision.limit.name(),
            cost_attribute: match decision.limit.cost_source() {
                CostSource::Request => None,
                CostSource::Attribute(name) => Some(name),
            },
            failures: decision.limit.counted() == Counted::Failures,
            at,
            key_high: decision.key.high(),
            key_low: decision.key.low(),
            rule: (&decision.rule).into(),
            cost: decision.charged.units(),
            slice: decision.verdict.charged_slice,
            boot: (decision.boot != entry_boot).then_some(decision.boot),
        })
    }

    /// Decodes an item of a receipt that `entry_boot` sealed.
    fn into_item(self, entry_boot: u64) -> Result<ReceiptItem, CodecError> {
        Ok(ReceiptItem {
            limit: self.limit.to_owned(),
            cost_source: match self.cost_attribute {
                None => CostSource::Request,
                Some(name) => CostSource::Attribute(name.to_owned()),
            },
            counted: if self.failures {
                Counted::Failures
            } else {
                Counted::Requests
            },
            at: match self.at {
                AT_OWNER => ChargedAt::Owner,
                AT_LOCAL => ChargedAt::Local,
                AT_STANDBY => ChargedAt::Standby,
                _ => return Err(CodecError::Malformed),
            },
            charge: Charge {
                key: KeyHash::from_halves(self.key_high, self.key_low),
                rule: self.rule.try_into()?,
                cost: Cost::new(self.cost).map_err(|_error| CodecError::Malformed)?,
                slice: self.slice,
                boot: self.boot.unwrap_or(entry_boot),
            },
        })
    }
}

thread_local! {
    /// Reusable buffers for a receipt's bytes and text, so that sealing rarely allocates.
    static SCRATCH: RefCell<(Vec<u8>, String)> = const { RefCell::new((Vec::new(), String::new())) };
}

/// Builds the receipt of a decision and passes it to `write`. `made` is the decision's Unix time in seconds.
///
/// # Errors
/// [`CodecError::TooLarge`] if the decision has more limits, or longer attribute names, than a valid
/// check can. `write` is not called.
pub fn seal(
    decision: &Decision,
    contents: Contents,
    made: u64,
    key: &HashKey,
    write: impl FnOnce(&str),
) -> Result<(), CodecError> {
    let (mut bytes, mut text) = SCRATCH.take();
    bytes.clear();
    text.clear();
    bytes.reserve(TYPICAL_BYTES);
    let put = put_receipt(&mut bytes, decision, contents, made);
    if put.is_ok() {
        let seal = seal_of(&bytes, key);
        bytes.extend_from_slice(&seal.to_le_bytes());
        URL_SAFE_NO_PAD.encode_string(&bytes, &mut text);
    }
    let sealed = match put {
        Ok(()) if text.len() > MAX_RECEIPT_TEXT => Err(CodecError::TooLarge),
        Ok(()) => {
            write(&text);
            Ok(())
        }
        Err(error) => Err(error),
    };
    SCRATCH.set((bytes, text));
    sealed
}

fn put_receipt(
    bytes: &mut Vec<u8>,
    decision: &Decision,
    contents: Contents,
    made: u64,
) -> Result<(), CodecError> {
    let items = || {
        let wanted = decision.limits.iter().filter(|limit| match contents {
            Contents::All => true,
            Contents::Permits => limit.limit.is_concurrency(),
        });
        wanted.filter_map(|limit| RawItem::of(limit, decision.id.boot))
    };
    let count = items().count();
    if count > MAX_LIMITS_PER_POLICY {
        return Err(CodecError::TooLarge);
    }
    let count = u8::try_from(count).map_err(|_error| CodecError::TooLarge)?;
    let terms = match contents {
        Contents::All => ReceiptTerms::of(decision),
        Contents::Permits => ReceiptTerms::default(),
    };
    // A check that waited can be refused after its usage was attached.
    let has_usage = contents == Contents::All
        && (decision.limits.iter()).any(|decided| decided.usage.is_some())
        && decision.is_allowed();
    bytes.push(if terms.is_empty() && !has_usage {
        VERSION
    } else {
        VERSION_WITH_TERMS
    });
    let head = RawReceipt {
        boot: decision.id.boot,
        number: decision.id.number,
        made,
        items: count,
    };
    codec::put(bytes, &head)?;
    items().try_for_each(|item| codec::put(bytes, &item))?;
    if !terms.is_empty() || has_usage {
        codec::put(bytes, &terms.ttl.map(Nanos::as_nanos))?;
        codec::put_list(bytes, MAX_LIMITS_PER_POLICY, &terms.tenants, put_tenant_of)?;
    }
    if has_usage {
        usage::put_usage(bytes, decision)?;
    }
    Ok(())
}

/// Verifies and decodes a receipt.
///
/// # Errors
/// [`NotAReceipt`] if the text is malformed or its seal is wrong.
pub fn open(text: &str, key: &HashKey) -> Result<Receipt, NotAReceipt> {
    if text.len() > MAX_RECEIPT_TEXT {
        return Err(NotAReceipt);
    }
    let bytes = URL_SAFE_NO_PAD
        .decode(text)
        .map_err(|_not_base64| NotAReceipt)?;
    let (body, seal) = bytes.split_last_chunk().ok_or(NotAReceipt)?;
    // A single integer comparison, so its timing does not reveal how much of the seal matches.
    if u64::from_le_bytes(*seal) != seal_of(body, key) {
        return Err(NotAReceipt);
    }
    let [version @ (VERSION | VERSION_WITH_TERMS), body @ ..] = body else {
        return Err(NotAReceipt);
    };
    read_receipt(*version, body).map_err(|_malformed| NotAReceipt)
}

fn read_receipt(version: u8, mut body: &[u8]) -> Result<Receipt, CodecError> {
    let head: RawReceipt = codec::take(&mut body)?;
    if usize::from(head.items) > MAX_LIMITS_PER_POLICY {
        return Err(CodecError::Malformed);
    }
    let mut items = ReceiptItems::new();
    for _ in 0..head.items {
        let item = codec::take::<RawItem<'_>>(&mut body)?;
        items.push(item.into_item(head.boot)?);
    }
    let mut terms = ReceiptTerms::default();
    if version == VERSION_WITH_TERMS {
        terms.ttl = codec::take::<Option<u64>>(&mut body)?.map(Nanos::new);
        terms.tenants = codec::take_list(&mut body, MAX_LIMITS_PER_POLICY, take_tenant_of)?.into();
        while !body.is_empty() && terms.usage.len() < MAX_LIMITS_PER_POLICY {
            terms.usage.push(usage::take_usage(&mut body, &items)?);
        }
    }
    codec::end(body)?;
    Ok(Receipt {
        id: CheckId {
            boot: head.boot,
            number: head.number,
        },
        made: head.made,
        items,
        terms,
    })
}

/// The MAC covers the version byte, so a receipt cannot be passed off as another version.
fn seal_of(body: &[u8], key: &HashKey) -> u64 {
    let mut hasher = KeyHasher::new(key);
    hasher.part(b"receipt");
    hasher.part(body);
    hasher.finish().low()
}
