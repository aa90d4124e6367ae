//! The source's end of a replication stream: handles one follower's orders and sends it deliveries.
//!
//! Each follower has a task that is paced by the stream's flow control. Unsent changes wait in the
//! follower's bounded queue.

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
        Delivery, Order, put_delivery, read_order,
        saved::{STATUS_VERSION, Status},
    },
    version::Protocol,
};

use crate::{
    clock::Clock as _,
    owner::{Follower, Owner},
    transport::frames::{Filled, FrameReader, FramesError, StreamError},
};

/// Disconnects the follower from the handoff driver when the stream ends or its task is cancelled.
struct Registration<'a> {
    owner: &'a Owner,
    peer: &'a NodeId,
    follower: Arc<Follower>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let Owner { handoff, store, .. } = self.owner;
        let now = self.owner.clock.now();
        handoff.disconnect_follower(store, now, self.peer, &self.follower);
    }
}

/// Serves a follower's stream until it ends.
pub(crate) async fn serve_follower(
    owner: &Arc<Owner>,
    send: SendStream,
    frames: FrameReader,
    peer: &NodeId,
    boot: BootId,
    protocol: Protocol,
) -> Result<(), StreamError> {
    let now = owner.clock.now();
    let registration = Registration {
        owner,
        peer,
        follower: owner
            .handoff
            .connect_follower(&owner.store, now, peer, boot),
    };
    let persistence = owner
        .replicator
        .persistence
        .get()
        .filter(|_| protocol.newest() >= STATUS_VERSION);
    let status = persistence.map(|it| it.exchange.own.subscribe());
    tokio::select! {
        biased;
        ended = read_orders(owner, frames, peer, &registration.follower) => ended,
        ended = write_deliveries(owner, send, &registration.follower, status) => ended,
    }
}

async fn write_deliveries(
    owner: &Owner,
    mut send: SendStream,
    follower: &Follower,
    mut status: Option<watch::Receiver<Status>>,
) -> Result<(), StreamError> {
    let mut bytes = Vec::new();
    status.iter_mut().for_each(watch::Receiver::mark_changed);
    loop {
        if let Some(status) = status
            .as_mut()
            .filter(|it| it.has_changed().unwrap_or(false))
        {
            bytes.clear();
            frame::put_versioned(&mut bytes, STATUS_VERSION, 0, |body| {
                status.borrow_and_update().put(body)
            })?;
            send.write_all(&bytes)
                .await
                .map_err(|_closed| StreamError::Ended)?;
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
        frame::put(&mut bytes, 0, |body| put_delivery(body, &delivery))?;
        send.write_all(&bytes)
            .await
            .map_err(|_closed| StreamError::Ended)?;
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
    let (handoff, store, now) = (&owner.handoff, &owner.store, owner.clock.now());
    let replicator = &owner.replicator;
    match order {
        Order::Subscribe(slots) => replicator.subscribe(follower, &slots),
        Order::Take(slots) => {
            handoff.handle(store, now, |it| it.handle_take(now, peer, &slots));
        }
        Order::Acked(slots) => {
            handoff.handle(store, now, |it| it.handle_acked(now, peer, &slots));
        }
        Order::Offer(slots) => {
            handoff.handle(store, now, |it| it.handle_offer(now, peer, &slots));
        }
        Order::Report { number, series } => {
            let slots: SlotSet = series.iter().map(|series| series.key.slot()).collect();
            let new = replicator.merge(store, now, series);
            add(&replicator.counters.reconciled, new);
            // Only the holder acknowledges. Otherwise the report times out and goes to the new holder.
            if slots.iter().all(|slot| owner.states.holds(slot)) {
                follower.queue.lock().handle_reported(number);
                follower.ready.notify_one();
            }
        }
    }
}

fn add(counter: &AtomicU64, number: usize) {
    let number = u64::try_from(number).unwrap_or(u64::MAX);
    counter.fetch_add(number, Ordering::Relaxed);
}
