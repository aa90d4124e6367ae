//! The I/O of one discovery round: looks up the seeds' names, then fetches member lists.
//!
//! The caller chooses the addresses. Each result goes to the gossip loop as an event. A list is rejected if it would
//! put two running processes under one node id. Every step has a timeout, so a round always ends.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::{sync::mpsc, time::timeout};
use tollgate_cluster::MAX_MEMBERS;
use tollgate_wire::identity::Identity;

use super::KnownMembers;
use crate::{
    config::Seed,
    gossip::{
        Event, Lookup, RoundProgress,
        list_transfer::{self, FetchError, MemberList},
    },
    seeds::{LOOK_UP_TIMEOUT, Resolve},
    transport::{DialError, Transport, close::CloseCode, dial_pacing::Pacer},
};

/// A round ends early after this many member lists, provided that one names an active member (one that has finished
/// joining) or that together they name every address to be dialled.
const ENOUGH_LISTS: usize = 4;
/// How long a process that may share its id with another one has to respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most duplicate ids that are probed for one member list.
const MAX_PROBES: usize = 4;

/// What the tasks of a round need.
#[derive(Clone, Debug)]
pub(in crate::gossip) struct RoundIo {
    pub(in crate::gossip) transport: Arc<Transport>,
    pub(in crate::gossip) resolver: Arc<dyn Resolve>,
    /// The hash of the cluster's settings, which both sides must share.
    pub(in crate::gossip) fingerprint: u64,
    pub(in crate::gossip) events: mpsc::Sender<Event>,
}

/// One node id that this node and a fetched list attribute to different processes.
struct IdConflict<'a> {
    known: &'a Identity,
    listed: &'a Identity,
}

impl RoundIo {
    /// Looks up all seeds that are names, at once.
    pub(super) async fn look_up_seeds(self, round: u64, seeds: Vec<Seed>) {
        let mut lookups = Vec::new();
        for (seed_index, seed) in seeds.iter().enumerate() {
            if let Seed::Name { host, port } = seed {
                let lookup = self.look_up(host, *port);
                lookups.push(lookup.map(move |result| Lookup { seed_index, result }));
            }
        }
        let lookups = join_all(lookups).await;
        self.report(round, RoundProgress::Resolved(lookups)).await;
    }

    /// Fetches a member list from each target, in order and a few at a time.
    pub(super) async fn fetch_lists(
        self,
        round: u64,
        targets: Vec<SocketAddr>,
        known: KnownMembers,
    ) {
        let pacer = Pacer::new(Arc::clone(&self.transport.activity));
        let mut fetches = FuturesUnordered::new();
        for &address in &targets {
            let fetch = pacer.run(self.fetch_list(address, &known));
            fetches.push(fetch.map(move |result| (address, result)));
        }
        let mut lists_fetched = 0;
        // The targets that no fetched list names. Any of them could lead to a running cluster.
        let mut unaccounted = targets;
        while let Some((address, result)) = fetches.next().await {
            if let Ok(list) = &result {
                lists_fetched += 1;
                if list.has_active_member() {
                    // The running cluster has been found, so the other targets no longer matter.
                    unaccounted.clear();
                } else {
                    unaccounted.retain(|target| !list.knows(*target));
                }
            }
            let result = result.map(Box::new);
            self.report(round, RoundProgress::Response { address, result })
                .await;
            if lists_fetched >= ENOUGH_LISTS && unaccounted.is_empty() {
                break;
            }
        }
        self.report(round, RoundProgress::Done).await;
    }

    async fn look_up(&self, host: &str, port: u16) -> Result<BTreeSet<SocketAddr>, String> {
        match timeout(LOOK_UP_TIMEOUT, self.resolver.look_up(host, port)).await {
            Ok(Ok(addresses)) if addresses.is_empty() => Err("the name has no address".to_owned()),
            // A name may have an address of each family for every node.
            Ok(Ok(addresses)) => Ok(addresses.into_iter().take(2 * MAX_MEMBERS).collect()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_elapsed) => Err("the lookup timed out".to_owned()),
        }
    }

    async fn fetch_list(
        &self,
        address: SocketAddr,
        known: &KnownMembers,
    ) -> Result<MemberList, FetchError> {
        let connection = self.transport.connect_gossip(address, None).await?;
        let list = list_transfer::fetch(connection, self.fingerprint).await?;
        if let Some(error) = self.find_duplicate_id(&list, known).await {
            CloseCode::NORMAL.close(&list.from.connection);
            return Err(error);
        }
        Ok(list)
    }

    /// Looks for a conflict in which both processes are running. A node that has restarted at a new address also causes
    /// a conflict, but its old process does not respond.
    async fn find_duplicate_id(
        &self,
        list: &MemberList,
        known: &KnownMembers,
    ) -> Option<FetchError> {
        for conflict in id_conflicts(list, known) {
            let is_own = conflict.known.node == known.own.node;
            if self.responds(conflict.listed).await
                && (is_own || self.responds(conflict.known).await)
            {
                return Some(FetchError::DuplicateId {
                    node: conflict.listed.node.clone(),
                    address: conflict.listed.address(),
                    is_own,
                });
            }
        }
        None
    }

    /// Whether a process with this member's id runs at its address. A dial to a process with this
    /// node's own id fails with `SameName`, which therefore counts as a response.
    async fn responds(&self, member: &Identity) -> bool {
        let transport = &self.transport;
        let dial = transport.connect_gossip(member.address(), Some(&member.node));
        let dial = transport.activity.timeout_with_slack(PROBE_TIMEOUT, dial);
        match dial.await {
            Ok(Ok(dialled)) => {
                CloseCode::NORMAL.close(&dialled.connection);
                true
            }
            Ok(Err(error)) => error == DialError::SameName,
            Err(_elapsed) => false,
        }
    }

    async fn report(&self, round: u64, progress: RoundProgress) {
        Event::Discovery { round, progress }
            .send(&self.events)
            .await;
    }
}

/// The first few running members of `list` whose id this node knows with another boot (run of a process) and address.
fn id_conflicts<'a>(list: &'a MemberList, members: &'a KnownMembers) -> Vec<IdConflict<'a>> {
    let conflicts = list.running().filter_map(|listed| {
        let known = members.member(&listed.node)?;
        let is_other_process = known.boot != listed.boot && known.address() != listed.address();
        is_other_process.then_some(IdConflict { known, listed })
    });
    conflicts.take(MAX_PROBES).collect()
}
