//! Tells one peer three things about this node that gossip does not carry.
//!
//! - Its *status*: its release, zone and similar facts.
//! - Its operator state. Only a digest is sent, and a peer with another digest fetches the state.
//! - That its CPU limit has [throttled](crate::throttling) it.
//!
//! An announcement that does not fit into the send queue is delayed: the link's next tick sends the then current value.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tollgate_limit::Nanos;
use tollgate_wire::{
    CodecError,
    peer::{MemberStatus, Request, StateMessage},
};
use tracing::debug;

use super::{Link, send_queue::FrameWriter, session::FrameId};
use crate::status::StatusBoard;

#[derive(Debug)]
pub(super) struct Announcer {
    /// The source of this node's status, and of the digest of its operator state.
    statuses: Arc<StatusBoard>,
    is_operator_state_delayed: AtomicBool,
    is_status_delayed: AtomicBool,
}

impl Announcer {
    pub(super) const fn new(statuses: Arc<StatusBoard>) -> Self {
        Self {
            statuses,
            is_operator_state_delayed: AtomicBool::new(false),
            is_status_delayed: AtomicBool::new(false),
        }
    }
}

impl Link {
    /// Sends all announcements, as a new connection requires.
    pub(super) fn send_announcements(&self, now: Nanos) {
        self.send_operator_state();
        self.send_full_status(now);
    }

    pub(super) fn send_delayed_announcements(&self, now: Nanos) {
        let take = |is_delayed: &AtomicBool| is_delayed.swap(false, Ordering::Relaxed);
        if take(&self.announcer.is_operator_state_delayed) {
            self.send_operator_state();
        }
        if take(&self.announcer.is_status_delayed) {
            self.send_full_status(now);
        }
    }

    fn send_full_status(&self, now: Nanos) {
        self.send_status(&self.announcer.statuses.full_status(now));
        if self.activity.throttling.has_announced(now) {
            self.send_throttled();
        }
    }

    pub(crate) fn send_throttled(&self) {
        let queued = self
            .send_queue
            .put(|writer| writer.request(FrameId::THROTTLED, Nanos::MAX, &Request::Throttled));
        if queued.is_err() {
            self.announcer
                .is_status_delayed
                .store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn send_operator_state(&self) {
        let (announcer, queue) = (&self.announcer, &self.send_queue);
        let queued =
            queue.put(|writer| write_digest(writer, announcer.statuses.state_digest(), Nanos::MAX));
        if queued.is_err() {
            announcer
                .is_operator_state_delayed
                .store(true, Ordering::Relaxed);
            debug!(peer = %self.peer, "delayed the operator state: the send queue is full");
        }
    }

    pub(crate) fn send_status(&self, status: &MemberStatus) {
        let (announcer, queue) = (&self.announcer, &self.send_queue);
        let put = |body: &mut Vec<u8>| status.put(body);
        let queued = queue.put(|writer| {
            writer.versioned_frame(MemberStatus::VERSION, FrameId::STATUS, Nanos::MAX, put)
        });
        if queued.is_err() {
            announcer.is_status_delayed.store(true, Ordering::Relaxed);
        }
    }

    /// Adds the digest to a ping that is being written. The two share a packet, so an idle cluster repairs its operator
    /// state without extra packets.
    pub(super) fn piggyback_digest(
        &self,
        writer: &mut FrameWriter<'_>,
        deadline: Nanos,
    ) -> Result<(), CodecError> {
        let digest = self.announcer.statuses.state_digest();
        let has_operator_state = digest != 0;
        if has_operator_state {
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
    let request = Request::OperatorState(StateMessage::Digest(digest));
    writer.request(FrameId::OPERATOR_STATE, deadline, &request)
}

#[cfg(test)]
pub(super) mod tests {
    use tollgate_limit::NodeId;
    use tollgate_wire::identity::BootId;

    use super::*;
    use crate::{
        clock::TokioClock,
        link::{LinkContext, send_queue::tests::sent},
    };

    const STATE_ID: u64 = FrameId::OPERATOR_STATE.to_wire();

    pub(in crate::link) fn unconnected_link() -> Link {
        let identity = crate::gossip::tests::identity("n1", 1);
        let context = LinkContext {
            clock: TokioClock::system(),
            adjustments: Arc::default(),
            statuses: Arc::new(StatusBoard::new(identity, None, Arc::default())),
            activity: Arc::default(),
        };
        Link::new(NodeId::new("n2").unwrap(), BootId(1), 1, context)
    }

    #[tokio::test]
    async fn a_digest_is_retried_once_the_send_queue_has_room() {
        let link = unconnected_link();
        let queue = &link.send_queue;
        let stream = queue.start_stream();
        let fill = || queue.put(|it| it.request(FrameId::request(1), Nanos::MAX, &Request::Ping));
        while fill().is_ok() {}
        link.send_operator_state();
        assert!(!sent(queue, &stream).await.contains(&STATE_ID));
        link.tick(Nanos::ZERO, Nanos::ZERO);
        assert_eq!(sent(queue, &stream).await, [STATE_ID]);
        link.tick(Nanos::ZERO, Nanos::ZERO);
        fill().unwrap();
        assert_eq!(sent(queue, &stream).await, [1], "sent only once");
    }
}
