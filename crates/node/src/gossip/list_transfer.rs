//! Fetches and serves a node's complete member list over a QUIC stream, and explains failed fetches to the operator.
//!
//! The request is the requester's cluster fingerprint, a hash of the cluster's settings. The response is the
//! responder's fingerprint, followed by its members in the gossip encoding, itself first.
//!
//! Invariants: a fetch takes at most [`FETCH_TIMEOUT`] and [`MAX_LIST_BYTES`]; the first member matches the
//! certificate; a list from a cluster with other settings is rejected.

use std::{net::SocketAddr, time::Duration};

use bytes::Buf as _;
use foca::{Codec as _, Member, State};
use quinn::{Connection, ReadError, ReadToEndError, RecvStream, SendStream, WriteError};
use thiserror::Error;
use tokio::time::timeout;
use tollgate_limit::NodeId;
use tollgate_wire::{
    CodecError,
    identity::{Identity, Phase},
};

use super::{
    codec::GossipCodec,
    identity::{Gossiped, TOO_OLD, identity_of},
};
use crate::transport::{DialError, NodeConnection, close::CloseCode, may_heal};

pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a list, which is enough for a few thousand members.
pub(super) const MAX_LIST_BYTES: usize = 1 << 20;
const FINGERPRINT_BYTES: usize = 8;

#[derive(Debug)]
pub(super) struct MemberList {
    /// The connection on which it arrived.
    pub(super) from: NodeConnection,
    /// The node that sent it.
    pub(super) responder: Identity,
    /// All members that the responder knows, itself first.
    pub(super) members: Vec<Member<Gossiped>>,
}

impl MemberList {
    /// Whether it lists a running member at `address`.
    pub(super) fn knows(&self, address: SocketAddr) -> bool {
        self.running().any(|it| it.address() == address)
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &Identity> {
        let running = self.members.iter().filter(|it| it.state() != State::Down);
        running.map(identity_of)
    }

    pub(super) fn has_active_member(&self) -> bool {
        self.running().any(|it| it.phase == Phase::Active)
    }
}

/// A member list could not be fetched. Nothing was changed.
#[derive(Clone, Debug, Error, PartialEq)]
pub(super) enum FetchError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("the stream failed: {0}")]
    Stream(String),
    #[error("the connection was closed: {0}")]
    Closed(quinn::ConnectionError),
    #[error("fetching the member list timed out")]
    TimedOut,
    /// The response is not a member list.
    #[error(transparent)]
    Malformed(#[from] CodecError),
    /// The first member does not match the certificate.
    #[error("the sender of the member list does not match its certificate")]
    OtherSender,
    /// The responder's cluster has another name, hash key or number of slots.
    #[error("the node has other cluster settings (name, slots or hash key)")]
    OtherCluster,
    /// A running member shares no version of the peer protocol with this node.
    #[error("{0} {TOO_OLD}")]
    OldMember(NodeId),
    /// Two running processes have one node id. `is_own` says whether that is this node's id or another member's.
    #[error("another node with the id {node} is running at {address}")]
    DuplicateId {
        node: NodeId,
        address: SocketAddr,
        is_own: bool,
    },
}

impl FetchError {
    /// Whether the error may be transient.
    pub(super) fn may_heal(&self) -> bool {
        match self {
            Self::Dial(error) => error.may_heal(),
            Self::Closed(error) => may_heal(error),
            Self::Stream(_) | Self::TimedOut => true,
            Self::Malformed(_)
            | Self::OtherSender
            | Self::OtherCluster
            | Self::OldMember(_)
            | Self::DuplicateId { .. } => false,
        }
    }

    /// The address of another process with this node's id, if dialling `seed` failed for that reason. That process is
    /// either the seed itself or one of the members that the seed listed.
    pub(super) fn duplicate_at(&self, seed: SocketAddr) -> Option<SocketAddr> {
        if *self == Self::Dial(DialError::SameName) {
            return Some(seed);
        }
        self.listed_duplicate()
    }

    /// The address of another running process with this node's id, if the fetched list had one.
    pub(super) const fn listed_duplicate(&self) -> Option<SocketAddr> {
        if let Self::DuplicateId {
            address,
            is_own: true,
            ..
        } = self
        {
            return Some(*address);
        }
        None
    }

    /// The cause and the cure of a refusal by `seed`, an address that this node dialled to join.
    pub(super) fn advice(&self, seed: SocketAddr) -> String {
        const NEW_ID: &str = "stop one of the two, or give it another id: set node_id, or delete \
                              DATA_DIR/node_id if the data directory is a copy";
        // The peer chooses part of this text, so remove control characters and limit the length.
        let error: String = self
            .to_string()
            .chars()
            .filter(|it| !it.is_control())
            .take(200)
            .collect();
        match self {
            Self::DuplicateId { .. } => format!("duplicate node id: {error}; {NEW_ID}"),
            Self::OldMember(_) => self.to_string(),
            Self::Dial(DialError::SameName | DialError::Itself) => {
                format!(
                    "duplicate node id: another node with this node's id is running at {seed}; {NEW_ID}"
                )
            }
            Self::OtherCluster | Self::Closed(quinn::ConnectionError::ApplicationClosed(_)) => {
                format!(
                    "the seed {seed} is in another cluster ({error}); correct the seeds, or give both \
                 nodes the same cluster.toml and hash key"
                )
            }
            Self::Dial(DialError::Handshake(_)) | Self::Closed(_) => format!(
                "the secrets (or CAs) of this node and {seed} differ, the seed is in another cluster, \
                 a clock is wrong, or a certificate has expired ({error}); check the clocks, give \
                 both nodes the same secret file, or correct the seeds, and restart the node that you changed"
            ),
            Self::Dial(_)
            | Self::Stream(_)
            | Self::TimedOut
            | Self::Malformed(_)
            | Self::OtherSender => {
                format!("{seed}: {error}; check {}", self.settings_to_compare())
            }
        }
    }

