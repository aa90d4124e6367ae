//! The settings of QUIC, each with its reason.
//!
//! The accepting side serves all protocols with one set.

use std::{sync::Arc, time::Duration};

use quinn::{
    ClientConfig, EndpointConfig, IdleTimeout, ServerConfig, TransportConfig, VarInt,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use ring::hkdf;

use super::{congestion::FlooredCubic, keys};
use crate::{clock::TokioClock, credentials::Credentials, tls::ClockTime};

/// A connection on which nothing arrived for this long is closed.
const IDLE: Duration = Duration::from_secs(30);
/// Keeps an unused data connection and its firewall state alive. It does not detect failures.
const DATA_KEEP_ALIVE: Duration = Duration::from_secs(26);

/// The round trip that a healthy dialler assumes, so that it repeats a lost first packet soon. An overloaded
/// dialler assumes more, and the accepting side keeps QUIC's default: spurious repeats prolong an overload.
const INITIAL_RTT: Duration = Duration::from_millis(20);
/// Streams that the other side may have open; their state is allocated beforehand.
const MAX_BIDI_STREAMS: VarInt = VarInt::from_u32(16);
const MAX_UNI_STREAMS: VarInt = VarInt::from_u32(8);
const STREAM_WINDOW: VarInt = VarInt::from_u32(256 << 10);
const CONNECTION_WINDOW: VarInt = VarInt::from_u32(2 << 20);
const SEND_WINDOW: u64 = 2 << 20;
/// Gossip packets that wait; the oldest are dropped above it.
const DATAGRAM_BUFFER: usize = 64 << 10;
/// Connection attempts that wait to be looked at, and the bytes that came with them.
const MAX_INCOMING: usize = 4_096;
const INCOMING_BUFFER: u64 = 64 << 10;
const INCOMING_BUFFER_TOTAL: u64 = 16 << 20;

/// The endpoint's own settings. Connection ids and resets survive a restart; packet numbers and the like
/// come from the seed.
pub(super) fn endpoint(credentials: &Credentials, seed: u64) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(keys::reset_key(credentials)));
    let connection_ids = keys::connection_id_key(credentials);
    config.cid_generator(move || Box::new(keys::connection_ids(connection_ids)));
    // After a restart all peers need a reset at once. A reset is smaller than the packet that causes it.
    config.min_reset_interval(Duration::ZERO);
    config.rng_seed(Some(seed_bytes(seed)));
    config
}

/// The accepting side of all protocols.
pub(super) fn server(
    tls: QuicServerConfig,
    token_key: hkdf::Prk,
    clock: &TokioClock,
) -> ServerConfig {
    let mut config = ServerConfig::new(Arc::new(tls), Arc::new(token_key));
    config.transport_config(Arc::new(transport()));
    config.migration(false);
    config.max_incoming(MAX_INCOMING);
    config.incoming_buffer_size(INCOMING_BUFFER);
    config.incoming_buffer_size_total(INCOMING_BUFFER_TOTAL);
    config.time_source(Arc::new(ClockTime::new(clock)));
    config
}

/// The dialling side of data connections.
pub(super) fn peer_client(tls: Arc<QuicClientConfig>, slack: Duration) -> ClientConfig {
    let mut settings = transport();
    settings.keep_alive_interval(Some(DATA_KEEP_ALIVE));
    settings.datagram_receive_buffer_size(None);
    client(tls, settings, slack)
}

/// The dialling side of gossip connections.
pub(super) fn gossip_client(tls: Arc<QuicClientConfig>, slack: Duration) -> ClientConfig {
    client(tls, transport(), slack)
}

fn client(
    tls: Arc<QuicClientConfig>,
    mut settings: TransportConfig,
    slack: Duration,
) -> ClientConfig {
    settings.initial_rtt(INITIAL_RTT + slack / 4);
    let mut config = ClientConfig::new(tls);
    config.transport_config(Arc::new(settings));
    config
}

fn transport() -> TransportConfig {
    let mut settings = TransportConfig::default();
    settings.max_idle_timeout(IdleTimeout::try_from(IDLE).ok());
    settings.congestion_controller_factory(Arc::new(FlooredCubic));
    // Discovery takes more packets than the handshake, and most messages fit the smallest MTU.
    settings.mtu_discovery_config(None);
    settings.max_concurrent_bidi_streams(MAX_BIDI_STREAMS);
    settings.max_concurrent_uni_streams(MAX_UNI_STREAMS);
    settings.stream_receive_window(STREAM_WINDOW);
    settings.receive_window(CONNECTION_WINDOW);
    settings.send_window(SEND_WINDOW);
    settings.datagram_receive_buffer_size(Some(DATAGRAM_BUFFER));
    settings.datagram_send_buffer_size(DATAGRAM_BUFFER);
    settings
}

fn seed_bytes(seed: u64) -> [u8; 32] {
    let mut bytes = [0; 32];
    for (to, from) in bytes.iter_mut().zip(seed.to_le_bytes()) {
        *to = from;
    }
    bytes
}
