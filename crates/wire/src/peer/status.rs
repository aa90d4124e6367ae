//! The status that a node sends to each peer when it connects, and whenever the status changes.

use std::net::SocketAddr;

use tollgate_limit::{Nanos, NodeId, SlotSet};

use super::tag;
use crate::{
    codec::{self, CodecError},
    identity::{BootId, Identity},
    replica::slots::{put_slots, read_slots},
};

/// The longest release or zone name, in bytes.
const MAX_TEXT: usize = 253;

/// What a node tells its peers about itself. It has no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The sender's current identity, which gossip would deliver later.
    pub identity: Identity,
    /// The sender's release, such as `0.11.0`.
    pub release: String,
    /// The name of the sender's zone.
    pub zone: Option<String>,
    /// The fingerprint of the CA that issued the sender's certificate.
    pub issuer: u64,
    /// The fingerprints of the CAs that the sender trusts.
    pub trusted: Vec<u64>,
    /// Other members that are joining, so that concurrent newcomers meet before they own slots.
    pub joining: Vec<Identity>,
    /// The voters that the sender cannot reach, while that leaves it in a minority.
    pub missing: Vec<NodeId>,
    /// Voters that an operator has just told the sender to forget.
    pub forgotten: Vec<NodeId>,
    /// Slots that have lost every copy. The receiver adds them to those that it knows.
    pub losses: Vec<Loss>,
    /// Former members that may still be running. The receiver adds them to those that it knows.
    pub absences: Vec<Absence>,
}

/// A node that disappeared without leaving: it has crashed, or is behind a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Absence {
    /// The node.
    pub node: NodeId,
    /// Its last peer address, if that is known.
    pub address: Option<SocketAddr>,
    /// The time since it disappeared.
    pub age: Nanos,
    /// The process that disappeared, if that is known.
    pub boot: Option<BootId>,
    /// Whether it took the majority of the cluster with it.
    pub is_in_majority: bool,
}

/// Slots whose counters were lost with a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The member.
    pub node: NodeId,
    /// Its process. `u64::MAX` stands for all losses that did not fit the list, and `node` is then one of their members.
    pub boot: BootId,
    /// Its last known generation.
    pub generation: u64,
    /// The time since the loss was detected.
    pub age: Nanos,
    /// The slots. An empty set cancels the losses of this process up to `generation`: it has returned.
    pub slots: SlotSet,
}

impl MemberStatus {
    /// The version byte of its frame.
    pub const VERSION: u8 = 3;
    /// The most entries in `trusted`, `joining` and `losses`.
    pub const MAX_ENTRIES: usize = 32;
    /// The most entries in `missing`, `forgotten` and `absences`.
    pub const MAX_VOTERS: usize = 1_000;

    /// A status with only an identity.
    #[must_use]
    pub const fn new(identity: Identity) -> Self {
        Self {
            identity,
            release: String::new(),
            zone: None,
            issuer: 0,
            trusted: Vec::new(),
            joining: Vec::new(),
            missing: Vec::new(),
            forgotten: Vec::new(),
            losses: Vec::new(),
            absences: Vec::new(),
        }
    }

    /// Appends the status to a body.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if it exceeds a bound; part of it may have been appended.
    pub fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        let zone = self.zone.as_deref();
        if self.release.len().max(zone.map_or(0, str::len)) > MAX_TEXT {
            return Err(CodecError::TooLarge);
        }
        let head = (
            tag::STATUS,
            &self.identity,
            &self.release,
            zone,
            self.issuer,
        );
        codec::put(body, &head)?;
        codec::put_list(body, Self::MAX_ENTRIES, &self.trusted, codec::put)?;
        codec::put_list(body, Self::MAX_ENTRIES, &self.joining, codec::put)?;
        codec::put_list(body, Self::MAX_VOTERS, &self.missing, put_node)?;
        codec::put_list(body, Self::MAX_VOTERS, &self.forgotten, put_node)?;
        codec::put_list(body, Self::MAX_ENTRIES, &self.losses, put_loss)?;
        codec::put_list(body, Self::MAX_VOTERS, &self.absences, put_absence)
    }

    /// Takes a status off a body that starts after its tag.
    pub(super) fn take(body: &mut &[u8]) -> Result<Self, CodecError> {
        let (identity, release, zone, issuer): (_, &str, Option<&str>, _) = codec::take(body)?;
        if release.len().max(zone.map_or(0, str::len)) > MAX_TEXT {
            return Err(CodecError::Malformed);
        }
        Ok(Self {
            identity,
            release: release.to_owned(),
            zone: zone.map(str::to_owned),
            issuer,
            trusted: codec::take_list(body, Self::MAX_ENTRIES, |body| codec::take(body))?,
            joining: codec::take_list(body, Self::MAX_ENTRIES, |body| codec::take(body))?,
            missing: codec::take_list(body, Self::MAX_VOTERS, take_node)?,
            forgotten: codec::take_list(body, Self::MAX_VOTERS, take_node)?,
            losses: codec::take_list(body, Self::MAX_ENTRIES, take_loss)?,
            absences: codec::take_list(body, Self::MAX_VOTERS, take_absence)?,
        })
    }
}

impl Loss {
    /// A loss that has just been detected.
    #[must_use]
    pub fn new(member: &Identity, slots: SlotSet) -> Self {
        Self {
            node: member.node.clone(),
            boot: member.boot,
            generation: member.generation,
            age: Nanos::ZERO,
            slots,
        }
    }
}

impl Absence {
    /// The absence of a node that disappeared `age` ago.
    #[must_use]
    pub const fn new(node: NodeId, address: Option<SocketAddr>, age: Nanos) -> Self {
        Self {
            node,
            address,
            age,
            boot: None,
            is_in_majority: false,
        }
    }
}

fn put_absence(body: &mut Vec<u8>, absence: &Absence) -> Result<(), CodecError> {
    put_node(body, &absence.node)?;
    codec::put(body, &(absence.address, absence.age.as_nanos()))?;
    codec::put(body, &(absence.boot, absence.is_in_majority))
}

fn take_absence(body: &mut &[u8]) -> Result<Absence, CodecError> {
    let node = take_node(body)?;
    let (address, age) = codec::take(body)?;
    let mut absence = Absence::new(node, address, Nanos::new(age));
    (absence.boot, absence.is_in_majority) = codec::take(body)?;
    Ok(absence)
}

fn put_node(body: &mut Vec<u8>, node: &NodeId) -> Result<(), CodecError> {
    codec::put(body, &node.as_str())
}

fn take_node(body: &mut &[u8]) -> Result<NodeId, CodecError> {
    NodeId::new(codec::take(body)?).ok_or(CodecError::Malformed)
}

fn put_loss(body: &mut Vec<u8>, loss: &Loss) -> Result<(), CodecError> {
    put_node(body, &loss.node)?;
    codec::put(body, &(loss.boot, loss.generation, loss.age.as_nanos()))?;
    put_slots(body, &loss.slots)
}

fn take_loss(body: &mut &[u8]) -> Result<Loss, CodecError> {
    Ok(Loss {
        node: take_node(body)?,
        boot: codec::take(body)?,
        generation: codec::take(body)?,
        age: Nanos::new(codec::take(body)?),
        slots: read_slots(body)?,
    })
}
