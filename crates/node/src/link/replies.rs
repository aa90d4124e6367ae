//! Reads a peer's replies from the link's stream, and passes each to the module that sent the frame it answers.
//!
//! A reply echoes that frame's [`FrameId`], which shows what the frame was:
//!
//! | Frame | Expected replies | Handled by |
//! | --- | --- | --- |
//! | A request: a check, or the read of a counter | `Verdicts`, `Counter`, or a failure | [`requests`] |
//! | An adjustment of a counter, such as a refund | `Done`, `NotOwner`, `TooLate` | [`adjustments`] |
//! | A ping | `Pong` | [`maintenance`] |

use std::sync::Arc;

use quinn::RecvStream;
use smallvec::SmallVec;
use tollgate_cluster::Failure;
use tollgate_limit::{Nanos, Verdict};
use tollgate_wire::{
    CodecError,
    peer::{Reply, Verdicts, is_pending, read_reply, read_verdict},
};
use tracing::warn;

use super::{Fingerprints, Link, Response, adjustments, frame_id::FrameId, maintenance, requests};
use crate::{
    clock::Clock as _,
    transport::frames::{Filled, FrameReader},
};

/// Handles replies until the stream ends or one is malformed. The caller then closes the connection.
pub(super) async fn run(link: Arc<Link>, receive: RecvStream) {
    let mut frames = FrameReader::new(receive);
    while let Ok(Filled::More) = frames.fill().await {
        let now = link.clock.now();
        link.state.lock().health.handle_response(now);
        loop {
            let frame = match frames.next() {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                Err(error) => {
                    warn!(peer = %link.peer, %error, "closing peer connection: malformed frame");
                    return;
                }
            };
            let handler = ReplyHandler {
                link: &link,
                now,
                id: FrameId::from_wire(frame.id),
            };
            if let Err(error) = handler.handle(frame.body) {
                warn!(peer = %link.peer, %error, "closing peer connection: malformed reply");
                return;
            }
        }
    }
}

/// Handles the reply to the frame `id`.
#[derive(Debug)]
struct ReplyHandler<'a> {
    link: &'a Link,
    now: Nanos,
    id: FrameId,
}

impl ReplyHandler<'_> {
    fn handle(&self, mut body: &[u8]) -> Result<(), CodecError> {
        if is_pending(body) {
            self.handle_pending();
            return Ok(());
        }
        match read_reply(&mut body)? {
            Reply::Verdicts(Verdicts {
                count,
                said: decider,
            }) => {
                let verdicts = read_verdicts(count, body)?;
                self.complete_request(Response::Verdicts(self.now, decider, verdicts));
            }
            Reply::Counter(counter) => self.complete_request(Response::Counter(counter)),
            // The peer passed the check on to another node, and timed out itself.
            Reply::NoAnswer => self.fail_request(Failure::Timeout),
            Reply::NotOwner { .. } => self.handle_not_owner(),
            Reply::TooLate => self.handle_too_late(),
            Reply::Fault(problem) => self.handle_unsupported(&problem),
            Reply::Done => self.handle_done(),
            Reply::Pong {
                placement,
                policies,
            } => self.handle_pong(Fingerprints {
                placement,
                policies,
            }),
        }
        Ok(())
    }

    /// The peer is still working on a check. Its final reply follows.
    fn handle_pending(&self) {
        if let Some(number) = self.id.request_number() {
            requests::extend_deadline(self.link, number);
        }
    }

    /// The peer does not own the key, and has changed nothing.
    fn handle_not_owner(&self) {
        match self.id.adjustment_sequence() {
            Some(sequence) => adjustments::handle_not_owner(self.link, self.now, sequence),
            None => self.fail_request(Failure::NotOwner),
        }
    }

    /// The frame waited while the peer's process was paused, and the peer has discarded it.
    fn handle_too_late(&self) {
        match self.id.adjustment_sequence() {
            Some(sequence) => adjustments::handle_too_late(self.link, self.now, sequence),
            None => self.fail_request(Failure::TooLate),
        }
    }

    /// The peer does not support the frame's version, type or algorithm. This is logged once per connection.
    fn handle_unsupported(&self, problem: &str) {
        let was_logged = std::mem::replace(&mut self.link.state.lock().logged_unsupported, true);
        if !was_logged {
            warn!(peer = %self.link.peer, problem, "peer does not understand");
        }
        // `TooLate` tells the caller that nothing was counted, so that the check fails over at once.
        self.fail_request(Failure::TooLate);
    }

    fn handle_done(&self) {
        if let Some(sequence) = self.id.adjustment_sequence() {
            adjustments::handle_acknowledged(self.link, sequence);
        }
    }

    fn handle_pong(&self, fingerprints: Fingerprints) {
        if let Some(sent_at) = self.id.ping_sent_at() {
            maintenance::handle_pong(self.link, self.now, sent_at, fingerprints);
        }
    }

    fn fail_request(&self, failure: Failure) {
        self.complete_request(Response::Failed(failure));
    }

    fn complete_request(&self, response: Response) {
        match self.id.request_number() {
            Some(number) => requests::complete(self.link, self.now, number, response),
            // The peer has failed a frame for which no caller waits, such as a ping.
            None => self.link.mark_unreliable(self.now),
        }
    }
}

/// Reads exactly `count` verdicts, which must fill `body`.
fn read_verdicts(count: u8, mut body: &[u8]) -> Result<SmallVec<[Verdict; 1]>, CodecError> {
    let mut verdicts = SmallVec::new();
    for _ in 0..count {
        verdicts.push(read_verdict(&mut body)?);
    }
    if body.is_empty() {
        Ok(verdicts)
    } else {
        Err(CodecError::TrailingBytes)
    }
}
