//! Changes of counters that peers ask for, each done once.
//!
//! Knows nothing of streams. Invariant: what is answered as done is in force here, or was before; of the rest the caller
//! hears that this node is not the owner, and asks the next.

use parking_lot::Mutex;
use tollgate_cluster::{Acceptance, AmendWindow, Amendment, Hold};
use tollgate_limit::{Change, Nanos};
use tollgate_wire::peer::Reply;

use super::PeerServer;

impl PeerServer {
    /// Makes a change that a caller has numbered; `amended` is what is remembered of that one.
    pub(super) fn amend_for(
        &self,
        amended: &Mutex<AmendWindow>,
        now: Nanos,
        is_late: bool,
        sequence: u64,
        amendment: &Amendment,
    ) -> Reply {
        let Amendment { ask, change } = amendment;
        let slot = ask.key.slot();
        let hold = self.owner.hold(std::slice::from_ref(ask));
        // Until a slot's counts come there is just what this node has charged.
        let is_own = !amendment.outlives_owner();
        let holds = hold == Hold::Yes || hold == Hold::Overdue && is_own;
        let is_back = matches!(change, Change::GiveBack { .. });
        // What is to be this node's need not be here until its counts come.
        let is_another_s = matches!(hold, Hold::No | Hold::Given(_));
        let stood_in = is_another_s && is_back && self.owner.unreported.has_replica_charges(slot);
        // Held until it is done, so that nobody is told of it before.
        let mut amended = amended.lock();
        // What waited through a pause has been done by another, if this node was taken for dead.
        if is_late || !(holds || stood_in) {
            return match amended.refuse(sequence) {
                Acceptance::Repeated | Acceptance::TooOld | Acceptance::Fresh => Reply::Done,
                Acceptance::Refused if is_late => Reply::TooLate,
                Acceptance::Refused => self.not_owner(),
            };
        }
        match amended.accept(sequence) {
            Acceptance::Fresh => {}
            Acceptance::Repeated | Acceptance::TooOld => return Reply::Done,
            Acceptance::Refused => return self.not_owner(),
        }
        if stood_in {
            // Only this node writes its series: the owner is told of it.
            self.owner.amend_replica(now, amendment);
        } else if !self.owner.store.try_amend(now, ask, *change) {
            // It was handed over this instant.
            amended.take_back(sequence);
            return self.not_owner();
        }
        self.owner.activity.touch();
        if is_back {
            self.owner.counters.given_back.raise();
        }
        Reply::Done
    }
}
