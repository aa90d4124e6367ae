//! Pauses keys at their owners, and holds back the checks that were queued before a pause began.
//!
//! A pause is not queued like an adjustment, because it would end too late. It is retried until the check deadline, and
//! the caller can repeat it after that.

use std::time::Duration;

use futures_util::future::join_all;
use tollgate_limit::{Cost, Decider, Decision, KeyHash, LimitCheck, Nanos, PauseError, Verdict};

use super::Actions;
use crate::{clock::Clock as _, link::Response, routes::Target};

/// The wait before the next attempt, while a key moves to another owner.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

impl Actions {
    /// Pauses a key for at least `length`. Returns the time until its pause ends, within the check deadline.
    pub async fn pause(&self, key: KeyHash, length: Nanos) -> Result<Nanos, PauseError> {
        let deadline = self.entry_node.deadline(self.clock.now());
        while self.clock.now() < deadline {
            if let Some(verdict) = self.pause_at_owner(deadline, key, length).await {
                // A cached refusal would state too short a wait.
                self.entry_node.readings().forget_refusal(key);
                return Ok(verdict.reset_after);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(PauseError::Unreachable)
    }

    /// Turns an admitted check into a refusal if one of its keys was paused while it waited for its turn. If an owner
    /// does not respond, the admission stands.
    pub async fn confirm_turn(&self, decided_at: Nanos, decision: &mut Decision) {
        if self.entry_node.switches.is_killed() || self.entry_node.switches.is_shadow() {
            return;
        }
        let deadline = self.entry_node.deadline(self.clock.now());
        let readings = decision
            .limits
            .iter()
            .map(|limit| self.read_pause(deadline, limit));
        let pauses = join_all(readings.collect::<Vec<_>>()).await;
        if pauses.iter().all(Option::is_none) {
            return;
        }
        self.withdraw(decided_at, decision).await;
        for (limit, pause) in decision.limits.iter_mut().zip(pauses) {
            limit.charged = Cost::ZERO;
            limit.verdict.charged_slice = 0;
            limit.verdict.delay = Nanos::ZERO;
            if let Some(left) = pause {
                // The counter's own wait dates from before the delay.
                limit.verdict.retry_after = Some(left);
                limit.verdict = limit.verdict.banned_for(left);
            }
        }
    }

    /// The time for which a pause will refuse the limit's checks, if any.
    async fn read_pause(&self, deadline: Nanos, limit: &LimitCheck) -> Option<Nanos> {
        if !limit.rule.is_enforced()
            || matches!(limit.decider, Decider::KillSwitch | Decider::Override)
        {
            return None;
        }
        let verdict = self
            .pause_at_owner(deadline, limit.key, Nanos::ZERO)
            .await?;
        (!verdict.is_allowed()).then_some(verdict.reset_after)
    }

    /// Makes one attempt. Returns the verdict of the key's pause.
    async fn pause_at_owner(
        &self,
        deadline: Nanos,
        key: KeyHash,
        length: Nanos,
    ) -> Option<Verdict> {
        let local = &self.adjuster.local;
        let now = self.clock.now();
        let request = match local.target(&self.adjuster.routes.load(), key.slot()) {
            Target::Local => return local.try_pause(now, key, length),
            Target::Peer(link) => link.pause(now, deadline, key, length)?,
            Target::Unavailable => return None,
        };
        match request.response.await.ok()? {
            Response::Counter(verdict) => verdict,
            Response::Verdicts(..) | Response::Failed(_) => None,
        }
    }
}
