//! Following one source: ordering from it, and taking in what it delivers.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::watch;
use tollgate_limit::NodeId;
use tollgate_wire::{
    frame,
    identity::{BootId, Identity},
    peer::{Hello, Request, put_request},
    replica::{
        Delivery, put_order, read_delivery,
        saved::{Progress, STATUS_VERSION, Status},
    },
};
use tracing::{debug, warn};

use crate::{
    clock::Clock as _,
    frames::{Filled, FrameReader},
    link::Replicate,
    owner::Owner,
    rebalancer::Orders,
};

impl Replicate for Owner {
    fn follow(
        self: Arc<Self>,
        connection: Connection,
        hello: Hello,
        peer: watch::Receiver<Identity>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(follow(self, connection, hello, peer))
    }
}

/// Follows the peer at the other end of a connection until it breaks; with each new boot of the peer on a
/// new stream, since what an earlier boot copied says nothing of this one.
async fn follow(
    owner: Arc<Owner>,
    connection: Connection,
    hello: Hello,
    mut identity: watch::Receiver<Identity>,
) {
    loop {
        let Identity { node, boot, .. } = identity.borrow_and_update().clone();
        let Some(streams) = open(&connection, &hello).await else {
            return;
        };
        tokio::select! {
            biased;
            () = converse(&owner, streams, (&node, boot)) => return,
            () = other_boot(&mut identity, boot) => {}
        }
    }
}

async fn other_boot(identity: &mut watch::Receiver<Identity>, boot: BootId) {
    // When it is gone the connection is closed by who keeps it.
    if identity
        .wait_for(|identity| identity.boot != boot)
        .await
        .is_err()
    {
        std::future::pending::<()>().await;
    }
}

async fn open(connection: &Connection, hello: &Hello) -> Option<(SendStream, RecvStream)> {
    let mut bytes = Vec::new();
    for request in [Request::Hello(hello.clone()), Request::Follow] {
        frame::put(&mut bytes, 0, |body| put_request(body, &request)).ok()?;
    }
    let (mut send, receive) = connection.open_bi().await.ok()?;
    send.write_all(&bytes).await.ok()?;
    Some((send, receive))
}

/// A stream to a source, as the rebalancer knows it.
struct Connected<'a> {
    owner: &'a Owner,
    source: &'a NodeId,
    orders: Arc<Orders>,
}

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        let Owner {
            rebalancer, store, ..
        } = self.owner;
        let now = self.owner.clock.now();
        rebalancer.disconnect(store, now, self.source, &self.orders);
    }
}

async fn converse(
    owner: &Owner,
    (send, receive): (SendStream, RecvStream),
    (source, boot): (&NodeId, BootId),
) {
    let now = owner.clock.now();
    let orders = owner.rebalancer.connect(&owner.store, now, source, boot);
    let connected = Connected {
        owner,
        source,
        orders,
    };
    tokio::select! {
        biased;
        () = write(&connected.orders, send, owner.boot.0 ^ boot.0) => {}
        () = read(owner, (source, boot), receive) => {}
    }
}

async fn write(orders: &Orders, mut send: SendStream, jitter: u64) {
    let mut bytes = Vec::new();
    while let Some(order) = orders.next(jitter).await {
        bytes.clear();
        if let Err(error) = frame::put(&mut bytes, 0, |body| put_order(body, &order)) {
            warn!(%error, "an order cannot be said");
            return;
        }
        if send.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

async fn read(owner: &Owner, (source, boot): (&NodeId, BootId), receive: RecvStream) {
    let mut has_status = false;
    let mut frames = FrameReader::new(receive);
    while let Ok(Filled::More) = frames.fill().await {
        loop {
            let frame = match frames.next() {
                Ok(None) => break,
                Ok(Some(frame)) => frame,
                Err(error) => {
                    warn!(%source, %error, "closing peer connection: malformed frame");
                    return;
                }
            };
            let taken = if frame.version == STATUS_VERSION {
                Status::read(frame.body).map(|status| take_status(owner, source, status))
            } else {
                if !has_status {
                    take_status(owner, source, without_persistence(boot));
                }
                let delivery = read_delivery(frame.body);
                if matches!(delivery, Ok(Delivery::Copied(_) | Delivery::Final(_))) {
                    owner.rebalancer.turn().await;
                }
                delivery.map(|delivery| take_delivery(owner, source, delivery))
            };
            has_status = true;
            if let Err(error) = taken {
                warn!(%source, %error, "closing peer connection: malformed delivery");
                return;
            }
        }
    }
    debug!(%source, "a replica stream ended");
}

/// The status of a source that starts its stream without one.
const fn without_persistence(boot: BootId) -> Status {
    Status {
        boot,
        progress: Progress::Unavailable,
        is_incomplete: false,
        departures: Vec::new(),
    }
}

fn take_status(owner: &Owner, source: &NodeId, status: Status) {
    if let Some(saved) = owner.rebalancer.saved.get() {
        if saved.exchange.handle_status(source, status) {
            saved.save_departures(owner.clock.now());
        }
        owner.activity.wake();
    }
}

fn take_delivery(owner: &Owner, source: &NodeId, delivery: Delivery) {
    let now = owner.clock.now();
    let Owner {
        rebalancer, store, ..
    } = owner;
    match delivery {
        Delivery::Batch(series) => {
            rebalancer.take_in(store, now, series);
        }
        Delivery::Copied(slots) => {
            rebalancer.handle(store, now, |motion| {
                motion.handle_copied(now, source, &slots);
            });
        }
        Delivery::Final(slots) => {
            rebalancer.handle(store, now, |motion| {
                motion.handle_final(now, source, &slots);
            });
        }
        Delivery::Reported(number) => {
            rebalancer.reports.lock().handle_reported(source, number);
        }
    }
}
