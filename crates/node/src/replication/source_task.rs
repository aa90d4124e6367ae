//! Sends a replication stream to a follower. This node is the *source*.
//!
//! The follower sends *orders*, and the source responds with *deliveries*:
//!
//! | Order | Meaning | Deliveries |
//! | --- | --- | --- |
//! | `Subscribe` | The follower replicates these slots. | `Batch`es of counters, and `ReplicaComplete` |
//! | `Take` | The follower is the slots' new owner, and requests their handoff. | The last changes and tokens, then `Final` |
//! | `Acked` | The follower has received `Final`. | |
//! | `Offer` | The follower decides slots that this node now owns, and asks it to take them. | |
//! | `Backfill` | The follower charged this node's keys while this node was unreachable. | `Backfilled` |
//! | `RollCall` | The follower lacks the slots' [tokens](tollgate_cluster::SlotTokens). | The slots that this node claims |
//!
//! With persistence, the source also sends a [`Status`] (its progress in restoring from disk), first and at each
//! change. The stream's flow control paces each follower's task. Unsent changes wait in the follower's bounded queue.

use std::{mem::DropGuard, sync::Arc};

use quinn::SendStream;
use tollgate_limit::{NodeId, SlotSet};
use tollgate_wire::{
    frame,
    identity::BootId,
    limit_ids,
    replica::{
        Delivery, EXCLUSIVE_VERSION, Order, put_delivery, put_exclusive, read_order,
        saved::{STATUS_VERSION, Status},
        tokens::{self, TokenDelivery, TokenOrder},
    },
};

use super::{UNNUMBERED, put_frame};
use crate::{
    clock::Clock as _,
    owner::{FollowerStream, LocalNode},
    transport::frames::{Filled, FrameReader, FramesError, StreamError},
    watch,
};

/// Serves a follower's stream until it ends.
pub(crate) async fn serve_follower(
    local: &Arc<LocalNode>,
    send: SendStream,
    frames: FrameReader,
    peer: &NodeId,
    boot: BootId,
) -> Result<(), StreamError> {
    let stream = Arc::<FollowerStream>::default();
    // Register the stream and tell the handoff state machine under one lock, so that the next `Final` uses this stream.
    local.handoff_event(|handoff, now| {
        local
            .replicator
            .add_follower(&local.store, peer, boot, &stream);
        handoff.handle_follower_connected(now, peer, boot);
    });
    let _disconnect = DropGuard::new((), |()| {
        local.handoff_event(|handoff, now| {
            // An older stream of this peer may still be open. It then counts as a new stream, on which the state
            // machine repeats unacknowledged handoffs.
            if let Some(boot) = local.replicator.remove_follower(peer, &stream) {
                handoff.handle_follower_connected(now, peer, boot);
            }
        });
    });
    let persistence = local.replicator.persistence.get();
    let status_feed = StatusFeed::new(persistence.map(|it| it.recovery.own.subscribe()));
    tokio::select! {
        biased;
        ended = read_orders(local, frames, peer, &stream) => ended,
        ended = write_deliveries(local, send, &stream, status_feed) => ended,
    }
}

async fn write_deliveries(
    local: &LocalNode,
    mut send: SendStream,
    stream: &FollowerStream,
    mut status_feed: StatusFeed,
) -> Result<(), StreamError> {
    let mut bytes = Vec::new();
    let ended = |_closed| StreamError::Ended;
    loop {
        bytes.clear();
        status_feed.encode_if_changed(&mut bytes)?;
        let response = stream.tokens.lock().response.take();
        encode_tokens(response.map(TokenDelivery::RollCall), &mut bytes)?;
        if !bytes.is_empty() {
            send.write_all(&bytes).await.map_err(ended)?;
        }
        let now = local.clock.now();
        let delivery = local.replicator.poll_delivery(&local.store, now, stream);
        if let Some(delivery) = delivery {
            bytes.clear();
            if let Delivery::Final(slots) = &delivery {
                pass_on_exclusivity(local, slots, &mut bytes)?;
                let grant = stream.tokens.lock().take_grant(slots);
                encode_tokens(grant.map(TokenDelivery::Grant), &mut bytes)?;
            }
            let series = if let Delivery::Batch(series) = &delivery {
                Some(&series[..])
            } else {
                None
            };
            put_frame(&mut bytes, series, |body| put_delivery(body, &delivery))?;
            send.write_all(&bytes).await.map_err(ended)?;
            if let Some(series) = series {
                local.handoff.turns.wait_if_large(series.len()).await;
            }
        } else {
            tokio::select! {
                biased;
                () = stream.ready.notified() => {}
                () = status_feed.changed() => {}
            }
        }
    }
}

