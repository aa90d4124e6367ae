//! The records that a node saves to disk, and the recovery status that it sends to its followers.
//!
//! Both layouts are stored formats: see `docs/internals/stored-format.md`.

mod extensions;

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use tollgate_limit::{Nanos, NodeId, Series, SlotSet};

pub use self::extensions::ZoneRecord;
use self::extensions::{put_limit, restore_hints, take_limit, with_hints_apart};
use super::{
    batch::{put_batch, read_batch},
    slots::{put_slots, read_slots},
};
use crate::{
    codec::{self, CodecError, take_list},
    identity::BootId,
};

/// The version byte of a frame that holds a [`Status`] instead of a delivery.
pub const STATUS_VERSION: u8 = 2;
/// The most departures in a list.
pub const MAX_DEPARTURES: usize = 512;
/// The most boots in [`Departure::lost_with`].
pub const MAX_LOST_WITH: usize = 64;
const MAX_MEMBERS: usize = 4_096;

/// When a record was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timestamp {
    /// Monotonic time, continued from one boot to the next.
    pub log: Nanos,
    /// Unix time.
    pub unix: Nanos,
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record<'a> {
    /// Series to merge.
    Series(Cow<'a, [Series]>),
    /// Slots whose earlier records no longer count.
    Forget(Cow<'a, SlotSet>),
    /// Replaces the previous manifest.
    Manifest(Cow<'a, Manifest>),
    /// Replaces the previous list.
    Departures(Cow<'a, [Departure]>),
}

/// Which processes held the cluster's counters when a log was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The process that wrote the log.
    pub boot: BootId,
    /// Unix time.
    pub saved_at_ms: u64,
    /// The members of the placement.
    pub members: Vec<SavedMember>,
}

/// A member in a [`Manifest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedMember {
    /// Its id.
    pub node: NodeId,
    /// Its process.
    pub boot: BootId,
    /// Its weight.
    pub weight: u8,
}

/// Evidence that the cluster continued without a process, which makes that process's log stale.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    /// The process.
    pub boot: BootId,
    /// Applies only to manifests saved before this Unix time.
    pub saved_before_ms: u64,
    /// Applies only from this Unix time on.
    pub effective_at_ms: u64,
    /// Processes that were lost at the same time, and so did not carry its counters on.
    pub lost_with: Vec<BootId>,
}

/// What became of a node's saved state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Progress {
    /// It has not reached its owners yet.
    Restoring,
    /// The cluster has it, or something newer.
    Restored,
    /// There was none, or part of it was unreadable.
    Unavailable,
}

/// The first frame on a replication stream from a node with persistence; repeated when it changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The sender.
    pub boot: BootId,
    /// Its own saved state.
    pub progress: Progress,
    /// Whether it knows of saved state that the cluster may still lack.
    pub is_incomplete: bool,
    /// The departures that it knows of.
    pub departures: Vec<Departure>,
}

#[derive(Serialize, Deserialize)]
enum Kind {
    Series,
    Forget,
    Manifest,
    Departures,
}

impl Record<'_> {
    /// Appends the record to a block.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if it exceeds a bound; part of it may have been appended.
    pub fn put(&self, out: &mut Vec<u8>, at: Timestamp) -> Result<(), CodecError> {
        codec::put(out, &(at.log.as_nanos(), at.unix.as_nanos()))?;
        match self {
            Self::Series(series) => {
                codec::put(out, &Kind::Series)?;
                put_batch(out, &with_hints_apart(series))?;
                put_limit(out, series)
            }
            Self::Forget(slots) => {
                codec::put(out, &Kind::Forget)?;
                put_slots(out, slots)
            }
            Self::Manifest(it) => {
                codec::put(
                    out,
                    &(Kind::Manifest, it.boot, it.saved_at_ms, it.members.len()),
                )?;
                it.members
                    .iter()
                    .try_for_each(|it| codec::put(out, &(it.node.as_str(), it.boot, it.weight)))
            }
            Self::Departures(departures) => {
                codec::put(out, &Kind::Departures)?;
                put_departures(out, departures)
            }
        }
    }

    /// Takes a record off the front of a block.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed.
    pub fn take(block: &mut &[u8]) -> Result<(Timestamp, Self), CodecError> {
        let at = Timestamp {
            log: Nanos::new(codec::take(block)?),
            unix: Nanos::new(codec::take(block)?),
        };
        let record = match codec::take(block)? {
            Kind::Series => {
                let mut series = read_batch(block)?;
                restore_hints(&mut series);
                if let Some(limit) = take_limit(block) {
                    for series in &mut series {
                        series.key = series.key.with_limit(limit);
                    }
                }
                Self::Series(series.into())
            }
            Kind::Forget => Self::Forget(Cow::Owned(read_slots(block)?)),
            Kind::Manifest => Self::Manifest(Cow::Owned(Manifest {
                boot: codec::take(block)?,
                saved_at_ms: codec::take(block)?,
                members: take_list(block, MAX_MEMBERS, take_member)?,
            })),
            Kind::Departures => {
                Self::Departures(take_list(block, MAX_DEPARTURES, take_departure)?.into())
            }
        };
        Ok((at, record))
    }
}

impl Status {
    /// Appends the status to a body.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if it exceeds a bound.
    pub fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        codec::put(body, &(self.boot, self.progress, self.is_incomplete))?;
        put_departures(body, &self.departures)
    }

    /// Reads a status.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed.
    pub fn read(mut body: &[u8]) -> Result<Self, CodecError> {
        let (boot, progress, is_incomplete) = codec::take(&mut body)?;
        let departures = take_list(&mut body, MAX_DEPARTURES, take_departure)?;
        codec::end(body)?;
        Ok(Self {
            boot,
            progress,
            is_incomplete,
            departures,
        })
    }
}

fn put_departures(out: &mut Vec<u8>, list: &[Departure]) -> Result<(), CodecError> {
    if list.len() > MAX_DEPARTURES || list.iter().any(|it| it.lost_with.len() > MAX_LOST_WITH) {
        return Err(CodecError::TooLarge);
    }
    codec::put(out, &list.len())?;
    list.iter().try_for_each(|it| {
        codec::put(
            out,
            &(
                it.boot,
                it.saved_before_ms,
                it.effective_at_ms,
                &it.lost_with,
            ),
        )
    })
}

fn take_departure(body: &mut &[u8]) -> Result<Departure, CodecError> {
    Ok(Departure {
        boot: codec::take(body)?,
        saved_before_ms: codec::take(body)?,
        effective_at_ms: codec::take(body)?,
        lost_with: take_list(body, MAX_LOST_WITH, |body| codec::take(body))?,
    })
}

fn take_member(body: &mut &[u8]) -> Result<SavedMember, CodecError> {
    Ok(SavedMember {
        node: NodeId::new(codec::take(body)?).ok_or(CodecError::Malformed)?,
        boot: codec::take(body)?,
        weight: codec::take(body)?,
    })
}
