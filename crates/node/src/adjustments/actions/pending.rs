//! Acting on a receipt whose id nobody could be asked for.
//!
//! The asker has been told that it is pending. The id is claimed again until somebody knows whether it was used;
//! if it was, that stands and nothing is done here. Invariants: what waits keeps the room that was reserved
//! for it, so as many wait at most as changes do; none waits longer than its id lives, or than the node.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tollgate_limit::{ActionError, AmendedLimit, Receipt};
use tracing::debug;

use super::{Actions, Timing, Update, Updates, claims::Claim};
use crate::{adjustment_queue::Reservation, clock::Clock as _};

/// How long it waits until it asks again: by then what an owner counted too late has gone back.
const CLAIM_AGAIN: Duration = Duration::from_secs(1);

/// What is to be done once the id is claimed.
pub(super) struct Pending {
    /// When it was asked for, and how old the receipt was then at least.
    pub(super) asked: Timing,
    pub(super) receipt: Receipt,
    pub(super) updates: Updates,
    pub(super) room: Reservation,
}

impl Pending {
    /// What the asker is told meanwhile.
    pub(super) fn limits(&self) -> Vec<AmendedLimit> {
        let pending = |update: &Update| AmendedLimit {
            limit: Arc::clone(&update.limit),
            rule: update.ask.rule,
            now: None,
            node: None,
        };
        self.updates.iter().map(pending).collect()
    }

    /// Does it as soon as the id can be claimed.
    pub(super) async fn act(self, actions: Weak<Actions>) {
        loop {
            tokio::time::sleep(CLAIM_AGAIN).await;
            let Some(actions) = actions.upgrade() else {
                return;
            };
            let now = actions.clock.now();
            let mut when = actions.when_made(now, &self.receipt);
            // A receipt tells whole seconds: of a short window nothing is left by then, and what went back would be
            // another's.
            let waited = now.saturating_sub(self.asked.now);
            when.age = when.age.max(self.asked.age.saturating_add(waited));
            if when.age >= self.receipt.life() {
                debug!("an id has expired before it could be claimed");
                return;
            }
            match actions.claims.claim(now, &self.receipt).await {
                Ok(Claim::First) => {
                    drop(actions.apply_all(when, self.updates, self.room).await);
                    return;
                }
                Ok(Claim::Undecided) => {}
                Err(ActionError::Used) => {
                    debug!("an id was used elsewhere while it was pending here");
                    return;
                }
                Err(_never) => return,
            }
        }
    }
}
