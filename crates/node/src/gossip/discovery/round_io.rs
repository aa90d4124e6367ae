//! The I/O of one discovery round: looks up the seeds' names, then fetches member lists.
//!
//! The caller chooses the addresses. Each result goes to the control task as an event. A list is rejected if it would
//! put two running processes under one node id. Every step has a timeout, so a round always ends.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::{sync::mpsc, time::timeout};
use tollgate_cluster::MAX_MEMBERS;
use tollgate_wire::identity::Identity;

use crate::{
    config::Seed,
    gossip::{
        events::{Event, Lookup, Progress},
        member_list::{self, FetchError, MemberList},
    },
    seeds::{LOOK_UP_TIMEOUT, Resolve},
    transport::{DialError, Transport, close::CloseCode, pacer::Pacer},
};

/// A round ends early after this many member lists, provided that one names an active member or
/// that together they name every address to be dialled.
const ENOUGH_LISTS: usize = 4;
/// How long a process that may share its id with another one has to respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most duplicate ids that are probed for one member list.
const MAX_PROBES: usize = 4;
/// Closes a connection that is no longer needed. With any other code, the peer would back off or mark this node down.
const HARMLESS_CLOSE: CloseCode = CloseCode::Replaced;

/// What the tasks of a round need. `fingerprint` is the hash of the cluster's settings, which both sides must share.
#[derive(Clone, Debug)]
pub(in crate::gossip) struct RoundIo {
    pub(in crate::gossip) round_number: u64,
    pub(in crate::gossip) transport: Arc<Transport>,
    pub(in crate::gossip) resolver: Arc<dyn Resolve>,
    pub(in crate::gossip) fingerprint: u64,
    pub(in crate::gossip) events: mpsc::Sender<Event>,
}

impl RoundIo {
    pub(super) async fn resolve(self, seeds: Vec<Seed>) {
        let round = &self;
        let lookups = seeds
            .iter()
            .enumerate()
            .filter_map(|(seed, name)| match name {
                Seed::Name { host, port } => Some(async move {
                    let result = round.look_up(host, *port).await;
                    Lookup { seed, result }
                }),
                Seed::Address(_) => None,
            });
        self.send(Progress::Resolved(join_all(lookups).await)).await;
    }

    /// Dials the targets in order, a few at a time. `members` lists this node first.
    pub(super) async fn dial(self, targets: Vec<SocketAddr>, members: Vec<Identity>) {
        let pacer = Pacer::new(Arc::clone(&self.transport.activity));
        let request = |address| {
            let response = pacer.run(self.request(address, &members));
            async move { (address, response.await) }
        };
        let mut requests: FuturesUnordered<_> = targets.iter().copied().map(request).collect();
        let mut lists = 0;
        // The targets that no fetched list names. Any of them could lead to a running cluster.
        let mut unaccounted = targets.clone();
        while (lists < ENOUGH_LISTS || !unaccounted.is_empty())
            && let Some((address, result)) = requests.next().await
        {
            if let Ok(fetched) = &result {
                lists += 1;
                if fetched.has_active_member() {
                    unaccounted.clear();
                } else {
                    unaccounted.retain(|it| !fetched.knows(*it));
                }
            }
            let result = result.map(Box::new);
            self.send(Progress::Response { address, result }).await;
        }
        self.send(Progress::Done).await;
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

    /// Fetches a member list. Rejects it if it has a known node id with another boot (run of a process) and address,
    /// and both processes are running. A restart at a new address passes, because the old process does not respond.
    async fn request(
        &self,
        address: SocketAddr,
        members: &[Identity],
    ) -> Result<MemberList, FetchError> {
        let connection = self.transport.connect_gossip(address, None).await?;
        let fetched = member_list::fetch(connection, self.fingerprint).await?;
        let conflicts: Vec<_> = fetched
            .running()
            .filter_map(|theirs| {
                let index = members.iter().position(|ours| ours.node == theirs.node)?;
                let ours = &members[index];
                let is_other_process = ours.boot != theirs.boot && ours.peer != theirs.peer;
                is_other_process.then_some((index == 0, ours, theirs))
            })
            .take(MAX_PROBES)
            .collect();
        for (is_own, ours, theirs) in conflicts {
            if self.responds(theirs).await && (is_own || self.responds(ours).await) {
                HARMLESS_CLOSE.close(&fetched.from.connection);
                return Err(FetchError::DuplicateId {
                    node: theirs.node.clone(),
                    address: theirs.peer,
                    is_own,
                });
            }
        }
        Ok(fetched)
    }

    /// Whether a process with this member's id runs at its address. A dial to a process with this
    /// node's own id fails with `SameName`, which therefore counts as a response.
    async fn responds(&self, member: &Identity) -> bool {
        let dial = self
            .transport
            .connect_gossip(member.peer, Some(&member.node));
        match self
            .transport
            .activity
            .timeout_with_slack(PROBE_TIMEOUT, dial)
            .await
        {
            Ok(Ok(dialled)) => {
                HARMLESS_CLOSE.close(&dialled.connection);
                true
            }
            Ok(Err(error)) => error == DialError::SameName,
            Err(_elapsed) => false,
        }
    }

    async fn send(&self, progress: Progress) {
        let event = Event::Discovery {
            round: self.round_number,
            progress,
        };
        event.send(&self.events).await;
    }
}
