//! Undoes the charge of a reply that came too late to be used.
//!
//! Say node A forwards a check to B, times out, and lets C decide it instead. If B then replies that it has charged the
//! check too, the check is counted twice. So A sends B a *rollback* for each limit that B has charged.
//!
//! One charge can be reported twice. Say C does not decide the check, but *relays* it to B. B recognizes the check and
//! charges it once, but replies both directly and through C. If A uses either reply, the charge must stay. If A uses
//! neither, the charge must be rolled back only once. [`HandledCharges`] tracks this at A. B may also mark a reply
//! as `repeated`, which means that an earlier reply has reported the same charge.

use parking_lot::Mutex;
use smallvec::SmallVec;
use tollgate_cluster::Adjustment;
use tollgate_limit::{Ask, Change, Cost, Nanos, Verdict};
use tollgate_wire::identity::BootId;

use super::{
    Link, RequestId,
    late_replies::{FinishedCheck, LateReply, UnusedReply},
};

/// Rolls back what an unused reply from `link`'s peer has charged, unless another reply accounts for that charge.
pub(super) fn roll_back_unused(link: &Link, now: Nanos, unused: UnusedReply) {
    let FinishedCheck { id, charges } = unused.check;
    // `decider` names the node that decided the check. It is `None` if the peer did, as the key's owner.
    let LateReply { decider, verdicts } = unused.reply;
    let charged_by = match &decider {
        // The charge is kept or rolled back when the first reply is handled, so a repeated reply needs nothing.
        Some(decider) if decider.repeated => return,
        Some(decider) => decider.boot,
        None => link.state.lock().adjustments.peer_boot(),
    };
    if !charges.claim_rollback(charged_by, id) {
        return;
    }
    let age = now.saturating_sub(unused.sent_at);
    for rollback in rollbacks(&charges.asks, age, &verdicts) {
        link.backlog.late_rollbacks.notify(&rollback.ask);
        match &decider {
            // The peer relayed the check. The node-wide backlog routes the rollback to the node that charged it.
            Some(decider) if decider.node != link.peer.as_str() => {
                link.backlog.queue_rollback(now, age, rollback, charged_by);
            }
            Some(_) => link.roll_back(now, age, rollback, Some(charged_by)),
            None => link.roll_back(now, age, rollback, None),
        }
    }
}

/// One rollback (`GiveBack`) for each limit that a check has charged. An [`Ask`] is one limit's key, rule and cost. If
/// an enforced (not shadow) limit refused the check, nothing was charged.
fn rollbacks(asks: &[Ask], age: Nanos, verdicts: &[Verdict]) -> SmallVec<[Adjustment; 2]> {
    let limits = || asks.iter().zip(verdicts);
    if limits().any(|(ask, verdict)| ask.rule.is_enforced() && !verdict.is_allowed()) {
        return SmallVec::new();
    }
    let charged = limits().filter(|(ask, verdict)| verdict.is_allowed() && ask.cost > Cost::ZERO);
    charged
        .map(|(ask, verdict)| Adjustment {
            ask: *ask,
            change: Change::GiveBack {
                slice: verdict.charged_slice,
                age,
            },
        })
        .collect()
}

/// The charges of one finished check that are kept or already rolled back. All links that sent the check share it.
#[derive(Debug)]
pub(crate) struct HandledCharges {
    /// The limits of the check, from which rollbacks are built.
    asks: SmallVec<[Ask; 2]>,
    /// At most one entry for each route that the check took.
    handled: Mutex<SmallVec<[ChargeId; 2]>>,
}

/// A node's process (its *boot*) charges each request at most once, so the two identify a charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ChargeId {
    boot: BootId,
    request: RequestId,
}

impl HandledCharges {
    /// `kept` is the charge behind the check's response, if a peer made it. It is never rolled back.
    pub(crate) fn new(asks: SmallVec<[Ask; 2]>, kept: Option<(BootId, RequestId)>) -> Self {
        let kept = kept.map(|(boot, request)| ChargeId { boot, request });
        Self {
            asks,
            handled: Mutex::new(kept.into_iter().collect()),
        }
    }

    /// Records that `boot` has charged `request`. Returns true if the caller must roll that back, and false if the
    /// charge is kept or was claimed before.
    fn claim_rollback(&self, boot: BootId, request: RequestId) -> bool {
        let charge = ChargeId { boot, request };
        let mut handled = self.handled.lock();
        let is_new = !handled.contains(&charge);
        if is_new {
            handled.push(charge);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use smallvec::smallvec;

    use super::*;

    #[test]
    fn each_charge_is_rolled_back_once_except_the_kept_one() {
        let id = |number| RequestId { link: 7, number };
        let charges = HandledCharges::new(smallvec![], Some((BootId(1), id(1))));
        assert!(!charges.claim_rollback(BootId(1), id(1)));
        // A new request id is a separate charge on the same owner.
        assert!(charges.claim_rollback(BootId(1), id(2)));
        assert!(charges.claim_rollback(BootId(2), id(1)));
        assert!(!charges.claim_rollback(BootId(2), id(1)));
    }
}
