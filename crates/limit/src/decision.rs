//! The response to a check: each limit's verdict, and how they combine. Also defines the ids of checks and nodes.
//!
//! A check is admitted if no enforced limit refuses it, and its delay is the longest of theirs. A *shadow* limit is
//! reported but not enforced. A *boot* is a number that identifies one run of a node's process.

use std::{cmp::Reverse, fmt, sync::Arc};

use crate::{
    key::KeyHash,
    policy::Limit,
    rule::Rule,
    units::{Cost, Nanos},
    verdict::{DecidedBy, Verdict},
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
    /// Whether the limit refuses the check and is enforced.
    #[must_use]
    pub const fn refuses(&self) -> bool {
        !self.verdict.is_allowed() && self.rule.is_enforced()
    }

    /// Whether the check cost nothing on this limit, but an actual cost can be settled later. For example, a
    /// client checks with a cost of 0, and reports the tokens that the request used once it has finished.
    #[must_use]
    pub fn awaits_cost(&self) -> bool {
        self.charged == Cost::ZERO && self.verdict.is_cost_pending()
    }
}

/// The id of a check: the boot of the node that received it (the *entry node*), and a sequence number.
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
    /// Whether every limit that is enforced admits the check.
    #[must_use]
    pub fn is_allowed(&self) -> bool {
        !self.limits.iter().any(LimitDecision::refuses)
    }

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

    /// How long the caller should delay the request: the longest delay of the enforced limits.
    #[must_use]
    pub fn delay(&self) -> Nanos {
        let delays = self.enforced().map(|limit| limit.verdict.delay);
        delays.max().unwrap_or(Nanos::ZERO)
    }

    /// The limit that represents the whole response; `None` if no enforced limit applies.
    ///
    /// For a refused check, this is the refusing limit with the longest wait, where "never" is longest. For an admitted
    /// check, it is the limit with the least remaining, and among equals the one that resets last.
    #[must_use]
    pub fn headline(&self) -> Option<&LimitDecision> {
        self.longest_refusal().or_else(|| self.tightest_limit())
    }

    /// The refusing limit with the longest wait; the first of them if several are equal.
    fn longest_refusal(&self) -> Option<&LimitDecision> {
        let refusing = self.limits.iter().filter(|limit| limit.refuses());
        // `None`, which means never, sorts first. The waits follow in descending order.
        refusing.min_by_key(|limit| limit.verdict.retry_after.map(Reverse))
    }

    /// The enforced limit with the fewest units left. The later reset breaks a tie, and then the earlier position.
    fn tightest_limit(&self) -> Option<&LimitDecision> {
        self.enforced()
            .min_by_key(|limit| (limit.verdict.remaining, Reverse(limit.verdict.reset_after)))
    }

    fn enforced(&self) -> impl Iterator<Item = &LimitDecision> {
        self.limits.iter().filter(|limit| limit.rule.is_enforced())
    }

    /// Whether any limit was decided with counts possibly missing.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.limits.iter().any(|limit| limit.degraded)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{CheckId, DecidedBy, Decision, LimitDecision, NodeId};
    use crate::{
        key::KeyHash,
        policy::{
            Limit,
            tests::{HASH_KEY, spec},
        },
        rule::Enforcement,
        units::{Cost, Nanos},
        verdict::{Outcome, Reason, Verdict},
    };

    fn limit(name: &str, verdict: Verdict) -> LimitDecision {
        let limit = Limit::new("p", spec(name, &[]), &HASH_KEY).unwrap();
        LimitDecision {
            key: KeyHash::from_halves(0, 0),
            rule: *limit.representative_rule().unwrap(),
            charged: Cost::ZERO,
            limit: Arc::new(limit),
            verdict,
            decided_by: DecidedBy::Owner,
            node: NodeId::new("n1").unwrap(),
            boot: 1,
            degraded: false,
        }
    }

    fn verdict(outcome: Outcome, remaining: u64, wait: Option<u64>, reset: u64) -> Verdict {
        Verdict {
            outcome,
            remaining,
            retry_after: wait.map(Nanos::from_millis),
            reset_after: Nanos::from_millis(reset),
            ..Verdict::UNCOUNTED
        }
    }

    fn check(verdicts: &[Verdict], headline: Option<&str>) {
        let names = ["a", "b", "c"].iter().zip(verdicts);
        let decision = Decision {
            id: CheckId { boot: 0, number: 0 },
            limits: names.map(|(name, verdict)| limit(name, *verdict)).collect(),
        };
        let found = decision.headline().map(|limit| limit.limit.name());
        assert_eq!(found, headline, "{verdicts:?}");
    }

    #[test]
    fn the_most_restrictive_limit_makes_the_headline() {
        let allow = |remaining, reset| verdict(Outcome::Allow, remaining, Some(0), reset);
        let exceeded = Outcome::Refuse(Reason::LimitExceeded);
        let refuse = |wait| verdict(exceeded, 9, wait, 1);
        check(&[], None);
        check(&[allow(5, 1), allow(3, 1), allow(4, 9)], Some("b"));
        check(&[allow(3, 1), allow(3, 7), allow(3, 2)], Some("b"));
        check(&[allow(0, 1), refuse(Some(5)), refuse(Some(4))], Some("b"));
        check(&[refuse(Some(5)), refuse(None), refuse(Some(9))], Some("b"));
        check(&[refuse(None), refuse(Some(9)), allow(0, 99)], Some("a"));
    }

    #[test]
    fn a_shadow_limit_never_denies_and_makes_no_headline() {
        let refused = verdict(Outcome::Refuse(Reason::LimitExceeded), 0, Some(5), 1);
        let mut shadow = limit("shadow", refused);
        shadow.rule.enforcement = Enforcement::Shadow;
        let other = limit("other", verdict(Outcome::Allow, 50, Some(0), 1));
        let mut decision = Decision {
            id: CheckId { boot: 0, number: 0 },
            limits: vec![shadow, other],
        };
        assert!(decision.is_allowed());
        let headline = decision.headline().map(|limit| limit.limit.name());
        assert_eq!(headline, Some("other"));
        decision.limits.pop();
        assert!(decision.is_allowed() && decision.headline().is_none());
    }

    #[test]
    fn a_node_id_has_few_characters() {
        for name in ["n1", "A-b_c.9", &"n".repeat(64)] {
            assert_eq!(NodeId::new(name).unwrap().as_str(), name);
        }
        for name in ["", "n 1", "n/1", "é", &"n".repeat(65)] {
            assert_eq!(NodeId::new(name), None, "{name:?}");
        }
    }

    #[test]
    fn a_check_id_is_of_fixed_length() {
        let id = CheckId {
            boot: 0xab,
            number: 1,
        };
        assert_eq!(id.to_string(), "00000000000000ab0000000000000001");
    }
}
