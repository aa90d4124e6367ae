//! The calls that a node holds until their turn. Their silence says nothing about the node, so no tick watches them,
//! and each caller has its own timeout.

use std::{collections::BTreeMap, mem};

use tollgate_wire::{
    client::{Request, WITHDRAWABLE_ID, put_request},
    frame,
    version::LEASE_VERSION,
};

use super::{Reply, finish_call};
use crate::{calls::Taken, error::CheckError};

/// Waiters have their own sequence of ids, which starts beyond those of all other calls.
const FIRST_ID: u64 = WITHDRAWABLE_ID | 1 << 61;

#[derive(Debug)]
pub(super) struct WaitingCalls {
    calls: BTreeMap<u64, Reply>,
    next_id: u64,
    max: usize,
}

impl WaitingCalls {
    pub(super) const fn new(max: usize) -> Self {
        Self {
            calls: BTreeMap::new(),
            next_id: FIRST_ID,
            max,
        }
    }

    pub(super) fn next_id(&self) -> Option<u64> {
        (self.calls.len() < self.max).then_some(self.next_id)
    }

    pub(super) fn push(&mut self, reply: Reply) {
        self.calls.insert(self.next_id, reply);
        self.next_id += 1;
    }

    /// `None` if the id is not that of a waiter.
    pub(super) fn take(&mut self, id: u64) -> Option<Taken<Reply>> {
        let is_issued = (FIRST_ID..self.next_id).contains(&id);
        is_issued.then(|| self.calls.remove(&id).map_or(Taken::Late, Taken::Call))
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        self.calls.keys().copied()
    }

    pub(super) fn fail_all(&mut self, error: &CheckError) {
        for reply in mem::take(&mut self.calls).into_values() {
            finish_call(reply, Err(error.clone()));
        }
    }
}

/// Appends the frames that cancel these waiters. A node of an older `version` holds none.
pub(super) fn put_cancellations(
    bytes: &mut Vec<u8>,
    version: u8,
    ids: impl IntoIterator<Item = u64>,
) {
    for id in ids.into_iter().filter(|_| version >= LEASE_VERSION) {
        let put = |body: &mut Vec<u8>| put_request(body, &Request::Cancel);
        let written = frame::put_versioned(bytes, LEASE_VERSION, id, put);
        debug_assert!(written.is_ok(), "this request is short");
    }
}
