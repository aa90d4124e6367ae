//! Decides what a node does when it resumes from a stall.
//!
//! A stall in which peers could fail over revokes the node's tokens. After one in which the node may have been replaced,
//! it also does not act as an owner until it has the cluster's view. A permit that it granted would be released at the
//! new owner, and stay held.

use tollgate_limit::Nanos;

use crate::stall_watch::{StallWatch, Threshold};

/// How long after its last stall a node waits for the cluster's view. It then decides again, without its tokens.
const VIEW_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// Follows the heartbeats of one process.
#[derive(Debug, Default)]
pub struct StallRules {
    last_stall_ended_at: Nanos,
    /// When the node resumed, while it waits for the view.
    resumed_at: Option<Nanos>,
}

/// What a stall requires of a node whose peers may have noticed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StallActions {
    /// Standbys may have counts that this node lacks.
    pub revokes_tokens: bool,
    /// The node must ping some peers, and not act as an owner until [`StallRules::poll_view`] allows it.
    pub asks_for_view: bool,
    /// If stalls follow each other closely, peers fail over again and again, so responses are degraded until then.
    pub starved_until: Option<Nanos>,
}

impl StallRules {
    /// Judges the time since the last heartbeat. Carry out the actions before the next [`StallWatch::heartbeat`],
    /// because checks see the stall themselves only until then.
    pub fn handle_gap(
        &mut self,
        now: Nanos,
        watch: &StallWatch,
        has_peers: bool,
    ) -> Option<StallActions> {
        let is_late = watch.exceeds(now, Threshold::Late);
        let revokes_tokens = watch.exceeds(now, Threshold::FailedOver);
        if !is_late && !revokes_tokens {
            return None;
        }
        let began_at = now.saturating_sub(watch.stalled_for(now));
        let ran_for =
            began_at.saturating_sub(std::mem::replace(&mut self.last_stall_ended_at, now));
        if !has_peers {
            return None;
        }
        let asks_for_view = revokes_tokens && watch.may_be_replaced(now);
        if asks_for_view {
            self.resumed_at = Some(now);
        }
        let window = watch.threshold(Threshold::Repeated);
        Some(StallActions {
            revokes_tokens,
            asks_for_view,
            starved_until: (is_late && ran_for < window).then(|| now.saturating_add(window)),
        })
    }

    /// Returns whether the wait for the view ends now. `has_view` gets the time at which the node resumed.
    pub fn poll_view(&mut self, now: Nanos, has_view: impl FnOnce(Nanos) -> bool) -> bool {
        let has_timed_out = now >= self.last_stall_ended_at.saturating_add(VIEW_TIMEOUT);
        let ended = self.resumed_at.take_if(|at| has_timed_out || has_view(*at));
        ended.is_some()
    }

    /// Whether that wait is under way.
    #[must_use]
    pub const fn awaits_view(&self) -> bool {
        self.resumed_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::StallRules;
    use crate::{StallWatch, testing::at};

    const START: u64 = 10_000;

    #[test]
    fn the_deadline_changes_neither_the_revocation_nor_the_wait_for_the_view() {
        // An adaptive forward timeout is zero.
        for (forward, revokes_above) in [(0, 250), (20, 250), (600, 600), (4_000, 1_000)] {
            for deadline in [50, 610, 2_000, 5_000] {
                for stall in [100, 250, 251, 600, 601, 1_000, 1_001, 6_000] {
                    let watch =
                        StallWatch::new(at(START), at(deadline)).with_forward_timeout(at(forward));
                    let (mut rules, now) = (StallRules::default(), at(START + stall));
                    let actions = rules.handle_gap(now, &watch, true);
                    let revokes = actions.is_some_and(|actions| actions.revokes_tokens);
                    assert_eq!(
                        revokes,
                        stall > revokes_above,
                        "{stall} ms, deadline {deadline}"
                    );
                    watch.heartbeat(now);
                    assert!(!rules.poll_view(now, |_| false));
                    assert_eq!(rules.awaits_view(), stall > 1_000);
                    assert_eq!(watch.may_be_replaced(now), stall > 1_000);
                    assert_eq!(
                        rules.poll_view(at(START + stall + 1_000), |_| false),
                        stall > 1_000
                    );
                }
            }
        }
    }

    #[test]
    fn a_second_stall_starves_a_node_only_if_it_follows_closely_and_the_node_has_peers() {
        for (ran_for, has_peers, is_starved) in
            [(499, true, true), (500, true, false), (10, false, false)]
        {
            let mut rules = StallRules::default();
            let mut stall = |from| {
                let watch = StallWatch::new(at(from), at(50));
                rules
                    .handle_gap(at(from + 60), &watch, has_peers)?
                    .starved_until
            };
            assert_eq!(stall(START), None);
            let second = START + 60 + ran_for;
            assert_eq!(stall(second), is_starved.then_some(at(second + 560)));
        }
    }
}
