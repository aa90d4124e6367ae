//! Connects the node's checks, corrections and policy reloads to its events.

use std::{collections::BTreeSet, io, sync::Arc};

use serde_json::json;
use tokio::task::spawn_blocking;
use tollgate_api::{Checked, ClusterEvents};
use tollgate_events::{Envelope, Events, Sinks, Writer, recent};
use tollgate_limit::{CheckOptions, Cost, Mode, Nanos, Question, Subject};
use tollgate_node::Node;
use tracing::warn;

use super::NodeAdapter;
use crate::{config::PolicyFile, warnings::policy_fingerprints};

impl NodeAdapter {
    /// Starts to create events, if the node has `[events]`.
    pub(crate) fn start_events(&self, sinks: Option<Sinks>) -> io::Result<Option<Writer>> {
        let writer = sinks.map(|sinks| {
            let (node, config) = (&self.node, self.node.config());
            let boot = node.view().identity.boot.0;
            let envelope = Envelope::new(&config.cluster, config.node.as_str(), boot);
            let events = Arc::new(Events::new(envelope, node.clock().clone(), &sinks));
            let listed = Arc::clone(self.events.get_or_init(|| Arc::clone(&events)));
            node.enable_events(events.clone(), Box::new(move || listed.recent.to_json()));
            Writer::start(events, sinks)
        });
        self.log_unreported_limits();
        writer.transpose()
    }

    /// Passes a check's decision to `events`, as soon as it exists.
    #[inline]
    pub(super) fn observe(
        &self,
        events: &Arc<Events>,
        now: Nanos,
        question: &Question<'_>,
        options: CheckOptions,
        checked: Checked,
    ) -> Checked {
        let Subject::Policy { name, attributes } = &question.subject else {
            return checked;
        };
        if question.mode == Mode::Peek || (question.cost == Cost::ZERO && !options.is_reservation) {
            return checked;
        }
        match checked {
            Checked::Now(ref decision) => {
                events.observe(now, attributes, decision, options);
                checked
            }
            Checked::Later(decision) if self.is_watched(name) => {
                let (events, attributes) = (Arc::clone(events), attributes.to_static());
                Checked::Later(Box::pin(async move {
                    let decision = decision.await;
                    events.observe(now, &attributes, &decision, options);
                    decision
                }))
            }
            Checked::Later(_) => checked,
        }
    }

    fn is_watched(&self, policy: &str) -> bool {
        let policies = self.node.policies();
        // A reload may have just removed the policy.
        let policy = policies.policy(policy);
        policy.is_none_or(|it| it.limits().iter().any(|limit| Events::watches(limit)))
    }

    /// Publishes one event for each policy that `file` changes, so that a scoped token sees its own.
    pub(super) fn audit_reload(&self, file: &PolicyFile) {
        let Some(events) = self.events.get() else {
            return;
        };
        let old = policy_fingerprints(&self.node.policies(), &self.policies.settings());
        let new = policy_fingerprints(&file.policies, &file.settings);
        for policy in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            let [old, new] = [&old, &new].map(|it| it.get(policy).map_or("none", String::as_str));
            if old != new {
                events.audit(
                    &json!({"action": "reload_policy", "policy": policy, "old": old, "new": new}),
                );
            }
        }
    }

    pub(super) fn event_problems(&self) -> impl Iterator<Item = String> {
        let own = self.events.get().map(|it| it.status.problems());
        own.into_iter().flatten().chain(self.unreported_limits())
    }

    pub(super) fn log_unreported_limits(&self) {
        if let Some(problem) = self.unreported_limits() {
            warn!(problem, "the events of some limits have no destination");
        }
    }

    fn unreported_limits(&self) -> Option<String> {
        let (events, policies) = (self.events.get(), self.node.policies());
        if events.is_some_and(|it| it.has_sink) {
            return None;
        }
        let limits = policies.iter().flat_map(|(_, it)| it.limits());
        let limits =
            limits.filter(|it| it.is_metered() || (events.is_none() && !it.notify_at().is_empty()));
        let names = BTreeSet::from_iter(limits.map(|it| format!("{}/{}", it.policy(), it.name())));
        let first = names.first()?;
        let more = match names.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        Some(format!(
            "`meter` or `notify_at` has no effect on {first}{more}; set `file` or `webhook` under [events] in \
             node.toml"
        ))
    }
}

/// Asks every member. Returns within about 4 s.
pub(super) async fn cluster_events(
    node: &Node,
    policies: Option<BTreeSet<String>>,
) -> ClusterEvents {
    let responses = node.cluster_events().await;
    // Parsing the lists of a large cluster takes longer than a check may wait.
    let merged = spawn_blocking(move || recent::merge(responses, policies.as_ref())).await;
    merged.unwrap_or_else(|error| ClusterEvents {
        events: Vec::new(),
        missing: [("any member".to_owned(), error.to_string())].into(),
    })
}
