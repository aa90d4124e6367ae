//! Counts survive, over real processes: restarts, kills, joins, hot keys and switches.

#![allow(clippy::print_stdout, reason = "the figures of a run")]

mod hot_key;
mod join;
mod kill;
mod last_node;
mod ledger;
mod mass_leave;
mod rapid_restarts;
mod rolling_restart;
mod soak;
mod startup;
mod switch;
mod upgrade;
mod waiting_checks;

use std::{cell::RefCell, time::Duration};

use crate::harness::{Dev, DevOptions, PATIENT, until};

/// A cluster that has not agreed on a change after this long hangs.
const AGREE: Duration = Duration::from_secs(60);

/// Starts a cluster with one limit per client. No check fails over, so counts are exact on any host.
fn cluster(nodes: u16, limit: u64, window: &str) -> Dev {
    Dev::start(&DevOptions {
        nodes,
        policies: &per_ip(limit, window),
        more: &PATIENT,
    })
}

fn per_ip(limit: u64, window: &str) -> String {
    format!(
        "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = {limit}\nwindow = \"{window}\"\nhard = true\n"
    )
}

/// The nodes' last views, which are printed if a wait times out.
#[derive(Default)]
struct LastSeen(RefCell<String>);

impl Drop for LastSeen {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("the nodes said last: {}", self.0.borrow());
        }
    }
}

/// Waits until these nodes agree that they are the only members and no handoff is running.
pub(crate) fn until_settled(cluster: &Dev, numbers: &[usize]) {
    let mut nodes: Vec<_> = numbers.iter().map(|number| cluster.node(*number)).collect();
    let last = LastSeen::default();
    until("one placement", AGREE, || {
        let seen: Option<Vec<_>> = nodes.iter_mut().map(|node| node.cluster()).collect();
        let Some(seen) = seen else {
            let logs = numbers.iter().map(|number| cluster.log(*number));
            last.0.replace(logs.collect::<Vec<_>>().join("\n\n"));
            return None;
        };
        last.0.replace(format!("{seen:#?}"));
        let all_active = seen.iter().all(|seen| seen.active().len() == numbers.len());
        let is_one = seen
            .windows(2)
            .all(|pair| pair[0].placement == pair[1].placement);
        (all_active && is_one).then_some(())
    });
}

/// The owner of a client's key, according to one node.
fn owner_of(cluster: &Dev, asked: usize, ip: &str) -> Option<String> {
    let path = format!("/v1/keys?limit=per-ip&attr.ip={ip}");
    let answer = cluster.node(asked).get(&path).ok()?;
    Some(answer.body["owner"].as_str()?.to_owned())
}

/// A client's usage, according to its key's owner.
fn used(cluster: &Dev, asked: usize, ip: &str) -> u64 {
    let path = format!("/v1/keys?limit=per-ip&attr.ip={ip}");
    let mut node = cluster.node(asked);
    until("the owner tells its count", AGREE, || {
        node.get(&path).ok()?.body["used"].as_u64()
    })
}
