//! Serving one follower: its orders in, what it is to hold out.
//!
//! One task for each follower, paced by its stream: what it does not take yet waits in the bounded
//! `Source`.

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
    frames::{Filled, FrameReader, FramesError, StreamError},
    owner::Owner,
    rebalancer::Follower,
};

/// A follower, as the rebalancer knows it.
struct Admitted<'a> {
    owner: &'a Owner,
    peer: &'a NodeId,
    follower: Arc<Follower>,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let Owner {
            rebalancer, store, ..
        } = self.owner;
        let now = self.owner.clock.now();
        rebalancer.dismiss(store, now, self.peer, &self.follower);
    }
}

/// Serves a stream that follows this node, until it ends.
pub(crate) async fn serve_follower(
    owner: &Arc<Owner>,
    send: SendStream,
    frames: FrameReader,
    peer: &NodeId,
    boot: BootId,
    protocol: Protocol,
) -> Result<(), StreamError> {
    let now = owner.clock.now();
    let admitted = Admitted {
        owner,
        peer,
        follower: owner.rebalancer.admit(&owner.store, now, peer, boot),
    };
    let saved = owner
        .rebalancer
        .saved
        .get()
        .filter(|_| protocol.newest() >= STATUS_VERSION);
    let status = saved.map(|saved| saved.exchange.own.subscribe());
    tokio::select! {
        biased;
        ended = read(owner, frames, peer, &admitted.follower) => ended,
        ended = write(owner, send, &admitted.follower, status) => ended,
    }
}

async fn write(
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
        let delivery = follower.source.lock().poll_delivery(now, &owner.store);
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
        let counters = &owner.rebalancer.counters;
        match &delivery {
            Delivery::Batch(series) => add(&counters.sent, series.len()),
            Delivery::Final(slots) => add(&counters.handed_over, slots.len()),
            Delivery::Copied(_) | Delivery::Reported(_) => {}
        }
        bytes.clear();
        frame::put(&mut bytes, 0, |body| put_delivery(body, &delivery))?;
        send.write_all(&bytes)
            .await
            .map_err(|_closed| StreamError::Ended)?;
    }
}

async fn read(
    owner: &Owner,
    mut frames: FrameReader,
    peer: &NodeId,
    follower: &Follower,
) -> Result<(), StreamError> {
    loop {
        // What came behind the request to follow is there already.
        while let Some(frame) = frames.next().map_err(FramesError::from)? {
            let order = read_order(frame.body)?;
            take_order(owner, peer, follower, order);
        }
        match frames.fill().await? {
            Filled::More => owner.rebalancer.turn().await,
            Filled::Finished => return Ok(()),
        }
    }
}

fn take_order(owner: &Owner, peer: &NodeId, follower: &Follower, order: Order) {
    let now = owner.clock.now();
    let Owner {
        rebalancer, store, ..
    } = owner;
    match order {
        Order::Subscribe(slots) => rebalancer.subscribe(follower, &slots),
        Order::Take(slots) => {
            rebalancer.handle(store, now, |motion| motion.handle_take(now, peer, &slots));
        }
        Order::Acked(slots) => {
            rebalancer.handle(store, now, |motion| motion.handle_acked(now, peer, &slots));
        }
        Order::Offer(slots) => {
            rebalancer.handle(store, now, |motion| motion.handle_offer(now, peer, &slots));
        }
        Order::Report { number, series } => {
            let slots: SlotSet = series.iter().map(|series| series.key.slot()).collect();
            let new = rebalancer.take_in(store, now, series);
            add(&rebalancer.counters.reconciled, new);
            // Only who still decides there has it for good: else it is reported again to who does.
            if slots.iter().all(|slot| owner.states.holds(slot)) {
                follower.source.lock().handle_reported(number);
                follower.ready.notify_one();
            }
        }
    }
}

fn add(counter: &AtomicU64, number: usize) {
    let number = u64::try_from(number).unwrap_or(u64::MAX);
    counter.fetch_add(number, Ordering::Relaxed);
}
