//! Hands admitted HTTP/3 connections to the front end that serves them.

use std::time::Duration;

use arc_swap::ArcSwapOption;
use quinn::{Connection, VarInt};
use tokio::sync::mpsc;

/// `H3_EXCESSIVE_LOAD` of RFC 9114.
const EXCESSIVE_LOAD: VarInt = VarInt::from_u32(0x107);

/// A client connection that negotiated `h3`.
#[derive(Debug)]
#[non_exhaustive]
pub struct Http3Connection {
    /// The connection.
    pub connection: Connection,
    /// The server must end the connection after this time, so that the certificates are verified again.
    pub max_age: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Http3Queue(ArcSwapOption<mpsc::Sender<Http3Connection>>);

impl Http3Queue {
    pub(super) fn open(&self, capacity: usize) -> mpsc::Receiver<Http3Connection> {
        let (sender, receiver) = mpsc::channel(capacity);
        self.0.store(Some(sender.into()));
        receiver
    }

    pub(super) fn is_open(&self) -> bool {
        self.0.load().is_some()
    }

    /// Queues a connection, or closes it if the queue is full or has no receiver.
    pub(super) fn push(&self, connection: Connection, max_age: Duration) {
        match self.0.load().as_deref().map(mpsc::Sender::try_reserve) {
            Some(Ok(permit)) => permit.send(Http3Connection {
                connection,
                max_age,
            }),
            Some(Err(_)) | None => connection.close(EXCESSIVE_LOAD, b"busy"),
        }
    }
}
