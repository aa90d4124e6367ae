//! Records the latest result of dialling each discovery address: *reached*, *silent* (a failure that may be transient)
//! or *refused* (one that is not, such as other cluster settings). Discovery bases its next dials and warnings on it.

use std::{collections::BTreeMap, fmt::Display, net::SocketAddr};

use tollgate_limit::{Nanos, NodeId};

use crate::gossip::member_list::FetchError;

/// How many items [`list`] names; it counts the others.
const NAMED: usize = 4;

/// The results by address, only for addresses that discovery may still dial.
#[derive(Debug, Default)]
pub(super) struct Attempts(BTreeMap<SocketAddr, Attempt>);

#[derive(Debug)]
struct Attempt {
    at: Nanos,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    /// The node that responded. Its advertised address may be a different one.
    Reached(NodeId),
    Silent {
        since: Nanos,
        error: FetchError,
    },
    Refused(FetchError),
}

impl Attempts {
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&SocketAddr) -> bool) {
        self.0.retain(|address, _| keep(address));
    }

    pub(super) fn handle_reached(&mut self, at: Nanos, address: SocketAddr, node: NodeId) {
        let outcome = Outcome::Reached(node);
        self.0.insert(address, Attempt { at, outcome });
    }

    pub(super) fn handle_refused(&mut self, at: Nanos, address: SocketAddr, error: FetchError) {
        let outcome = Outcome::Refused(error);
        self.0.insert(address, Attempt { at, outcome });
    }

    /// Records a transient failure. `is_joining` says whether this node is still joining.
    ///
    /// A joining node keeps an earlier refusal, because the remote node would refuse again once it is back. The
    /// exception is a refusal because another process has this node's id, since that process may have stopped.
    pub(super) fn handle_silence(
        &mut self,
        at: Nanos,
        address: SocketAddr,
        error: FetchError,
        is_joining: bool,
    ) {
        let outcome = match self.0.remove(&address).map(|last| last.outcome) {
            Some(Outcome::Refused(refusal))
                if is_joining && refusal.duplicate_at(address).is_none() =>
            {
                Outcome::Refused(refusal)
            }
            Some(Outcome::Silent { since, .. }) => Outcome::Silent { since, error },
            Some(Outcome::Refused(_) | Outcome::Reached(_)) | None => {
                Outcome::Silent { since: at, error }
            }
        };
        self.0.insert(address, Attempt { at, outcome });
    }

    pub(super) fn last_dialled(&self, address: SocketAddr) -> Option<Nanos> {
        Some(self.0.get(&address)?.at)
    }

    pub(super) fn reached(&self, address: SocketAddr) -> Option<&NodeId> {
        match &self.0.get(&address)?.outcome {
            Outcome::Reached(node) => Some(node),
            Outcome::Silent { .. } | Outcome::Refused(_) => None,
        }
    }

    pub(super) fn refusals(&self) -> impl Iterator<Item = (SocketAddr, &FetchError)> {
        self.0
            .iter()
            .filter_map(|(address, attempt)| match &attempt.outcome {
                Outcome::Refused(error) => Some((*address, error)),
                Outcome::Reached(_) | Outcome::Silent { .. } => None,
            })
    }

    pub(super) fn is_refused_by(&self, address: SocketAddr) -> bool {
        let last = self.0.get(&address);
        last.is_some_and(|last| matches!(last.outcome, Outcome::Refused(_)))
    }

    pub(super) fn has_refusals(&self) -> bool {
        self.refusals().next().is_some()
    }

    /// The addresses that do not respond, with the time of the first failure.
    pub(super) fn silences(&self) -> impl Iterator<Item = (SocketAddr, Nanos)> {
        self.0
            .iter()
            .filter_map(|(address, attempt)| match &attempt.outcome {
                Outcome::Silent { since, .. } => Some((*address, *since)),
                Outcome::Reached(_) | Outcome::Refused(_) => None,
            })
    }

    /// One `address: error` for each failure.
    pub(super) fn errors(&self) -> impl Iterator<Item = String> {
        self.0
            .iter()
            .filter_map(|(address, attempt)| match &attempt.outcome {
                Outcome::Silent { error, .. } | Outcome::Refused(error) => {
                    Some(format!("{address}: {error}"))
                }
                Outcome::Reached(_) => None,
            })
    }
}

/// Formats items for a warning. A long list is cut, as in "n1, n2, n3, n4 and 2 more".
pub(crate) fn list(mut items: impl Iterator<Item = impl Display>) -> String {
    let named: Vec<_> = items
        .by_ref()
        .take(NAMED)
        .map(|item| item.to_string())
        .collect();
    match items.count() {
        0 => named.join(", "),
        others => format!("{} and {others} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use tollgate_limit::Nanos;

    use super::{Attempts, list};
    use crate::{gossip::member_list::FetchError, transport::DialError};

    const NOW: Nanos = Nanos::ZERO;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, port))
    }

    #[test]
    fn a_refusal_outlasts_silence_while_joining() {
        let mut attempts = Attempts::default();
        assert!(!attempts.is_refused_by(at(1)));
        attempts.handle_refused(NOW, at(1), FetchError::OtherCluster);
        attempts.handle_silence(NOW, at(1), FetchError::TimedOut, true);
        assert!(attempts.is_refused_by(at(1)));
        attempts.handle_refused(NOW, at(1), FetchError::OtherCluster);
        attempts.handle_silence(NOW, at(1), FetchError::TimedOut, false);
        assert_eq!(attempts.refusals().count(), 0);
    }

    #[test]
    fn a_duplicate_id_is_a_refusal_only_while_that_process_responds() {
        let mut attempts = Attempts::default();
        attempts.handle_refused(NOW, at(1), FetchError::Dial(DialError::SameName));
        attempts.handle_silence(NOW, at(1), FetchError::TimedOut, true);
        assert_eq!(attempts.refusals().count(), 0);
    }

    #[test]
    fn a_long_list_is_cut() {
        let all = (1..7_u16).map(|number| format!("n{number}"));
        assert_eq!(list(all), "n1, n2, n3, n4 and 2 more");
        assert_eq!(list(std::iter::empty::<u8>()), "");
    }
}
