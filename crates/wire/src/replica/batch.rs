//! The wire form of a batch of series: a count, followed by the series.
//!
//! Many keys share the same counter definition, so it is written only at its first use in a batch and
//! referred to by index afterwards.
//!
//! Invariant: whatever count a batch claims, decoding allocates for at most [`MAX_BATCH`] series, and
//! for no more than its bytes could hold.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use tollgate_limit::{
    Algorithm, Alignment, Body, CounterKind, KeyHash, MAX_LOG_LIMIT, Nanos, Series, SeriesWords,
    WriterId,
};

use super::MAX_BATCH;
use crate::{
    codec::{self, CodecError, put_u64, take_u64, take_usize},
    rule::RawAlgorithm,
};

/// The most words in one series: two rings of the largest log. Each entry takes three words, because a
/// series also lists the entries of other writers that it refunded.
pub const MAX_WORDS: usize = 2 * (2 + 3 * 10_000);
const _: () = assert!(MAX_LOG_LIMIT == 10_000);

/// The exclusive upper bound of a series' version.
const VERSION_LIMIT: u64 = 1 << 48;
/// A lower bound on an encoded series, whose fields take at least one byte each.
const MIN_SERIES_BYTES: usize = 7;
const MAX_VARINT_BYTES: usize = 9;
/// A counter without its time zone name: two variant tags, three integers and two bytes.
const MAX_COUNTER_BYTES: usize = 2 + 3 * MAX_VARINT_BYTES + 2;
/// A series without its counter and words: the counter index, eight integers and the body's tag.
const MAX_HEADER_BYTES: usize = 3 + 8 * MAX_VARINT_BYTES + 1;

/// An upper bound on the encoded size of a series, in bytes.
#[must_use]
pub fn size_of(series: &Series) -> usize {
    let zone = match &series.counter {
        CounterKind::Charges(Algorithm::FixedWindow(rule))
        | CounterKind::Failures(Algorithm::FixedWindow(rule)) => match rule.alignment {
            Alignment::Calendar(_, zone) => zone.name().len(),
            Alignment::Epoch(_) => 0,
        },
        CounterKind::Charges(_) | CounterKind::Failures(_) | CounterKind::Ban => 0,
    };
    let words = match &series.body {
        Body::Counts { words, .. } => words.iter().copied().map(size_of_word).sum(),
        Body::Tombstone => 0,
    };
    [MAX_COUNTER_BYTES, MAX_HEADER_BYTES, zone, words]
        .into_iter()
        .fold(0, usize::saturating_add)
}

/// Appends series.
pub(super) fn put_batch(body: &mut Vec<u8>, batch: &[Series]) -> Result<(), CodecError> {
    if batch.len() > MAX_BATCH {
        return Err(CodecError::TooLarge);
    }
    codec::put(body, &batch.len())?;
    let mut counters = HashMap::new();
    let mut last = None;
    batch.iter().try_for_each(|series| {
        let next = counters.len();
        // Neighbours usually share their counter, which saves hashing it.
        let number = match last {
            Some((counter, number)) if counter == series.counter => number,
            _ => *counters.entry(series.counter).or_insert(next),
        };
        last = Some((series.counter, number));
        put_u64(body, number as u64);
        if number == next {
            codec::put(body, &RawCounter::from(&series.counter))?;
        }
        put_series(body, series)
    })
}

/// Takes series off a body.
pub(super) fn read_batch(body: &mut &[u8]) -> Result<Vec<Series>, CodecError> {
    let count: usize = codec::take(body)?;
    if count > MAX_BATCH || count > body.len() / MIN_SERIES_BYTES {
        return Err(CodecError::Malformed);
    }
    let mut counters = Vec::new();
    let mut batch = Vec::with_capacity(count);
    for _ in 0..count {
        let number = take_usize(body)?;
        if number == counters.len() {
            counters.push(codec::take::<RawCounter<'_>>(body)?.try_into()?);
        }
        let counter = counters.get(number).ok_or(CodecError::Malformed)?;
        read_series(body, *counter, &mut batch)?;
    }
    Ok(batch)
}

/// The wire form of a [`CounterKind`]. Only append variants.
#[derive(Serialize, Deserialize)]
enum RawCounter<'a> {
    Charges(#[serde(borrow)] RawAlgorithm<'a>),
    Failures(#[serde(borrow)] RawAlgorithm<'a>),
    Ban,
}

impl From<&CounterKind> for RawCounter<'static> {
    fn from(counter: &CounterKind) -> Self {
        match counter {
            CounterKind::Charges(algorithm) => Self::Charges(RawAlgorithm::of(algorithm, None)),
            CounterKind::Failures(algorithm) => Self::Failures(RawAlgorithm::of(algorithm, None)),
            CounterKind::Ban => Self::Ban,
        }
    }
}

impl TryFrom<RawCounter<'_>> for CounterKind {
    type Error = CodecError;

    fn try_from(raw: RawCounter<'_>) -> Result<Self, CodecError> {
        Ok(match raw {
            RawCounter::Charges(raw) => Self::Charges(algorithm(raw)?),
            RawCounter::Failures(raw) => Self::Failures(algorithm(raw)?),
            RawCounter::Ban => Self::Ban,
        })
    }
}

