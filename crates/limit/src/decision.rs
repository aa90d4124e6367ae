//! The response to a check, which holds each limit's verdict. Also defines the ids of checks and nodes.
//!
//! [`summary`] combines the verdicts.

mod summary;

use std::{fmt, sync::Arc};

use crate::{
    key::KeyHash,
    policy::Limit,
    rule::Rule,
    units::Cost,
    verdict::{DecidedBy, Outcome, Reason, Verdict},
};

/// The name of a node, stable across restarts: `[A-Za-z0-9._-]{1,64}`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// The longest name, in bytes.
    pub const MAX_LENGTH: usize = 64;

    /// The node of this name; `None` if it is not `[A-Za-z0-9._-]{1,64}`.
    #[must_use]
    pub fn new(name: &str) -> Option<Self> {
        let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        let fits = (1..=Self::MAX_LENGTH).contains(&name.len());
        (fits && name.bytes().all(legal)).then(|| Self(name.into()))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// One limit's verdict, and the node that gave it.
#[derive(Clone, Debug)]
pub struct LimitDecision {
    /// The limit.
    pub limit: Arc<Limit>,
    /// The counter's key.
    pub key: KeyHash,
    /// The rule that was applied.
    pub rule: Rule,
    /// The units that the check has added to the counter; [`Cost::ZERO`] if the check was refused.
    pub charged: Cost,
    /// The verdict.
    pub verdict: Verdict,
    /// The role of the deciding node.
    pub decided_by: DecidedBy,
    /// The node that decided.
    pub node: NodeId,
    /// The boot of that node. Only this boot's counters hold the charge.
    pub boot: u64,
    /// Whether the verdict may lack counts that exist elsewhere in the cluster.
    pub degraded: bool,
}

impl LimitDecision {
    /// Whether the check cost nothing on this limit, but an actual cost can be settled later. For example, a
    /// client checks with a cost of 0, and reports the tokens that the request used once it has finished.
    #[must_use]
    pub fn awaits_cost(&self) -> bool {
        self.charged == Cost::ZERO && self.verdict.is_cost_pending()
    }

    /// What refused the check, where the [`Reason`] alone does not say.
    #[doc(hidden)]
    #[must_use]
    pub fn refusal_cause(&self) -> Option<RefusalCause> {
        if self.verdict.outcome == Outcome::Refuse(Reason::Banned) {
            let may_be_ban = self.rule.ban.is_some() || self.limit.is_block();
            return (!may_be_ban).then_some(RefusalCause::Paused);
        }
        let wanted = self
            .verdict
            .used
            .saturating_add(self.limit.tenant_cost()?.units());
        // The limit's own `set_aside` gives the same reason, but only if the cost does not fit.
        let is_share = self.verdict.outcome == Outcome::Refuse(Reason::SetAside)
            && self.decided_by != DecidedBy::Fallback
            && (self.rule.set_aside == 0 || wanted <= self.rule.open_capacity());
        is_share.then_some(RefusalCause::FairShare)
    }
}

/// A special case of a [`Reason`].
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalCause {
    /// The rest of the bucket is set aside for tenants that have used less.
    FairShare,
    /// A caller has paused the key. On a limit that also bans, a pause cannot be told from a ban.
    Paused,
}

impl RefusalCause {
    /// Its name in responses.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::FairShare => "fair_share",
            Self::Paused => "paused",
        }
    }
}

/// The id of a check: the boot of its entry node, and a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CheckId {
    /// The boot of the entry node.
    pub boot: u64,
    /// The number of the check in that boot.
    pub number: u64,
}

impl fmt::Display for CheckId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.boot, self.number)
    }
}

/// The response to one check.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The check's id.
    pub id: CheckId,
    /// The limits that applied, if any.
    pub limits: Vec<LimitDecision>,
}

impl Decision {
    /// If the check was admitted, marks the rate limits on which it cost nothing, so that the
    /// caller can settle their actual cost later. Do not call it for a check that only reads.
    pub fn mark_costs_pending(&mut self) {
        if !self.is_allowed() {
            return;
        }
        for limit in &mut self.limits {
            let cost_nothing = limit.charged == Cost::ZERO && limit.verdict.is_allowed();
            if cost_nothing && !limit.limit.is_concurrency() {
                limit.verdict.mark_cost_pending();
            }
        }
    }

    /// Whether any limit was decided with counts possibly missing.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.limits.iter().any(|limit| limit.degraded)
    }
}

#[cfg(test)]
mod tests {
    use super::{CheckId, NodeId};

    #[test]
    fn a_node_id_has_a_restricted_format() {
        for name in ["n1", "A-b_c.9", &"n".repeat(64)] {
            assert_eq!(NodeId::new(name).unwrap().as_str(), name);
        }
        for name in ["", "n 1", "n/1", "é", &"n".repeat(65)] {
            assert_eq!(NodeId::new(name), None, "{name:?}");
        }
    }

    #[test]
    fn a_check_id_has_a_fixed_length() {
        let id = CheckId {
            boot: 0xab,
            number: 1,
        };
        assert_eq!(id.to_string(), "00000000000000ab0000000000000001");
    }
}