fn encode_tokens(delivery: Option<TokenDelivery>, bytes: &mut Vec<u8>) -> Result<(), StreamError> {
    if let Some(delivery) = delivery {
        frame::put_versioned(bytes, tokens::VERSION, UNNUMBERED, |body| {
            delivery.put(body)
        })?;
    }
    Ok(())
}

/// This node's [`Status`], as far as one follower has yet to be told of it.
struct StatusFeed {
    /// `None` if this node has no persistence.
    status: Option<watch::Receiver<Status>>,
}

impl StatusFeed {
    /// The current status counts as a change.
    fn new(mut status: Option<watch::Receiver<Status>>) -> Self {
        if let Some(status) = &mut status {
            status.mark_changed();
        }
        Self { status }
    }

    fn encode_if_changed(&mut self, bytes: &mut Vec<u8>) -> Result<(), StreamError> {
        if let Some(status) = &mut self.status
            && status.has_changed().unwrap_or(false)
        {
            frame::put_versioned(bytes, STATUS_VERSION, UNNUMBERED, |body| {
                status.borrow_and_update().put(body)
            })?;
        }
        Ok(())
    }

    /// Waits until [`Self::encode_if_changed`] has something to encode. Cancel safe.
    async fn changed(&mut self) {
        if let Some(status) = &mut self.status
            && status.changed().await.is_ok()
        {
            // Waiting has marked the change as seen.
            status.mark_changed();
        } else {
            std::future::pending::<()>().await;
        }
    }
}

/// Appends the frame that precedes `Final` and lists the exclusive slots. In such a slot the new owner may add to this
/// node's counts instead of keeping its own beside them, which saves memory.
///
/// The slots cease to be exclusive on this node.
fn pass_on_exclusivity(
    local: &LocalNode,
    slots: &SlotSet,
    bytes: &mut Vec<u8>,
) -> Result<(), StreamError> {
    let exclusive = local.store.release_exclusive(slots);
    if !exclusive.is_empty() {
        let put = |body: &mut Vec<u8>| put_exclusive(body, &exclusive);
        frame::put_versioned(bytes, EXCLUSIVE_VERSION, UNNUMBERED, put)?;
    }
    Ok(())
}

async fn read_orders(
    local: &LocalNode,
    mut frames: FrameReader,
    peer: &NodeId,
    stream: &FollowerStream,
) -> Result<(), StreamError> {
    loop {
        // Orders that arrived together with the `Follow` request are already buffered.
        while let Some(mut frame) = frames.next().map_err(FramesError::from)? {
            if frame.version == tokens::VERSION {
                handle_token_order(local, stream, TokenOrder::read(frame.body)?);
                continue;
            }
            let ids = limit_ids::take(frame.version, &mut frame.body)?;
            let mut order = read_order(frame.body)?;
            if let Order::Backfill { series, .. } = &mut order {
                limit_ids::apply(series, ids);
            }
            handle_order(local, peer, stream, order);
        }
        match frames.fill().await? {
            Filled::More => local.handoff.turns.wait().await,
            Filled::Finished => return Ok(()),
        }
    }
}

fn handle_order(local: &LocalNode, peer: &NodeId, stream: &FollowerStream, order: Order) {
    let replicator = &local.replicator;
    match order {
        Order::Subscribe(slots) => replicator.subscribe(stream, &slots),
        Order::Take(slots) => local.handoff_event(|it, now| it.handle_take(now, peer, &slots)),
        Order::Acked(slots) => local.handoff_event(|it, now| it.handle_acked(now, peer, &slots)),
        Order::Offer(slots) => local.handoff_event(|it, now| it.handle_offer(now, peer, &slots)),
        Order::Backfill { number, series } => {
            let slots: SlotSet = series.iter().map(|series| series.key.slot()).collect();
            replicator.merge_backfill(&local.store, local.clock.now(), series);
            // Acknowledge only if this node decides all these slots. Otherwise the peer times out and backfills again.
            if slots.iter().all(|slot| local.slot_states.holds(slot)) {
                stream.sender.lock().queue_backfill_ack(number);
                stream.ready.notify_one();
            }
        }
    }
}

fn handle_token_order(local: &LocalNode, stream: &FollowerStream, order: TokenOrder) {
    match order {
        TokenOrder::Epoch(epoch) => stream.tokens.lock().epoch = epoch,
        TokenOrder::RollCall(request) => {
            let owed = local.owed.backfills().owed_slots();
            let response =
                local.token_event(|tokens, now| tokens.handle_request(now, &request, &owed));
            stream.tokens.lock().response = response;
            stream.ready.notify_one();
        }
    }
}
