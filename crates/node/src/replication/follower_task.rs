//! Receives a replication stream. This node is the follower, and the peer that it copies is the *source*.
//!
//! The follower sends requests, called *orders*. The source responds with *deliveries*:
//!
//! | The follower | The source responds with |
//! | --- | --- |
//! | subscribes to slots | `Batch`es of their counters, `ReplicaComplete` once the copy is complete, and then further changes |
//! | asks for a handoff | their last changes and tokens, and then `Final` |
//! | holds a [roll call](tollgate_cluster::SlotTokens) | the slots that it claims |
//! | sends a *backfill* of counts that it made while the source was unreachable | `Backfilled`, an acknowledgement |
//!
//! Deliveries are handled in sequence. So a slot's last changes are in the store before `Final` lets this node decide
//! it.

use std::{mem::DropGuard, pin::pin, sync::Arc};

use futures_util::future::BoxFuture;
use quinn::{Connection, RecvStream, SendStream};
use tollgate_limit::{NodeId, SlotSet};
use tollgate_wire::{
    CodecError, frame,
    identity::{BootId, Identity},
    limit_ids,
    peer::{Hello, Request},
    replica::{
        Delivery, EXCLUSIVE_VERSION, Order, put_order, read_delivery, read_exclusive,
        saved::{Progress, STATUS_VERSION, Status},
        tokens::{self, Grant, TokenDelivery, TokenOrder},
    },
};
use tracing::{debug, warn};

use super::{UNNUMBERED, put_frame};
use crate::{
    clock::Clock as _,
    link::{Replicate, open_stream},
    owner::{LocalNode, OrderQueue},
    transport::frames::{Filled, FrameReader},
    watch,
};

impl Replicate for LocalNode {
    fn follow(
        self: Arc<Self>,
        connection: Connection,
        hello: Hello,
        peer: watch::Receiver<Identity>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(follow(self, connection, hello, peer))
    }
}

/// Follows a peer until the stream ends. Each boot gets a new stream, because a copy from an earlier boot is not a
/// replica of the current one.
async fn follow(
    local: Arc<LocalNode>,
    connection: Connection,
    hello: Hello,
    mut identity: watch::Receiver<Identity>,
) {
    let requests = [Request::Hello(hello), Request::Follow];
    loop {
        let Identity { node, boot, .. } = identity.borrow_and_update().clone();
        let Some((send, receive)) = open_stream(&connection, &requests).await else {
            return;
        };
        tokio::select! {
            biased;
            () = run_stream(&local, send, receive, &node, boot) => return,
            () = await_restart(&mut identity, boot) => {}
        }
    }
}