    /// The settings that an operator should compare between the two nodes if the error persists.
    pub(super) fn settings_to_compare(&self) -> &'static str {
        match self {
            Self::Dial(DialError::SameName | DialError::Itself) | Self::DuplicateId { .. } => {
                "the node ids: no two processes may have one"
            }
            Self::OtherCluster => CLUSTER_SETTINGS,
            Self::Closed(error) if CloseCode::of(error).is_some() => CLUSTER_SETTINGS,
            Self::Dial(DialError::Handshake(_)) | Self::Closed(_) => {
                "the secret files, or the CA and the cluster name of both certificates, and the clocks"
            }
            Self::Dial(_)
            | Self::Stream(_)
            | Self::TimedOut
            | Self::Malformed(_)
            | Self::OldMember(_)
            | Self::OtherSender => "the addresses of the seeds, and the versions of the program",
        }
    }
}

const CLUSTER_SETTINGS: &str =
    "the name, the slots and the hash key of the cluster, and the log of that node";

/// Fetches the member list of the node at the other end of `from`.
pub(super) async fn fetch(
    from: NodeConnection,
    fingerprint: u64,
) -> Result<MemberList, FetchError> {
    let fetched = timeout(FETCH_TIMEOUT, fetch_bytes(&from.connection, fingerprint)).await;
    let bytes = fetched.map_err(|_elapsed| FetchError::TimedOut)??;
    let (theirs, mut rest) = bytes.split_first_chunk().ok_or(CodecError::Malformed)?;
    if u64::from_le_bytes(*theirs) != fingerprint {
        return Err(FetchError::OtherCluster);
    }
    let mut members = Vec::new();
    while rest.has_remaining() {
        members.push(GossipCodec.decode_member(&mut rest)?);
    }
    let responder = identity_of(members.first().ok_or(CodecError::Malformed)?).clone();
    if responder.node != from.node {
        return Err(FetchError::OtherSender);
    }
    Ok(MemberList {
        from,
        responder,
        members,
    })
}

async fn fetch_bytes(connection: &Connection, fingerprint: u64) -> Result<Vec<u8>, FetchError> {
    let (mut request, mut response) = connection.open_bi().await.map_err(FetchError::Closed)?;
    let written = request.write_all(&fingerprint.to_le_bytes()).await;
    written.map_err(|error| {
        if let WriteError::ConnectionLost(error) = error {
            FetchError::Closed(error)
        } else {
            FetchError::Stream(error.to_string())
        }
    })?;
    request
        .finish()
        .map_err(|error| FetchError::Stream(error.to_string()))?;
    let read = response
        .read_to_end(MAX_LIST_BYTES + FINGERPRINT_BYTES)
        .await;
    read.map_err(|error| {
        if let ReadToEndError::Read(ReadError::ConnectionLost(error)) = error {
            FetchError::Closed(error)
        } else {
            FetchError::Stream(error.to_string())
        }
    })
}

/// Reads a request and returns the requester's cluster fingerprint.
pub(super) async fn read_request(request: &mut RecvStream) -> Result<u64, FetchError> {
    let mut bytes = [0; FINGERPRINT_BYTES];
    let read = timeout(FETCH_TIMEOUT, request.read_exact(&mut bytes)).await;
    let read = read.map_err(|_elapsed| FetchError::TimedOut)?;
    read.map_err(|error| FetchError::Stream(error.to_string()))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Encodes a response. Down members come last, so they are the first to be cut off at the size limit.
pub(super) fn encode_response<'a>(
    fingerprint: u64,
    own: &'a Member<Gossiped>,
    others: impl Iterator<Item = &'a Member<Gossiped>>,
) -> Vec<u8> {
    let mut bytes = fingerprint.to_le_bytes().to_vec();
    let (up, down): (Vec<_>, Vec<_>) = others.partition(|member| member.state() != State::Down);
    for member in std::iter::once(own).chain(up).chain(down) {
        let length = bytes.len();
        let written = GossipCodec.encode_member(member, &mut bytes);
        if written.is_err() || bytes.len() > MAX_LIST_BYTES {
            bytes.truncate(length);
            break;
        }
    }
    bytes
}

pub(super) async fn write_response(mut stream: SendStream, bytes: Vec<u8>) {
    let written = timeout(FETCH_TIMEOUT, stream.write_all(&bytes)).await;
    let finished = matches!(written, Ok(Ok(()))) && stream.finish().is_ok();
    if !finished {
        tracing::debug!("cannot send the member list");
    }
}
