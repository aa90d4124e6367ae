//! Writes and reads what format version 1 has gained since its first release: hints, limit ids and zones.
//!
//! Each extension looks like a record of the first release, which keeps the format's version. Older files lack them, so
//! every reader here accepts their absence. The fourth extension, packed receipts, is a series that the store reads.

use std::borrow::Cow;

use tollgate_limit::{Body, CounterKind, LimitId, Nanos, NodeId, Series, SeriesWords, WriterId};

use super::{Kind, Manifest, SavedMember};
use crate::{
    codec::{self, CodecError},
    identity::{BootId, ZoneId},
};

const HINTS_WRITER: WriterId = WriterId::new(u64::MAX);

/// Moves the hints of sliding windows to one more series, which looks like a ban with a reserved writer id.
pub(super) fn with_hints_apart(batch: &[Series]) -> Cow<'_, [Series]> {
    if batch.iter().all(|series| series.hinted_slices().is_none()) {
        return Cow::Borrowed(batch);
    }
    let mut batch = batch.to_vec();
    let words: SeriesWords = batch.iter_mut().flat_map(Series::take_hints).collect();
    if let Some(key) = batch.first().map(|series| series.key)
        && !words.is_empty()
    {
        batch.push(Series {
            key,
            counter: CounterKind::Ban,
            writer: HINTS_WRITER,
            version: 0,
            clock: 0,
            body: Body::Counts {
                seen: 0,
                latest: Nanos::ZERO,
                words,
            },
        });
    }
    Cow::Owned(batch)
}

/// Undoes [`with_hints_apart`].
pub(super) fn restore_hints(batch: &mut Vec<Series>) {
    let last = batch.pop_if(|last| (last.counter, last.writer) == (CounterKind::Ban, HINTS_WRITER));
    if let Some(Body::Counts { words, .. }) = last.map(|series| series.body) {
        let hints = &mut words.into_iter();
        batch
            .iter_mut()
            .for_each(|series| series.restore_hints(hints));
    }
}

/// Appends the limit of a batch, if all its series have the same. The bytes look like an empty batch
/// with a monotonic time of zero.
pub(super) fn put_limit(out: &mut Vec<u8>, batch: &[Series]) -> Result<(), CodecError> {
    let mut limits = batch.iter().map(|series| series.key.limit());
    match limits.next() {
        Some(limit) if limit != LimitId::UNKNOWN && limits.all(|other| other == limit) => {
            codec::put(out, &(0_u64, limit.0, Kind::Series, 0_usize))
        }
        Some(_) | None => Ok(()),
    }
}

/// Takes what [`put_limit`] wrote, if it comes next.
pub(super) fn take_limit(block: &mut &[u8]) -> Option<LimitId> {
    let mut rest = *block;
    let Ok((0_u64, limit @ 1.., Kind::Series, 0_usize)) = codec::take::<(_, u32, _, _)>(&mut rest)
    else {
        return None;
    };
    *block = rest;
    Some(LimitId(limit))
}

/// The members' zones, stored as an extra manifest. Each member's `boot` field, normally the id of its process, holds
/// the hash of its zone instead. The manifest's own `boot` is real, and pairs it with the manifest that follows.
#[derive(Clone, Debug)]
pub struct ZoneRecord(pub Manifest);

impl ZoneRecord {
    /// The `saved_at_ms` that distinguishes this record from a real manifest.
    pub const MARKER: u64 = 0;

    /// Returns `None` if no member of `manifest` has a zone.
    pub fn encode(
        manifest: &Manifest,
        zone_of: impl Fn(&NodeId) -> Option<ZoneId>,
    ) -> Option<Self> {
        let mut members = Vec::new();
        for member in &manifest.members {
            if let Some(zone) = zone_of(&member.node) {
                members.push(SavedMember {
                    boot: BootId(zone.hash()),
                    ..member.clone()
                });
            }
        }
        if members.is_empty() {
            return None;
        }
        Some(Self(Manifest {
            boot: manifest.boot,
            saved_at_ms: Self::MARKER,
            members,
        }))
    }

    pub fn zone_of(&self, node: &NodeId) -> Option<ZoneId> {
        let member = self.0.members.iter().find(|it| it.node == *node)?;
        Some(ZoneId::new(member.boot.0))
    }
}
