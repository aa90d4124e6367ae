//! Tests of the control task, over loopback sockets.

mod harness;
mod lifecycle;
mod refusals;

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use tollgate_limit::NodeId;
use tollgate_wire::identity::{BootId, Identity, Phase};

/// An active identity with this generation.
pub(crate) fn identity(node: &str, generation: u64) -> Identity {
    Identity {
        node: NodeId::new(node).unwrap(),
        boot: BootId(1),
        generation,
        peer: SocketAddr::from((Ipv4Addr::LOCALHOST, 7601)),
        api: SocketAddr::from((Ipv4Addr::LOCALHOST, 7600)),
        weight: 1,
        newest_version: 1,
        oldest_version: 1,
        phase: Phase::Active,
        tail: vec![1, 2, 3],
    }
}

/// Blocks the thread, to simulate a paused process.
#[expect(clippy::disallowed_methods, reason = "simulates a paused process")]
pub(super) fn stall(span: Duration) {
    std::thread::sleep(span);
}
