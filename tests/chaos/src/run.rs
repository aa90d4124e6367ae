//! Runs one scenario: injects a fault into a cluster under load, waits for recovery and checks the history.
//!
//! The fault starts when each limit is partly used, and the load continues until all are exhausted, so lost
//! counts show as over-admission.

use std::{sync::OnceLock, time::Duration};

use tollgate_limit::Nanos;
use tollgate_sim::{
    Violation, check,
    history::{Fault, History, MemberChange},
    worst,
};

use crate::{
    cluster::{Cluster, NODES},
    engine::{Engine, print_line},
    load::{CLIENTS, Load, SentCheck, address},
    record,
    timeouts::TimeoutWatch,
    wait::{found, until},
};

/// Units an hour for each client.
pub(crate) const LIMIT: u64 = 200;
/// The units used when the fault starts.
const USED: u64 = LIMIT * 2 / 5;
/// A cluster has recovered once no response has been degraded for this long.
const CALM: Duration = Duration::from_secs(1);
/// The maximum number of violations to print.
const MAX_REPORTED: usize = 20;
/// The timeout for conditions that depend on the load.
pub(crate) const LONG: Duration = Duration::from_secs(120);

/// A cluster under load, and the faults injected so far.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) cluster: Cluster,
    pub(crate) load: Load,
    watch: Option<TimeoutWatch>,
    /// Nodes that are to be members at the end.
    pub(crate) alive: Vec<usize>,
    pub(crate) faults: Vec<Fault>,
    pub(crate) changes: Vec<MemberChange>,
    pub(crate) boots: Vec<Boot>,
    pub(crate) absences: Vec<Absence>,
    /// Clients whose key lost both copies. Their responses must stay degraded.
    pub(crate) orphans: Vec<u32>,
}

#[derive(Clone, Debug)]
pub(crate) struct Boot {
    pub(crate) node: String,
    pub(crate) id: u64,
    pub(crate) since: Nanos,
}

/// An interval in which a node was down.
#[derive(Clone, Debug)]
pub(crate) struct Absence {
    pub(crate) node: usize,
    pub(crate) since: Duration,
    pub(crate) until: Duration,
}

/// Runs a scenario, prints its row of the table and fails if a guarantee is violated.
pub(crate) fn scenario(name: &str, inject: impl FnOnce(&mut Run)) {
    let (run, trouble) = play(name, inject);
    for client in (0..CLIENTS).filter(|client| is_about(&trouble, *client)) {
        let unusual_checks = run.load.look(|asked| record::unusual_checks(asked, client));
        print_line(&format!(
            "{}:\n{}",
            address(client),
            unusual_checks.join("\n")
        ));
    }
    let told = trouble.iter().take(MAX_REPORTED).map(String::as_str);
    let told = told.collect::<Vec<_>>().join("\n");
    assert!(told.is_empty(), "{told}\n{}", run.cluster.warnings());
}

/// Runs a scenario and returns its violations.
pub(crate) fn play(name: &str, inject: impl FnOnce(&mut Run)) -> (Run, Vec<String>) {
    let mut run = Run::start(Engine::acquire());
    run.until_used();
    inject(&mut run);
    let healed = run.heal();
    run.until_used_up();
    let trouble = run.judge(name, healed);
    (run, trouble)
}

/// Whether any violation concerns this client's key.
pub(crate) fn is_about(trouble: &[String], client: u32) -> bool {
    let key = format!(" {}:", address(client));
    trouble.iter().any(|it| it.contains(&key))
}

impl Run {
    fn start(engine: Engine) -> Self {
        let cluster = Cluster::start(engine, LIMIT);
        let alive: Vec<_> = (0..NODES).collect();
        let seen = until("the cluster stays one", LONG, || cluster.settled(&alive));
        let boots = seen.active.into_iter().map(|(node, id)| Boot {
            node,
            id,
            since: Nanos::ZERO,
        });
        let load = Load::start(&cluster);
        Self {
            watch: Some(TimeoutWatch::start(&cluster, load.begun())),
            load,
            boots: boots.collect(),
            cluster,
            alive,
            faults: Vec::new(),
            changes: Vec::new(),
            absences: Vec::new(),
            orphans: Vec::new(),
        }
    }

    /// The time of the run.
    pub(crate) fn now(&self) -> Nanos {
        self.load.time().into()
    }

    /// The clients whose key has both its owner and its standby among these nodes.
    pub(crate) fn clients_only_on(&self, nodes: &[usize]) -> Vec<u32> {
        let mut node_client = self.cluster.node_client(self.alive[0]);
        let names = || nodes.iter().map(|node| &self.cluster.nodes[*node].name);
        let is_only_there = |client: &u32| {
            let path = format!("/v1/keys?limit=per-ip&attr.ip={}", address(*client));
            let key = until("the owner responds", LONG, || {
                node_client
                    .get(&path)
                    .filter(|key| key["owner"].is_string())
            });
            ["owner", "standby"]
                .iter()
                .all(|role| names().any(|name| key[role] == *name))
        };
        (0..CLIENTS).filter(is_only_there).collect()
    }

