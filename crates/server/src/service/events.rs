//! Connects the node's checks, corrections and policy reloads to its events.

use std::{collections::BTreeSet, sync::Arc};

use serde_json::json;
use tokio::{sync::Semaphore, task::spawn_blocking, time::sleep};
use tollgate_api::{ClusterEvents, PauseTarget};
use tollgate_config::{ConfigError, NodeSettings, PolicyFile};
use tollgate_events::{CONFIRMATION_DELAY, Events, recent};
use tollgate_limit::{
    Attributes, CheckRequest, Decision, Limit, LimitCheck, MeteredCheck, Mode, Nanos, Outcome,
    Policies, Reason, Subject,
};
use tollgate_limit::{NowOrLater, text::format_time};
use tollgate_node::{Clock as _, Node};
use tollgate_wire::identity::Phase;
use tracing::info;

use super::Service;

/// Bounds the estimates that wait for their owners. A later check of the key makes up for one that finds no room.
static CONFIRMATIONS: Semaphore = Semaphore::const_new(1_024);

const ENABLE_EVENTS: &str = match cfg!(feature = "events") {
    true => {
        "give the node a writable data directory, which an embedded one gets with `config_file`"
    }
    false => {
        "turn on the Cargo feature `events` of tollgate-embedded, and pass a node.toml to `config_file`"
    }
};

const KEEP_USAGE: &str = "its data directory is deleted with its pod, so give it a persistent volume, \
    or set `events.file` to \"-\" and collect its output";

impl Service {
    /// Starts to create events. `usage` responds to the polls of `tollgate usage`.
    pub(crate) fn enable_events(
        &self,
        events: &Arc<Events>,
        usage: Box<dyn Fn(&str) -> String + Send + Sync>,
    ) {
        let node = &self.node;
        events.handle_policies(&node.policies());
        self.events.get_or_init(|| Arc::clone(events));
        node.enable_events(events.clone(), usage);
        tollgate_node::spawn_boxed(follow_members(Arc::clone(node), Arc::clone(events)));
    }

    /// Passes a check's decision to `events`, as soon as it exists.
    #[inline]
    pub(super) fn observe(
        &self,
        events: &Arc<Events>,
        now: Nanos,
        request: &CheckRequest<'_>,

        mut checked: NowOrLater<Decision>,
    ) -> NowOrLater<Decision> {
        let CheckRequest {
            subject:
                Subject::Policy {
                    name,
                    ref attributes,
                },
            cost,
            call,
            ..
        } = *request
        else {
            return checked;
        };
        if request.mode == Mode::Peek || !call.asks_admission() {
            return checked;
        }
        let unix = Nanos::from_millis(self.node.clock().unix_millis(now));
        match checked {
            NowOrLater::Now(ref mut decision) => {
                let check = MeteredCheck {
                    attributes,
                    cost,
                    call,

                    unix,
                };
                record(&self.node, events, name, &check, decision);
                checked
            }
            NowOrLater::Later(decision) if self.is_watched(name) => {
                let node = Arc::clone(&self.node);
                let events = Arc::clone(events);
                let policy = name.to_owned();
                let attributes = attributes.pack();
                NowOrLater::Later(Box::pin(async move {
                    let mut decision = decision.await;
                    let check = MeteredCheck {
                        attributes: &attributes.unpack(),
                        cost,
                        call,

                        unix,
                    };
                    record(&node, &events, &policy, &check, &mut decision);
                    decision
                }))
            }
            NowOrLater::Later(_) => checked,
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
        events.handle_policies(&file.policies);
        let old = self.node.policies().fingerprints();
        let new = file.policies.fingerprints();
        for policy in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            let [old, new] = [&old, &new].map(|it| it.get(policy).map_or("none", String::as_str));
            if old != new {
                events.audit(
                    &json!({"action": "reload_policy", "policy": policy, "old": old, "new": new}),
                );
            }
        }
    }

    /// Whether the node has the feature and the data directory that events need.
    pub(super) fn event_problems(&self) -> Vec<String> {
        if let Some(events) = self.events.get() {
            return events.status.problems();
        }
        let notifying = first_limit(&self.node.policies(), |it| !it.notify_at().is_empty());
        Vec::from_iter(
            notifying.map(|name| format!("`notify_at` has no effect on {name}; {ENABLE_EVENTS}")),
        )
    }
}

/// What keeps a node from recording usage, if anything, as advice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MeterObstacle(Option<&'static str>);