/// Validates the algorithm like a rule's, but rejects a ceiling, which the series carries instead.
fn algorithm(raw: RawAlgorithm<'_>) -> Result<Algorithm, CodecError> {
    if raw.ceiling().is_some() || matches!(raw, RawAlgorithm::BillingPeriod { .. }) {
        return Err(CodecError::Malformed);
    }
    raw.try_into()
}

/// The tags of a [`Body`]. Only append new ones.
const VOID: u8 = 0;
const COUNTS: u8 = 1;

/// Writes a series without its counter, as a list of integers. This avoids serde, because every change is encoded.
fn put_series(out: &mut Vec<u8>, series: &Series) -> Result<(), CodecError> {
    if series.version >= VERSION_LIMIT {
        return Err(CodecError::TooLarge);
    }
    let (key, writer) = (series.key, series.writer.number());
    for number in [key.high(), key.low(), writer, series.version, series.clock] {
        put_u64(out, number);
    }
    match &series.body {
        Body::Tombstone => out.push(VOID),
        Body::Counts { words, .. } if words.len() > MAX_WORDS => return Err(CodecError::TooLarge),
        Body::Counts {
            seen,
            latest,
            words,
        } => {
            out.push(COUNTS);
            for number in [*seen, latest.as_nanos(), words.len() as u64] {
                put_u64(out, number);
            }
            words.iter().for_each(|word| put_u64(out, *word));
        }
    }
    Ok(())
}

/// Reads what [`put_series`] wrote. It fills the words in place, because a restart decodes millions.
fn read_series(
    bytes: &mut &[u8],
    counter: CounterKind,
    batch: &mut Vec<Series>,
) -> Result<(), CodecError> {
    let key = KeyHash::from_halves(take_u64(bytes)?, take_u64(bytes)?);
    let (writer, version, clock) = (take_u64(bytes)?, take_u64(bytes)?, take_u64(bytes)?);
    if version >= VERSION_LIMIT {
        return Err(CodecError::Malformed);
    }
    let body = match u8::try_from(codec::take::<u32>(bytes)?) {
        Ok(VOID) => Body::Tombstone,
        Ok(COUNTS) => Body::Counts {
            seen: take_u64(bytes)?,
            latest: Nanos::new(take_u64(bytes)?),
            words: SeriesWords::new(),
        },
        Ok(_) | Err(_) => return Err(CodecError::Malformed),
    };
    batch.push(Series {
        key,
        counter,
        writer: WriterId::new(writer),
        version,
        clock,
        body,
    });
    match batch.last_mut().map(|series| &mut series.body) {
        Some(Body::Counts { words, .. }) => read_words(bytes, words),
        Some(Body::Tombstone) | None => Ok(()),
    }
}

/// Reads a count and as many words. Rejects a count that the remaining bytes cannot hold, at one byte per word.
fn read_words(bytes: &mut &[u8], words: &mut SeriesWords) -> Result<(), CodecError> {
    let count = take_usize(bytes)?;
    if count > MAX_WORDS || count > bytes.len() {
        return Err(CodecError::Malformed);
    }
    words.reserve_exact(count);
    for _ in 0..count {
        words.push(take_u64(bytes)?);
    }
    Ok(())
}

/// The encoded size of an integer.
const fn size_of_word(word: u64) -> usize {
    match word {
        0..251 => 1,
        251..0x1_0000 => 3,
        0x1_0000..0x1_0000_0000 => 5,
        0x1_0000_0000.. => MAX_VARINT_BYTES,
    }
}