    fn until_used(&self) {
        until("a part of each limit is used", LONG, || {
            let admitted = |client| {
                self.load.look(|asked| {
                    let its = asked.iter().filter(|it| it.client == client);
                    its.filter(|it| it.is("allowed")).count()
                })
            };
            (0..CLIENTS)
                .all(|client| admitted(client) as u64 >= USED)
                .then_some(())
        });
    }

    /// Waits until the nodes form one cluster and no response is degraded. Returns the time taken, or `None`
    /// on a timeout.
    fn heal(&self) -> Option<Duration> {
        let begun = self.load.time();
        let mut settled = None;
        found(LONG, || {
            if self.cluster.settled(&self.alive).is_none() {
                settled = None;
                return None;
            }
            let settled = *settled.get_or_insert_with(|| self.load.time());
            let degraded = self.load.look(|asked| {
                let others = asked.iter().filter(|it| !self.orphans.contains(&it.client));
                let degraded = others.filter(|it| it.is("degraded"));
                degraded.map(|it| it.at + it.took).max()
            });
            let since = degraded.map_or(settled, |last| last.max(settled));
            let is_calm = self.load.time().saturating_sub(since) >= CALM;
            is_calm.then(|| since.saturating_sub(begun))
        })
    }

    fn until_used_up(&self) {
        until("all limits are used up", LONG, || {
            let refused = |client| {
                self.load.look(|asked| {
                    let mut last = asked.iter().rev().filter(|it| it.client == client).take(10);
                    last.all(|it| it.is_refused())
                })
            };
            (0..CLIENTS).all(refused).then_some(())
        });
    }

    fn judge(&mut self, name: &str, healed: Option<Duration>) -> Vec<String> {
        self.load.end();
        let (ends, mut trouble) = record::ends(&self.cluster, &self.alive);
        let history = record::history(self, ends);
        let late = self.watch.take().map(TimeoutWatch::end).unwrap_or_default();
        trouble.extend(broken(&history, &late).iter().map(ToString::to_string));
        trouble.extend(self.load.look(record::wrong));
        if healed.is_none() {
            trouble.push(format!("not healed within {LONG:?}"));
        }
        for client in &self.orphans {
            let is_marked = self.load.look(|asked| {
                let last = asked.iter().rfind(|it| it.client == *client);
                last.is_some_and(|it| it.is("degraded"))
            });
            if !is_marked {
                let key = address(*client);
                trouble.push(format!("key {key}: lost its count and is not degraded"));
            }
        }
        let counts = |is: &dyn Fn(&SentCheck) -> bool| {
            self.load
                .look(|asked| asked.iter().filter(|it| is(it)).count())
        };
        // A paused node responds to its queued checks when it resumes.
        let slowest = self.load.look(|asked| {
            let fair = asked.iter().filter(|it| !record::is_excused(self, it));
            fair.map(|it| it.took).max().unwrap_or_default()
        });
        row(&[
            name.to_owned(),
            counts(&|_| true).to_string(),
            format!(
                "{} / {}",
                counts(&|it| it.is("allowed")),
                LIMIT * u64::from(CLIENTS)
            ),
            counts(&|it| it.is("allowed") && it.is("degraded")).to_string(),
            format!("{} ms", slowest.as_millis()),
            healed.map_or_else(
                || "never".to_owned(),
                |it| format!("{:.1} s", it.as_secs_f64()),
            ),
            format!("{} ms", self.load.stall().as_millis()),
            match trouble.len() {
                0 => "kept".to_owned(),
                broken => format!("{broken} BROKEN"),
            },
        ]);
        if let Some(worst) = worst(&history) {
            print_line(&format!("    {worst}"));
        }
        trouble
    }
}

/// The violations in a history. Peer timeouts, which the checker sees as cut links, excuse only a check that
/// was counted twice and the refusals that follow from it.
fn broken(history: &History, late: &[Fault]) -> Vec<Violation> {
    let mut told = history.clone();
    told.faults.extend_from_slice(late);
    let is_towards_refusing = |it: &Violation| {
        matches!(
            it,
            Violation::Invented { .. } | Violation::RefusedThoughItFits { .. }
        )
    };
    let mut broken = check(history);
    broken.retain(|it| !is_towards_refusing(it));
    broken.extend(check(&told).into_iter().filter(is_towards_refusing));
    broken
}

/// Prints a row of the table, and the header before the first.
fn row(cells: &[String; 8]) {
    static HEAD: OnceLock<()> = OnceLock::new();
    let print = |cells: [&str; 8]| {
        let [
            name,
            checks,
            admitted,
            degraded,
            slowest,
            healed,
            stall,
            kept,
        ] = cells;
        print_line(&format!(
            "{name:<44} {checks:>7} {admitted:>16} {degraded:>9} {slowest:>8} {healed:>8} {stall:>7}  {kept}"
        ));
    };
    HEAD.get_or_init(|| {
        print([
            "scenario",
            "checks",
            "admitted / limit",
            "degraded",
            "slowest",
            "healed",
            "stall",
            "promises",
        ]);
    });
    print(cells.each_ref().map(String::as_str));
}
