//! The sending end of a replication stream. This node is the *source*, and the peer that copies from it the *follower*.
//!
//! The follower sends *orders*: subscriptions to slots, handoff requests, and reports of its failover counts. The
//! source sends *deliveries*: changed counters, the end of a copy or handoff, and acknowledgements of reports. With
//! persistence, it also sends a [`Status`] (its progress in restoring from disk), first and at each change.
//!
//! The stream's flow control paces each follower's task. Unsent changes wait in the follower's bounded queue.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use quinn::SendStream;
use tokio::sync::watch;
use tollgate_limit::{NodeId, SlotSet};
use tollgate_wire::{
    frame,
    identity::BootId,
    replica::{
        Delivery, EXCLUSIVE_VERSION, Order, put_delivery, put_exclusive, read_order,
        saved::{STATUS_VERSION, Status},
    },
    version::Protocol,
};

use super::OnDrop;
use crate::{
    clock::Clock as _,
    owner::{Follower, Owner},
    transport::frames::{Filled, FrameReader, FramesError, StreamError},
};

/// Serves a follower's stream until it ends. `boot` identifies the current run of the follower's process.
pub(crate) async fn serve_follower(
    owner: &Arc<Owner>,
    send: SendStream,
    frames: FrameReader,
    peer: &NodeId,
    boot: BootId,
    protocol: Protocol,
) -> Result<(), StreamError> {
    let follower = Arc::<Follower>::default();
    // Both steps hold the handoff lock, so that the next *final delta* (a handoff's last changes) uses this stream.
    owner.handoff_event(|machine, now| {
        owner.replicator.add_follower(peer, boot, &follower);
        machine.handle_followed(now, peer, boot);
    });
    let _disconnect = OnDrop(|| {
        owner.handoff_event(|machine, now| {
            // If an older stream of this peer is still open, it takes over, and unacknowledged final deltas are resent.
            if let Some(boot) = owner.replicator.remove_follower(peer, &follower) {
                machine.handle_followed(now, peer, boot);
            }
        });
    });
    let persistence = owner.replicator.persistence.get();
    let persistence = persistence.filter(|_| protocol.newest() >= STATUS_VERSION);
    let status = persistence.map(|it| it.exchange.own.subscribe());
    tokio::select! {
        biased;
        ended = read_orders(owner, frames, peer, &follower) => ended,
        ended = write_deliveries(owner, send, &follower, status, protocol) => ended,
    }
}

async fn write_deliveries(
    owner: &Owner,
    mut send: SendStream,
    follower: &Follower,
    mut status: Option<watch::Receiver<Status>>,
    protocol: Protocol,
) -> Result<(), StreamError> {
    let mut bytes = Vec::new();
    let ended = |_closed| StreamError::Ended;
    status.iter_mut().for_each(watch::Receiver::mark_changed);
    loop {
        if let Some(status) = &mut status
            && status.has_changed().unwrap_or(false)
        {
            bytes.clear();
            frame::put_versioned(&mut bytes, STATUS_VERSION, 0, |body| {
                status.borrow_and_update().put(body)
            })?;
            send.write_all(&bytes).await.map_err(ended)?;
        }
        let now = owner.clock.now();
        let delivery = follower.queue.lock().poll_delivery(now, &owner.store);
        let Some(delivery) = delivery else {
            match &mut status {
                Some(status) => tokio::select! {
                    biased;
                    () = follower.ready.notified() => {}
                    Ok(()) = status.changed() => status.mark_changed(),
                },
                None => follower.ready.notified().await,
            }
            continue;
        };
        let counters = &owner.replicator.counters;
        match &delivery {
            Delivery::Batch(series) => add(&counters.sent, series.len()),
            Delivery::Final(slots) => add(&counters.handed_over_slots, slots.len()),
            Delivery::Copied(_) | Delivery::Reported(_) => {}
        }
        bytes.clear();
        if let Delivery::Final(slots) = &delivery {
            let exclusive = owner.store.surrender(slots);
            if protocol.newest() >= EXCLUSIVE_VERSION && !exclusive.is_empty() {
                let put = |body: &mut Vec<u8>| put_exclusive(body, &exclusive);
                frame::put_versioned(&mut bytes, EXCLUSIVE_VERSION, 0, put)?;
            }
        }
        frame::put(&mut bytes, 0, |body| put_delivery(body, &delivery))?;
        send.write_all(&bytes).await.map_err(ended)?;
    }
}

async fn read_orders(
    owner: &Owner,
    mut frames: FrameReader,
    peer: &NodeId,
    follower: &Follower,
) -> Result<(), StreamError> {
    loop {
        // Orders that arrived together with the `Follow` request are already buffered.
        while let Some(frame) = frames.next().map_err(FramesError::from)? {
            let order = read_order(frame.body)?;
            handle_order(owner, peer, follower, order);
        }
        match frames.fill().await? {
            Filled::More => owner.handoff.throttle().await,
            Filled::Finished => return Ok(()),
        }
    }
}

fn handle_order(owner: &Owner, peer: &NodeId, follower: &Follower, order: Order) {
    let replicator = &owner.replicator;
    match order {
        Order::Subscribe(slots) => replicator.subscribe(follower, &slots),
        Order::Take(slots) => owner.handoff_event(|it, now| it.handle_take(now, peer, &slots)),
        Order::Acked(slots) => owner.handoff_event(|it, now| it.handle_acked(now, peer, &slots)),
        Order::Offer(slots) => owner.handoff_event(|it, now| it.handle_offer(now, peer, &slots)),
        Order::Report { number, series } => {
            let slots: SlotSet = series.iter().map(|series| series.key.slot()).collect();
            let new = replicator.merge(&owner.store, owner.clock.now(), series);
            add(&replicator.counters.reconciled, new);
            // Acknowledge only if this node decides all these slots. Otherwise the peer times out and reports again.
            if slots.iter().all(|slot| owner.states.holds(slot)) {
                follower.queue.lock().handle_reported(number);
                follower.ready.notify_one();
            }
        }
    }
}

fn add(counter: &AtomicU64, number: usize) {
    counter.fetch_add(number as u64, Ordering::Relaxed);
}