impl MeterObstacle {
    pub(crate) fn of(file: &NodeSettings) -> Self {
        Self(if file.data_dir.is_none() || !cfg!(feature = "events") {
            Some(ENABLE_EVENTS)
        } else {
            (file.is_data_dir_temporary && is_usage_in_data_dir(file)).then_some(KEEP_USAGE)
        })
    }

    /// Rejects policies whose usage the node would lose.
    pub(crate) fn check(self, file: &PolicyFile) -> Result<(), ConfigError> {
        match (self.0, first_limit(&file.policies, Limit::is_metered)) {
            (Some(right), Some(limit)) => Err(ConfigError::CannotMeter { limit, right }),
            (None, _) | (_, None) => Ok(()),
        }
    }
}

/// A file elsewhere may be on a volume of its own, and standard output goes to a log collector.
/// With only a webhook, the records wait in the data directory while the receiver is down.
#[cfg(feature = "events")]
fn is_usage_in_data_dir(file: &NodeSettings) -> bool {
    use std::path::{Path, absolute};

    use tollgate_config::EventFile;

    let full = |path: &Path| absolute(path).unwrap_or_else(|_| path.to_owned());
    match (&file.events.file, &file.data_dir) {
        (Some(EventFile::Path(path)), Some(data_dir)) => full(path).starts_with(full(data_dir)),
        (Some(EventFile::Stdout), _) | (_, None) => false,
        (None, Some(_)) => true,
    }
}

#[cfg(not(feature = "events"))]
const fn is_usage_in_data_dir(_: &NodeSettings) -> bool {
    false
}

fn first_limit(policies: &Policies, is_wanted: fn(&Limit) -> bool) -> Option<String> {
    let mut limits = policies.iter().flat_map(|(_, policy)| policy.limits());
    let limit = limits.find(|it| is_wanted(it))?;
    Some(format!("{}/{}", limit.policy(), limit.name()))
}

#[inline]
fn record(
    node: &Arc<Node>,
    events: &Arc<Events>,
    policy: &str,
    check: &MeteredCheck<'_, '_>,
    decision: &mut Decision,
) {
    if decision.will_be_retried() {
        return;
    }
    events.observe(check, decision, |estimate| {
        confirm(
            Arc::clone(node),
            Arc::clone(events),
            check.attributes.to_static(),
            estimate.clone(),
        );
    });
    if events.meters_unlimited_tier()
        && let Some(policy) = node.policies().policy(policy)
    {
        events.observe_unlimited(check, policy, &node.config().node, decision);
    }
}

/// Lists, logs and publishes a pause that ends after `left`.
pub(super) fn announce_pause(
    node: &Node,
    events: Option<&Events>,
    target: &PauseTarget,
    left: Nanos,
) {
    let PauseTarget {
        limit,
        key,
        attributes,
    } = target;
    let Some(name) = node.list_pause(limit, attributes, *key, left) else {
        return;
    };
    let end = node.clock().unix_millis(node.now().saturating_add(left));
    let until = format_time(Nanos::from_millis(end));
    info!(
        policy = name.policy,
        limit = name.limit,
        key = name.key,
        until,
        "a caller paused a key"
    );
    if let Some(events) = events.filter(|_| !limit.is_inline()) {
        events.pause(limit, attributes, *key, end);
    }
}

/// Reports the thresholds that the owner's counter has reached.
fn confirm(
    node: Arc<Node>,
    events: Arc<Events>,
    attributes: Attributes<'static>,
    mut estimate: LimitCheck,
) {
    let Ok(permit) = CONFIRMATIONS.try_acquire() else {
        return;
    };
    tollgate_node::spawn_boxed(async move {
        sleep(CONFIRMATION_DELAY).await;
        if let Ok(reading) = node.counter(estimate.key, estimate.rule).await {
            estimate.verdict.reset_after = reading.verdict.reset_after;
            let unix_ms = node.clock().unix_millis(node.now());
            // The verdict of a paused key does not show its count.
            if reading.verdict.outcome != Outcome::Refuse(Reason::Banned) {
                events.notify(unix_ms, &attributes, &estimate, reading.verdict.used);
            }
        }
        drop(permit);
    });
}

async fn follow_members(node: Arc<Node>, events: Arc<Events>) {
    let mut views = node.control().changes();
    views.mark_changed();
    while views.changed().await.is_ok() {
        let view = node.view();
        // A leaving node loses sight of members that stay.
        if view.phase() == Phase::Leaving {
            return;
        }
        let members = view
            .members
            .iter()
            .map(|member| (member.boot.0, member.node.to_string()));
        events.handle_members(members.collect());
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
