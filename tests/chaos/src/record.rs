//! Converts the recorded responses to a history for the checker.
//!
//! A client cannot see the instant of a decision, so `decided` is omitted and the checker assumes the most
//! favourable one. Ownership is inferred from the responses.

use std::{collections::BTreeMap, time::Duration};

use tollgate_limit::{Algorithm, DecidedBy, Nanos, NodeId, Reason, Rule, SlidingWindow, Window};
use tollgate_sim::history::{Answer, End, Fault, Held, History, Response, Terms};
use tollgate_wire::identity::BootId;

use crate::{
    cluster::Cluster,
    load::{CLIENTS, Reply, SentCheck, address},
    node::NodeClient,
    run::{LIMIT, Run},
    wait::found,
};

/// The nodes' own deadline of a check.
const DEADLINE: Nanos = Nanos::from_millis(50);
/// A later response counts as a hang. The simulator asserts the deadline itself.
const SLACK: Nanos = Nanos::from_millis(5_000);
/// How long after a fault replicas may be incomplete: as in the simulator.
const RECOVERY: Nanos = Nanos::from_millis(8_000);
/// The timeout for failover counts to reach their owners.
const SETTLED: Duration = Duration::from_secs(60);
/// A node that decides nothing for this long no longer counts as the owner.
const SILENCE: Nanos = Nanos::from_millis(1_000);

pub(crate) fn history(run: &Run, ends: Vec<End>) -> History {
    let mut history = History::new(Terms {
        deadline: DEADLINE,
        slack: SLACK,
        longest_delay: run.load.stall().into(),
        recovery: RECOVERY,
        unix_origin: Nanos::ZERO,
    });
    history.rules = (0..CLIENTS)
        .map(|client| (address(client), rule()))
        .collect();
    history.answers = run.load.look(|asked| {
        let there = asked.iter().filter(|it| !was_sent_to_down_node(run, it));
        there.map(|it| answer(run, it)).collect()
    });
    history.holds = holds(&history.answers);
    history.faults.clone_from(&run.faults);
    history.changes.clone_from(&run.changes);
    history.ends = ends;
    history
}

fn rule() -> Rule {
    Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit: LIMIT,
        window: Window::new(Nanos::from_millis(3_600_000)).unwrap(),
        slices: 10,
    }))
}

/// Whether the check was sent to a node that was down.
fn was_sent_to_down_node(run: &Run, asked: &SentCheck) -> bool {
    let is_then = |it: &&crate::run::Absence| {
        it.node == asked.entry && it.since < asked.at && asked.at <= it.until
    };
    matches!(asked.reply, Reply::Nothing) && run.absences.iter().any(|it| is_then(&it))
}

/// Whether the entry node was not running, or crashed during the check.
pub(crate) fn is_excused(run: &Run, asked: &SentCheck) -> bool {
    let (from, to) = (Nanos::from(asked.at), Nanos::from(asked.at + asked.took));
    let name = &run.cluster.nodes[asked.entry].name;
    was_sent_to_down_node(run, asked)
        || run.faults.iter().any(|fault| match fault {
            Fault::Crash { node, .. } | Fault::Pause { node, .. } => {
                node.as_str() == name && fault.since() <= to && from <= fault.until()
            }
            Fault::Cut { .. } | Fault::Accused { .. } => false,
        })
}

fn answer(run: &Run, asked: &SentCheck) -> Answer {
    let entry = NodeId::new(&run.cluster.nodes[asked.entry].name).unwrap();
    let node = asked.word("node").and_then(NodeId::new);
    let node = node.unwrap_or_else(|| entry.clone());
    let end = Nanos::from(asked.at + asked.took);
    let mut boots = run.boots.iter().rev();
    let boot = boots.find(|boot| boot.node == node.as_str() && boot.since <= end);
    let response = match &asked.reply {
        Reply::Limit(limit) if limit["allowed"] == true => Response::Admitted,
        Reply::Limit(_) => {
            let is_it = |reason: &Reason| asked.word("reason") == Some(reason.as_str());
            Response::Refused(Reason::ALL.into_iter().find(is_it).unwrap())
        }
        Reply::Wrong(_) | Reply::Nothing => Response::Nothing,
    };
    Answer {
        check: asked.number,
        key: address(asked.client),
        cost: 1,
        entry,
        asked: asked.at.into(),
        answered: (response != Response::Nothing).then_some(end),
        decided: None,
        response,
        by: decided_by(asked),
        node,
        boot: BootId(boot.map_or(0, |boot| boot.id)),
        degraded: asked.is("degraded"),
    }
}