async fn await_restart(identity: &mut watch::Receiver<Identity>, boot: BootId) {
    // An error means that the peer has left the cluster. Its connection is then closed, which ends the stream.
    let restarted = identity.wait_for(|identity| identity.boot != boot);
    if restarted.await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Registers a stream to a source, replacing any older one, and serves it until it ends.
async fn run_stream(
    local: &LocalNode,
    send: SendStream,
    receive: RecvStream,
    source: &NodeId,
    boot: BootId,
) {
    let orders = Arc::<OrderQueue>::default();
    let has_replaced = local.replicator.add_source(source, &orders);
    // Backfills in flight on an earlier stream must be repeated on this one.
    local.owed.backfills().handle_disconnected(source);
    local.handoff_event(|machine, now| {
        if has_replaced {
            machine.handle_source_disconnected(now, source);
        }
        machine.handle_source_connected(now, source, boot);
    });
    let _disconnect = DropGuard::new((), |()| {
        if local.replicator.remove_source(source, &orders) {
            local.owed.backfills().handle_disconnected(source);
            local.handoff_event(|machine, now| machine.handle_source_disconnected(now, source));
        }
    });
    let receiver = Receiver {
        local,
        source,
        boot,
        is_status_known: false,
        exclusive: SlotSet::new(),
        grant: Grant::default(),
    };
    tokio::select! {
        biased;
        () = write_orders(local, &orders, send, local.boot.0 ^ boot.0) => {}
        () = read_frames(receiver, receive) => {}
    }
}

/// Sends the queued orders. The queue delays unsubscriptions by an amount that depends on `jitter`, because a join
/// would otherwise make all members send theirs at once.
async fn write_orders(local: &LocalNode, orders: &OrderQueue, mut send: SendStream, jitter: u64) {
    let mut bytes = Vec::new();
    // This future outlives roll calls, which would otherwise restart its delay.
    let mut next_order = pin!(orders.next(jitter, &local.activity));
    loop {
        bytes.clear();
        let encoded = tokio::select! {
            biased;
            order = &mut next_order => {
                let Some(order) = order else { return };
                next_order.set(orders.next(jitter, &local.activity));
                encode_order(local, &order, &mut bytes)
            }
            request = orders.next_roll_call() => {
                encode_token_order(&TokenOrder::RollCall(request), &mut bytes)
            }
        };
        if let Err(error) = encoded {
            warn!(%error, "cannot encode an order");
            return;
        }
        if send.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

fn encode_order(local: &LocalNode, order: &Order, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
    if matches!(order, Order::Take(_)) {
        let epoch = local.handoff.read_tokens(|tokens| tokens.epoch_for_take());
        encode_token_order(&TokenOrder::Epoch(epoch), bytes)?;
    }
    let series = if let Order::Backfill { series, .. } = order {
        Some(&series[..])
    } else {
        None
    };
    put_frame(bytes, series, |body| put_order(body, order))
}

fn encode_token_order(order: &TokenOrder, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
    frame::put_versioned(bytes, tokens::VERSION, UNNUMBERED, |body| order.put(body))
}

async fn read_frames(mut receiver: Receiver<'_>, receive: RecvStream) {
    let source = receiver.source;
    let mut frames = FrameReader::new(receive);
    while let Ok(Filled::More) = frames.fill().await {
        loop {
            let frame = match frames.next() {
                Ok(None) => break,
                Ok(Some(frame)) => frame,
                Err(error) => {
                    warn!(
                        %source,
                        %error,
                        "closing peer connection: malformed frame; compare the two nodes' \
                         versions and cluster.toml"
                    );
                    return;
                }
            };
            if let Err(error) = receiver.handle_frame(frame.version, frame.body).await {
                warn!(
                    %source,
                    %error,
                    "closing peer connection: malformed delivery; compare the two nodes' versions \
                     and cluster.toml"
                );
                return;
            }
        }
    }
    debug!(%source, "a replication stream ended");
}

/// Handles the frames that one boot of a source sends on one stream.
struct Receiver<'a> {
    local: &'a LocalNode,
    source: &'a NodeId,
    boot: BootId,
    is_status_known: bool,
    /// The slots of the next `Final` that no earlier owner still writes to. The source lists them just before that
    /// `Final`. The store can keep their counters in a more compact form.
    exclusive: SlotSet,
    /// The tokens that come with the next `Final`.
    grant: Grant,
}

impl Receiver<'_> {
    /// Besides deliveries, there are three other kinds of frame. A frame has no type tag. Its `version`, the protocol
    /// version that introduced its kind, serves as one.
    async fn handle_frame(&mut self, version: u8, mut body: &[u8]) -> Result<(), CodecError> {
        match version {
            STATUS_VERSION => self.handle_status(Status::read(body)?),
            EXCLUSIVE_VERSION => self.exclusive = read_exclusive(body)?,
            tokens::VERSION => match TokenDelivery::read(body)? {
                TokenDelivery::Grant(grant) => self.grant = grant,
                TokenDelivery::RollCall(response) => {
                    self.local.token_event(|tokens, now| {
                        tokens.handle_response(now, self.boot, &response);
                    });
                }
            },
            _ => {
                if !self.is_status_known {
                    self.handle_status(status_without_persistence(self.boot));
                }
                let ids = limit_ids::take(version, &mut body)?;
                let mut delivery = read_delivery(body)?;
                if let Delivery::Batch(series) = &mut delivery {
                    limit_ids::apply(series, ids);
                }
                self.handle_delivery(delivery).await;
            }
        }
        Ok(())
    }

    /// Records how far the source has restored its counters from disk.
    fn handle_status(&mut self, status: Status) {
        self.is_status_known = true;
        let local = self.local;
        if let Some(persistence) = local.replicator.persistence.get() {
            // A status also lists *departures*: nodes that stopped while the cluster kept running. Save new ones.
            let has_new_departures = persistence.recovery.handle_status(self.source, status);
            if has_new_departures {
                persistence.save_departures(local.clock.now());
            }
            local.activity.wake();
        }
    }

    /// `ReplicaComplete` and `Final` run the handoff state machine, which is slow. `turns.wait` lets the streams do that one
    /// at a time, and lets checks run in between.
    async fn handle_delivery(&mut self, delivery: Delivery) {
        let (local, source) = (self.local, self.source);
        match delivery {
            Delivery::Batch(series) => {
                local.handoff.turns.wait_if_large(series.len()).await;
                local
                    .replicator
                    .merge(&local.store, local.clock.now(), series);
            }
            Delivery::ReplicaComplete(slots) => {
                local.handoff.turns.wait().await;
                local.handoff_event(|machine, now| machine.handle_copied(now, source, &slots));
            }
            Delivery::Final(slots) => {
                local.handoff.turns.wait().await;
                let exclusive = std::mem::take(&mut self.exclusive);
                local.store.accept_exclusive(&slots, &exclusive);
                let grant = std::mem::take(&mut self.grant);
                local
                    .handoff
                    .handle_final(&local.store, local.clock.now(), source, &slots, &grant);
            }
            Delivery::Backfilled(number) => {
                local.owed.backfills().handle_acknowledged(source, number);
            }
        }
    }
}

/// The status that is assumed if a source's first frame is not a status: the source has nothing to restore.
const fn status_without_persistence(boot: BootId) -> Status {
    Status {
        boot,
        progress: Progress::Unavailable,
        is_incomplete: false,
        departures: Vec::new(),
    }
}
