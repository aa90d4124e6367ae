//! The tasks that do the I/O of the pool of gossip connections: one for each dial, and one that reads each connection.
//! They report to the gossip event loop through [`Event`]s.

use std::sync::Arc;

use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tokio::sync::mpsc;
use tollgate_wire::identity::Identity;

use crate::{
    gossip::{
        events::{ConnectionRef, Event, MemberListRequest},
        member_list,
    },
    transport::Transport,
};

/// Dials a peer, and reports the result.
pub(super) async fn dial(transport: Arc<Transport>, to: Identity, events: mpsc::Sender<Event>) {
    let result = transport.connect_gossip(to.address(), Some(&to.node)).await;
    let node = to.node;
    Event::Dialled { node, result }.send(&events).await;
}

/// Turns a connection's datagrams and streams into events, until it or the event loop ends. A full event queue
/// slows the reading, and QUIC then drops the oldest datagrams.
pub(super) async fn read(
    connection: Connection,
    source: ConnectionRef,
    events: mpsc::Sender<Event>,
) {
    if let Err(error) = read_all(&connection, &source, &events).await {
        Event::Closed { source, error }.send(&events).await;
    }
}

/// Returns `Ok` when the event loop has stopped.
async fn read_all(
    connection: &Connection,
    source: &ConnectionRef,
    events: &mpsc::Sender<Event>,
) -> Result<(), ConnectionError> {
    loop {
        tokio::select! {
            biased;
            packet = connection.read_datagram() => {
                let event = Event::Packet { source: source.clone(), packet: packet? };
                if events.send(event).await.is_err() {
                    return Ok(());
                }
            }
            stream = connection.accept_bi() => {
                // The connection's stream limit bounds the number of these tasks.
                let (response, request_stream) = stream?;
                tokio::spawn(read_member_list_request(source.clone(), response, request_stream, events.clone()));
            }
        }
    }
}

/// Reads a peer's request for the member list from its stream, and passes it to the event loop. The request holds a
/// *fingerprint*: the hash of the peer's cluster settings.
async fn read_member_list_request(
    source: ConnectionRef,
    response: SendStream,
    mut request_stream: RecvStream,
    events: mpsc::Sender<Event>,
) {
    match member_list::read_request(&mut request_stream).await {
        Ok(fingerprint) => {
            let request = MemberListRequest {
                source,
                fingerprint,
                response,
            };
            Event::MemberListRequest(request).send(&events).await;
        }
        Err(error) => {
            tracing::debug!(node_id = %source.node, %error, "cannot read a member list request");
        }
    }
}
