//! A mock node with scripted responses.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream, ServerConfig};
use rustls::{
    server::{NoClientAuth, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};
use tokio::sync::{Notify, mpsc};
use tollgate_limit::{
    AlgorithmSpec, Amount, CheckId, Cost, CounterRequest, Decision, Fallback, HashKey, KeyHash,
    Limit, LimitCheck, LimitSpec, Nanos, NodeId, Outcome, Reason, Verdict,
};
use tollgate_ratelimit::{Check, Credentials, Fault};
use tollgate_wire::{
    ALPN_CLIENT, CodecError,
    client::{
        HttpResponse, LONG_TIMEOUT_ID, Request, put_decision, put_fault, put_http_response,
        read_request,
    },
    frame::{self, MAX_CLIENT_FRAME},
    version::CLIENT,
};

use crate::{LONG, authority::Authority, tower::failures::Mock};

/// Takes a request's connection and id, the request, and the body of its response.
type Script = dyn Fn(&Connection, u64, &Request<'_, Check<'_>>, &mut Vec<u8>) + Send + Sync;

/// How the node responds to a check.
pub(crate) enum Behaviour {
    /// Admits it and echoes the cost.
    Admit,
    /// Collects this many checks, then admits them out of order.
    Gather(usize),
    /// Never responds.
    Silence,
    /// Refuses this many checks with this retry time, then admits.
    Refuse(AtomicUsize, Option<Nanos>),
    Fault(Fault),
    /// Sends these bytes for the first check.
    Raw(Vec<u8>),
    /// Ends the stream.
    Finish,
    /// Asks the client to reconnect after its first call, and admits that one once notified.
    Replace(Arc<Notify>),
    /// Plays a mock of the shared cases.
    Play(Arc<Mock>),
    /// Responds to each request with the body that this appends, if it appends one.
    Script(Box<Script>),
}

/// A check as the node saw it.
#[derive(Clone, Copy)]
struct Received {
    id: u64,
    cost: u64,
    is_http: bool,
}

impl Received {
    /// The call's number on its client, from 1.
    const fn number(self) -> u64 {
        self.id & !LONG_TIMEOUT_ID
    }
}

pub(crate) struct Node {
    endpoint: Endpoint,
    address: SocketAddr,
    closed: mpsc::UnboundedReceiver<ConnectionError>,
}

impl Node {
    /// Starts a node that accepts clients without certificates.
    pub(crate) fn start(own: Credentials, behaviour: Behaviour) -> Self {
        Self::listen(Arc::new(NoClientAuth), own, behaviour, 0)
    }

    /// As `start`, but with every version of the protocol. The other nodes have only version 7.
    pub(crate) fn start_current(own: Credentials, behaviour: Behaviour) -> Self {
        Self::offer(CLIENT.alpn_ids(), Arc::new(NoClientAuth), own, behaviour, 0)
    }

    /// Starts a node that requires a client certificate from this CA.
    pub(crate) fn start_closed(authority: &Authority, behaviour: Behaviour) -> Self {
        let provider = tollgate_tls::provider();
        let roots = Arc::new(authority.roots());
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider);
        Self::listen(clients.build().unwrap(), authority.node(), behaviour, 0)
    }

    /// A node on a port that was used before. Waits until the port is free.
    pub(crate) async fn start_on(port: u16, own: Credentials, behaviour: Behaviour) -> Self {
        let free = async {
            while std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_err() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(LONG, free)
            .await
            .expect("the port is taken");
        Self::listen(Arc::new(NoClientAuth), own, behaviour, port)
    }

    fn listen(
        clients: Arc<dyn ClientCertVerifier>,
        own: Credentials,
        behaviour: Behaviour,
        port: u16,
    ) -> Self {
        Self::offer(vec![ALPN_CLIENT.to_vec()], clients, own, behaviour, port)
    }

    fn offer(
        protocols: Vec<Vec<u8>>,
        clients: Arc<dyn ClientCertVerifier>,
        own: Credentials,
        behaviour: Behaviour,
        port: u16,
    ) -> Self {
        let provider = tollgate_tls::provider();
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_client_cert_verifier(clients)
            .with_single_cert(own.chain, own.key)
            .unwrap();
        tls.alpn_protocols = protocols;
        let crypto = quinn::crypto::rustls::QuicServerConfig::try_from(tls).unwrap();
        let config = ServerConfig::with_crypto(Arc::new(crypto));
        let endpoint = Endpoint::server(config, (Ipv4Addr::LOCALHOST, port).into()).unwrap();
        let (signal, closed) = mpsc::unbounded_channel();
        tokio::spawn(accept(endpoint.clone(), Arc::new(behaviour), signal));
        Self {
            address: endpoint.local_addr().unwrap(),
            endpoint,
            closed,
        }
    }

    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits for a connection to close, and returns the cause.
    pub(crate) async fn closed(&mut self) -> ConnectionError {
        self.closed.recv().await.unwrap()
    }

    /// Ends all connections and frees the port.
    pub(crate) async fn stop(self) -> u16 {
        self.endpoint.close(9_u32.into(), b"stopped");
        self.endpoint.wait_idle().await;
        self.address.port()
    }
}

async fn accept(
    endpoint: Endpoint,
    behaviour: Arc<Behaviour>,
    closed: mpsc::UnboundedSender<ConnectionError>,
) {
    while let Some(incoming) = endpoint.accept().await {
        let (behaviour, closed) = (Arc::clone(&behaviour), closed.clone());
        tokio::spawn(async move {
            if let Ok(connection) = incoming.await {
                tokio::spawn(serve(connection.clone(), behaviour));
                drop(closed.send(connection.closed().await));
            }
        });
    }
}

/// Serves the streams of a connection until it ends.
async fn serve(connection: Connection, behaviour: Arc<Behaviour>) {
    if let Behaviour::Play(mock) = &*behaviour {
        return mock.serve(&connection).await;
    }
    while let Ok((send, receive)) = connection.accept_bi().await {
        tokio::spawn(answer(
            connection.clone(),
            (send, receive),
            Arc::clone(&behaviour),
        ));
    }
}

async fn answer(
    connection: Connection,
    (mut send, mut receive): (SendStream, RecvStream),
    behaviour: Arc<Behaviour>,
) {
    let (mut buffer, mut gathered) = (Vec::new(), Vec::new());
    while let Ok(Some(chunk)) = receive.read_chunk(usize::MAX, true).await {
        buffer.extend_from_slice(&chunk.bytes);
        let (mut out, mut has_first) = (Vec::new(), false);
        while let Some((frame, length)) = frame::split(&buffer, MAX_CLIENT_FRAME).unwrap() {
            let request = read_request(frame.body).unwrap();
            if let Behaviour::Script(script) = &*behaviour {
                let mut body = Vec::new();
                script(&connection, frame.id, &request, &mut body);
                if !body.is_empty() {
                    let put = |bytes: &mut Vec<u8>| {
                        bytes.append(&mut body);
                        Ok::<_, CodecError>(())
                    };
                    frame::put(&mut out, frame.id, put).unwrap();
                }
                drop(request);
                buffer.drain(..length);
                continue;
            }
            let (cost, is_http) =
                if let Request::Check(check) | Request::DeclaredHttp(check, ..) = &request {
                    (check.cost, !matches!(request, Request::Check(_)))
                } else {
                    assert_eq!(request, Request::Probe, "the mock cannot answer this");
                    (0, false)
                };
            let received = Received {
                id: frame.id,
                cost,
                is_http,
            };
            has_first |= received.number() == 1;
            respond(&behaviour, received, &mut gathered, &mut out);
            drop(request);
            buffer.drain(..length);
        }
        if let Behaviour::Replace(signal) = &*behaviour
            && has_first
        {
            drop(connection.open_uni().await.unwrap().finish());
            signal.notified().await;
        }
        if matches!(*behaviour, Behaviour::Finish) {
            drop(send.finish());
        } else if send.write_all(&out).await.is_err() {
            return;
        }
    }
}

fn respond(
    behaviour: &Behaviour,
    received: Received,
    gathered: &mut Vec<Received>,
    out: &mut Vec<u8>,
) {
    match behaviour {
        Behaviour::Admit | Behaviour::Replace(_) => put(out, received, Outcome::Allow, None),
        Behaviour::Gather(all) => {
            gathered.push(received);
            if gathered.len() == *all {
                // A deterministic shuffle.
                gathered.sort_by_key(|received| received.id.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                for received in gathered.drain(..) {
                    put(out, received, Outcome::Allow, None);
                }
            }
        }
        Behaviour::Refuse(left, retry_after) => {
            let one_less = |left: usize| left.checked_sub(1);
            let refuse = left.try_update(Ordering::Relaxed, Ordering::Relaxed, one_less);
            match refuse {
                Ok(_) => put(
                    out,
                    received,
                    Outcome::Refuse(Reason::LimitExceeded),
                    *retry_after,
                ),
                Err(_) => put(out, received, Outcome::Allow, None),
            }
        }
        Behaviour::Fault(fault) => {
            frame::put(out, received.id, |body| put_fault(body, fault)).unwrap();
        }
        Behaviour::Raw(bytes) => {
            if received.number() == 1 {
                out.extend_from_slice(bytes);
            }
        }
        Behaviour::Silence | Behaviour::Finish | Behaviour::Play(_) | Behaviour::Script(_) => {}
    }
}

fn put(out: &mut Vec<u8>, received: Received, outcome: Outcome, retry_after: Option<Nanos>) {
    if received.is_http {
        let response = HttpResponse {
            status: if outcome == Outcome::Allow { 200 } else { 429 },
            headers: "x-ratelimit-limit\n100\n".to_owned(),
            refusal: r#"{"error":"rate_limit_exceeded","message":"Too many requests"}"#.to_owned(),
            counts_failures: false,
        };
        return frame::put(out, received.id, |body| put_http_response(body, &response)).unwrap();
    }
    let verdict = Verdict {
        outcome,
        used: received.cost,
        remaining: 0,
        retry_after,
        more_after: Nanos::ZERO,
        reset_after: Nanos::ZERO,
        delay: Nanos::ZERO,
        charged_slice: 0,
    };
    let limit = decided("per-ip", Nanos::from_millis(60_000), verdict);
    put_limits(out, received, vec![limit]);
}

fn put_limits(out: &mut Vec<u8>, received: Received, limits: Vec<LimitCheck>) {
    let decision = Decision::new(
        CheckId {
            boot: 1,
            number: received.number(),
        },
        limits,
    );
    frame::put(out, received.id, |body| put_decision(body, &decision)).unwrap();
}

/// A decision of a limit of 100.
fn decided(name: &str, window: Nanos, verdict: Verdict) -> LimitCheck {
    let algorithm = AlgorithmSpec::SlidingWindow { window, slices: 10 };
    let spec = LimitSpec {
        key: vec!["ip".to_owned()],
        fallback: Fallback::Deny,
        ..LimitSpec::new(name, Amount::Fixed(100), algorithm)
    };
    let limit = Limit::inline(spec, &HashKey::new([0; 16])).unwrap();
    let selection = CounterRequest {
        key: KeyHash::from_halves(1, 2),
        rule: *limit.representative_rule().unwrap(),
        cost: Cost::ZERO,
    };
    LimitCheck {
        verdict,
        boot: 1,
        ..LimitCheck::new(&Arc::new(limit), selection, &NodeId::new("n1").unwrap())
    }
}