fn decided_by(asked: &SentCheck) -> DecidedBy {
    let all = [
        DecidedBy::Owner,
        DecidedBy::Standby,
        DecidedBy::Cached,
        DecidedBy::Fallback,
        DecidedBy::Switch,
    ];
    let response = asked.word("decided_by");
    let found = all.into_iter().find(|by| response == Some(by.as_str()));
    found.unwrap_or(DecidedBy::Owner)
}

/// The intervals in which each node is known to have owned each key.
fn holds(answers: &[Answer]) -> Vec<Held> {
    let owned = answers
        .iter()
        .filter(|it| it.by == DecidedBy::Owner && it.answered.is_some());
    let mut owned: Vec<_> = owned.collect();
    owned.sort_by_key(|it| it.latest());
    let mut open = BTreeMap::<(&str, BootId), Held>::new();
    let mut holds = Vec::new();
    for answer in owned {
        let held = Held {
            key: answer.key.clone(),
            node: answer.node.clone(),
            boot: answer.boot,
            since: answer.latest(),
            until: answer.latest(),
        };
        let last = open
            .entry((&answer.key, answer.boot))
            .or_insert_with(|| held.clone());
        if answer.latest() > last.until.saturating_add(SILENCE) {
            holds.push(std::mem::replace(last, held));
        }
        last.until = last.until.max(answer.asked);
    }
    holds.extend(open.into_values());
    holds
}

/// The final counts, and any disagreements between the nodes.
pub(crate) fn ends(cluster: &Cluster, nodes: &[usize]) -> (Vec<End>, Vec<String>) {
    let (mut ends, mut trouble) = (Vec::new(), Vec::new());
    let mut askers: Vec<_> = nodes
        .iter()
        .map(|node| cluster.node_client(*node))
        .collect();
    // Failover counts reach the owner asynchronously.
    let owes = |node_client: &mut NodeClient| {
        let metrics = node_client.text("/metrics");
        metrics.is_none_or(|text| {
            !text
                .lines()
                .any(|line| line == "tollgate_replica_owed_slots 0")
        })
    };
    let told = found(SETTLED, || (!askers.iter_mut().any(owes)).then_some(()));
    if told.is_none() {
        trouble.push(format!(
            "a node has counts that their owner does not know after {SETTLED:?}"
        ));
    }
    for client in 0..CLIENTS {
        let key = address(client);
        let path = format!("/v1/keys?limit=per-ip&attr.ip={key}");
        let mut told = Vec::new();
        let agreed = found(Duration::from_secs(5), || {
            let used = askers
                .iter_mut()
                .map(|node_client| node_client.get(&path)?["used"].as_u64());
            told = used.collect();
            let first = told.first().copied().flatten()?;
            told.iter()
                .all(|used| *used == Some(first))
                .then_some(first)
        });
        match agreed {
            Some(counted) => ends.push(End { key, counted }),
            None => trouble.push(format!("{key}: the nodes tell different counts: {told:?}")),
        }
    }
    (ends, trouble)
}

/// A client's checks that were not ordinary owner decisions, for failure messages.
pub(crate) fn unusual_checks(asked: &[SentCheck], client: u32) -> Vec<String> {
    let its = asked.iter().filter(|it| it.client == client);
    let unusual_checks =
        its.filter(|it| !matches!(it.word("decided_by"), Some("owner" | "cached")));
    let tell = |it: &SentCheck| match &it.reply {
        Reply::Limit(limit) => format!(
            "allowed {}, used {}, by {} {}, degraded {}",
            limit["allowed"], limit["used"], limit["decided_by"], limit["node"], limit["degraded"],
        ),
        Reply::Wrong(_) | Reply::Nothing => "no answer".to_owned(),
    };
    unusual_checks
        .map(|it| {
            let (at, entry) = (it.at, it.entry + 1);
            format!(
                "    at {at:?} for {:?} by way of n{entry}: {}",
                it.took,
                tell(it)
            )
        })
        .collect()
}

/// Responses that are not decisions.
pub(crate) fn wrong(asked: &[SentCheck]) -> Vec<String> {
    let wrong = asked.iter().filter_map(|it| match &it.reply {
        Reply::Wrong(text) => Some(format!("check {}: {text}", it.number)),
        Reply::Limit(_) | Reply::Nothing => None,
    });
    wrong.take(5).collect()
}
