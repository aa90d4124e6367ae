//! Tells one peer two things about this node that gossip does not carry.
//!
//! - Its *status*: its release, zone and similar facts.
//! - Its *operator state*: the overrides and switches that operators have set. Only a digest is sent, and a peer with
//!   another digest fetches the state. A peer with an older protocol version is sent the switches in full instead.
//!
//! An announcement that does not fit into the send queue is delayed: the link's next tick sends the then current value.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tollgate_cluster::SwitchBoard;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::{
    CodecError,
    peer::{MemberStatus, Request, StateMessage},
};
use tracing::debug;

use super::{
    frame_id::FrameId,
    send_queue::{FrameWriter, SendQueue},
};
use crate::status::StatusBoard;

#[derive(Debug)]
pub(super) struct Announcer {
    peer: NodeId,
    switches: Arc<SwitchBoard>,
    /// The source of this node's status, and of the digest of its operator state.
    statuses: Arc<StatusBoard>,
    is_operator_state_delayed: AtomicBool,
    is_status_delayed: AtomicBool,
}

impl Announcer {
    pub(super) const fn new(
        peer: NodeId,
        switches: Arc<SwitchBoard>,
        statuses: Arc<StatusBoard>,
    ) -> Self {
        Self {
            peer,
            switches,
            statuses,
            is_operator_state_delayed: AtomicBool::new(false),
            is_status_delayed: AtomicBool::new(false),
        }
    }

    /// Sends both announcements, as a new connection requires.
    pub(super) fn send_all(&self, queue: &SendQueue, now: Nanos) {
        self.send_operator_state(queue);
        self.send_status(queue, &self.statuses.full_status(now));
    }

    pub(super) fn send_delayed(&self, queue: &SendQueue, now: Nanos) {
        if self
            .is_operator_state_delayed
            .swap(false, Ordering::Relaxed)
        {
            self.send_operator_state(queue);
        }
        if self.is_status_delayed.swap(false, Ordering::Relaxed) {
            self.send_status(queue, &self.statuses.full_status(now));
        }
    }

    pub(super) fn send_operator_state(&self, queue: &SendQueue) {
        let queued = queue.put(|writer| {
            if queue.peer_supports(StateMessage::VERSION) {
                write_digest(writer, self.statuses.state_digest(), Nanos::MAX)
            } else {
                // An older protocol version has only switches, which are sent in full.
                let request = Request::Switches(self.switches.registers());
                writer.request(FrameId::OPERATOR_STATE, Nanos::MAX, &request)
            }
        });
        if queued.is_err() {
            self.is_operator_state_delayed
                .store(true, Ordering::Relaxed);
            debug!(peer = %self.peer, "delayed the operator state: the send queue is full");
        }
    }

    pub(super) fn send_status(&self, queue: &SendQueue, status: &MemberStatus) {
        if !queue.peer_supports(MemberStatus::VERSION) {
            return;
        }
        let queued = queue.put(|writer| {
            writer.versioned_frame(MemberStatus::VERSION, FrameId::STATUS, Nanos::MAX, |body| {
                status.put(body)
            })
        });
        self.is_status_delayed
            .fetch_or(queued.is_err(), Ordering::Relaxed);
    }

    /// Adds the digest to a ping that is being written to `queue`. The two share a packet, so an idle cluster repairs
    /// its operator state without extra packets.
    pub(super) fn piggyback_digest(
        &self,
        queue: &SendQueue,
        writer: &mut FrameWriter<'_>,
        deadline: Nanos,
    ) -> Result<(), CodecError> {
        let digest = self.statuses.state_digest();
        let has_operator_state = digest != 0;
        if has_operator_state && queue.peer_supports(StateMessage::VERSION) {
            write_digest(writer, digest, deadline)?;
        }
        Ok(())
    }
}

fn write_digest(
    writer: &mut FrameWriter<'_>,
    digest: u64,
    deadline: Nanos,
) -> Result<(), CodecError> {
    let put = |body: &mut Vec<u8>| StateMessage::Digest(digest).put(body);
    writer.versioned_frame(
        StateMessage::VERSION,
        FrameId::OPERATOR_STATE,
        deadline,
        put,
    )
}

#[cfg(test)]
mod tests {
    use tollgate_cluster::Switch;
    use tollgate_wire::identity::BootId;

    use super::*;
    use crate::{
        clock::TokioClock,
        link::{
            Link, LinkContext,
            send_queue::{StreamHandle, tests::ids},
        },
    };

    const STATE_ID: u64 = FrameId::OPERATOR_STATE.to_wire();

    /// Drains the send queue and returns the frame ids.
    async fn sent(link: &Link, stream: &Arc<StreamHandle>) -> Vec<u64> {
        let mut out = Vec::new();
        link.send_queue.take(stream, || Nanos::ZERO, &mut out).await;
        ids(&out)
    }

    #[tokio::test]
    async fn a_switch_update_is_retried_once_the_send_queue_has_room() {
        let switches = Arc::new(SwitchBoard::default());
        let identity = crate::gossip::tests::identity("n1", 1);
        let context = LinkContext {
            clock: TokioClock::system(),
            adjustments: Arc::default(),
            switches: Arc::clone(&switches),
            statuses: Arc::new(StatusBoard::new(identity, None, Arc::default())),
            activity: Arc::default(),
        };
        let link = Link::new(NodeId::new("n2").unwrap(), BootId(1), 1, context);
        let stream = link.send_queue.start_stream(0);
        let fill = || {
            link.send_queue
                .put(|writer| writer.request(FrameId::request(1), Nanos::MAX, &Request::Ping))
        };
        while fill().is_ok() {}
        let by = NodeId::new("n1").unwrap();
        switches.set((&by, 0), Switch::Kill, true);
        link.send_operator_state();
        assert!(!sent(&link, &stream).await.contains(&STATE_ID));
        link.tick(Nanos::ZERO, Nanos::ZERO);
        assert_eq!(sent(&link, &stream).await, [STATE_ID]);
        link.tick(Nanos::ZERO, Nanos::ZERO);
        fill().unwrap();
        assert_eq!(sent(&link, &stream).await, [1], "sent only once");
    }
}
