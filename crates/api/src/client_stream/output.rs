//! The responses of a stream that wait to be written, and the recent admissions that its client can withdraw.

use std::{collections::VecDeque, io};

use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tollgate_limit::{Decision, Nanos};
use tollgate_wire::client::WITHDRAWABLE_ID;

use super::response::Response;
use crate::limiter::Limiter;

/// A batch ends and is written once its responses reach this many bytes.
pub(super) const MAX_OUTPUT: usize = 1 << 17;
/// The most admissions of one stream that a withdrawal rolls back.
const MAX_WITHDRAWABLE: usize = 1024;

#[derive(Default)]
pub(super) struct Output {
    pub(super) bytes: Vec<u8>,
    /// The number of responses since the start of the stream.
    responses: u64,
    /// How many of them have been written.
    written: u64,
    /// A write succeeds before QUIC has processed a close that has arrived, so admissions are kept beyond it.
    admissions: VecDeque<Admission>,
}

struct Admission {
    /// The number of responses before this one.
    position: u64,
    decided_at: Nanos,
    decision: Decision,
}

impl Output {
    pub(super) const fn is_full(&self) -> bool {
        self.bytes.len() >= MAX_OUTPUT
    }

    pub(super) const fn written(&self) -> u64 {
        self.written
    }

    /// Appends the response to request `id`.
    #[inline]
    pub(super) fn push<L: Limiter>(&mut self, limiter: &L, id: u64, response: Response) {
        response.write(limiter, id, &mut self.bytes);
        if id >= WITHDRAWABLE_ID
            && let Some(decision) = response.into_decision()
            && decision.is_allowed()
        {
            if self.admissions.len() == MAX_WITHDRAWABLE {
                self.admissions.pop_front();
            }
            self.admissions.push_back(Admission {
                position: self.responses,
                decided_at: limiter.now(),
                decision,
            });
        }
        self.responses += 1;
    }

    pub(super) async fn write(&mut self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        if self.bytes.is_empty() {
            return Ok(());
        }
        writer.write_all(&self.bytes).await?;
        writer.flush().await?;
        self.bytes.clear();
        self.written = self.responses;
        Ok(())
    }

    /// Rolls back the admissions that follow the first `read` responses.
    pub(super) fn withdraw_after<L: Limiter>(&mut self, limiter: &L, read: u64) {
        for admission in self.admissions.drain(..) {
            if admission.position >= read {
                limiter.withdraw(admission.decided_at, admission.decision);
            }
        }
    }
}
