//! QUIC settings: timeouts, flow control, endpoint keys and congestion control.
//!
//! The accepting side uses the same settings for all protocols.

use std::{
    any::Any,
    sync::Arc,
    time::{Duration, Instant},
};

use quinn::{
    AckFrequencyConfig, ClientConfig, EndpointConfig, IdleTimeout, ServerConfig, TransportConfig,
    VarInt,
    congestion::{Controller, ControllerFactory, CubicConfig},
    crypto::{
        CryptoError, HmacKey,
        rustls::{QuicClientConfig, QuicServerConfig},
    },
};
use quinn_proto::{HashedConnectionIdGenerator, RttEstimator};
use tollgate_cluster::sabotage::NodeMutant;
use tollgate_tls::hmac;

use super::retry_token::TokenKey;
use crate::{
    clock::{ClockTime, TokioClock},
    credentials::Credentials,
};

/// A connection on which nothing arrived for this long is closed, unless the other side asks for less. Links outlast a
/// shortage of CPU, because dialling them all again would prolong it.
const IDLE: Duration = Duration::from_secs(120);
const GOSSIP_IDLE: Duration = Duration::from_secs(30);
/// Keeps an unused data connection and its firewall state alive. It does not detect failures.
const DATA_KEEP_ALIVE: Duration = Duration::from_secs(26);

/// A dialler assumes this short round trip, so that it soon repeats a lost first packet. Spurious
/// repeats prolong an overload, so an overloaded dialler adds a quarter of its *slack* (the extra
/// time in its timeouts), and the accepting side keeps QUIC's default.
const INITIAL_RTT: Duration = Duration::from_millis(20);
/// How long the accepting side of a data connection may delay an acknowledgement.
///
/// quinn sends no acknowledgements while data waits for its congestion window. If reports and replication fill both
/// sides' windows, the connection stalls until a probe timeout, which includes this delay. With QUIC's default of
/// 25 ms, the checks on that connection would fail over. Most acknowledgements leave with a response anyway.
const MAX_ACK_DELAY: Duration = Duration::from_millis(3);
/// The most streams that the remote side may open. Their state is allocated in advance.
const MAX_BIDI_STREAMS: VarInt = VarInt::from_u32(16);
const MAX_UNI_STREAMS: VarInt = VarInt::from_u32(8);
const STREAM_WINDOW: VarInt = VarInt::from_u32(256 << 10);
const CONNECTION_WINDOW: VarInt = VarInt::from_u32(2 << 20);
const SEND_WINDOW: u64 = 2 << 20;
/// The buffer for gossip packets. When it is full, the oldest are dropped.
const DATAGRAM_BUFFER: usize = 64 << 10;
/// Longer than any dial, because an expired token ends the handshake with a refusal.
const RETRY_TOKEN_LIFETIME: Duration = Duration::from_secs(60);
/// The most pending connection attempts, and the bytes buffered for each and for all.
const MAX_INCOMING: usize = 4_096;
const INCOMING_BUFFER: u64 = 64 << 10;
const INCOMING_BUFFER_TOTAL: u64 = 16 << 20;

/// The endpoint's settings. `seed` determines its random choices, such as packet numbers, but no keys.
///
/// The keys of connection ids and resets derive from the node's private key. A restarted node therefore
/// recognises its old connection ids and sends valid stateless resets, and peers notice the restart at once
/// instead of after the idle timeout.
pub(super) fn endpoint(credentials: &Credentials, seed: u64) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(ResetKey::new(credentials)));
    let id_key = connection_id_key(credentials);
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    // After a restart all peers need a reset at once. A reset is smaller than the packet that causes it.
    config.min_reset_interval(Duration::ZERO);
    config.rng_seed(Some(seed_bytes(seed)));
    config
}

/// The accepting side of all protocols.
pub(super) fn server(
    tls: QuicServerConfig,
    credentials: &Credentials,
    clock: &TokioClock,
) -> ServerConfig {
    let mut config = ServerConfig::new(Arc::new(tls), Arc::new(TokenKey::new(credentials)));
    let mut settings = transport();
    // A delayed acknowledgement wakes both sides again, when their caches are cold.
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(VarInt::from_u32(0));
    settings.ack_frequency_config(Some(acknowledgements));
    config.transport_config(Arc::new(settings));
    config.migration(false);
    config.retry_token_lifetime(RETRY_TOKEN_LIFETIME);
    config.max_incoming(MAX_INCOMING);
    config.incoming_buffer_size(INCOMING_BUFFER);
    config.incoming_buffer_size_total(INCOMING_BUFFER_TOTAL);
    config.time_source(Arc::new(ClockTime::new(clock)));
    config
}

pub(super) fn peer_client(tls: Arc<QuicClientConfig>, slack: Duration) -> ClientConfig {
    let mut settings = transport();
    settings.keep_alive_interval(Some(DATA_KEEP_ALIVE));
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.max_ack_delay(Some(MAX_ACK_DELAY));
    settings.ack_frequency_config(Some(acknowledgements));
    client(tls, settings, slack)
}

pub(super) fn gossip_client(tls: Arc<QuicClientConfig>, slack: Duration) -> ClientConfig {
    let mut settings = transport();
    settings.max_idle_timeout(IdleTimeout::try_from(GOSSIP_IDLE).ok());
    client(tls, settings, slack)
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
    // MTU discovery takes more packets than the handshake, and most messages fit the smallest MTU.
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

/// Signs stateless resets. quinn has this for one library only, which another crate of a service may choose.
struct ResetKey(hmac::Key);

impl ResetKey {
    fn new(credentials: &Credentials) -> Self {
        let secret = credentials.secret(b"tollgate stateless reset");
        Self(hmac::Key::new(hmac::HMAC_SHA256, &secret))
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature: &mut [u8]) {
        signature.copy_from_slice(hmac::sign(&self.0, data).as_ref());
    }

    fn signature_len(&self) -> usize {
        self.0.algorithm().digest_algorithm().output_len()
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        hmac::verify(&self.0, data, signature).map_err(|_unspecified| CryptoError)
    }
}

pub(super) fn connection_id_key(credentials: &Credentials) -> u64 {
    let secret = credentials.secret(b"tollgate connection ids");
    secret
        .first_chunk()
        .map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// The initial congestion window. A handoff sends several 10 KB slot bitmaps each way, often on a new connection. If
/// they filled both sides' windows, checks would wait behind them until a retransmission timer fires.
const INITIAL_WINDOW: u64 = 64 << 10;
/// The smallest congestion window: ten packets of 1,200 bytes.
const MIN_WINDOW: u64 = 12_000;

/// Cubic congestion control whose window never falls below [`MIN_WINDOW`].
///
/// Loss shrinks Cubic's window to two packets, and light traffic never grows it again. One full packet then
/// blocks the next until a delayed acknowledgement arrives, which takes longer than a check may wait.
struct FlooredCubic;

impl ControllerFactory for FlooredCubic {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut config = CubicConfig::default();
        config.initial_window(INITIAL_WINDOW);
        Box::new(Floored(Arc::new(config).build(now, mtu)))
    }
}

struct Floored(Box<dyn Controller>);

impl Controller for Floored {
    fn window(&self) -> u64 {
        match NodeMutant::CongestionWindowCollapses.is_active() {
            true => self.0.window(),
            false => self.0.window().max(MIN_WINDOW),
        }
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.0.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        self.0.on_congestion_event(now, sent, is_persistent, lost);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.0.on_mtu_update(mtu);
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self(self.0.clone_box()))
    }

    fn initial_window(&self) -> u64 {
        self.0.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::*;
    use crate::clock::TokioClock;

    #[tokio::test]
    async fn persistent_loss_leaves_a_window_of_ten_packets() {
        let now = TokioClock::system().instant(Nanos::ZERO).into_std();
        let controllers = [
            Arc::new(CubicConfig::default()).build(now, 1200),
            Arc::new(FlooredCubic).build(now, 1200),
        ];
        let windows = controllers.map(|mut controller| {
            controller.on_congestion_event(now, now, true, 1200);
            controller.window()
        });
        assert_eq!(windows, [2_400, 12_000]);
    }
}
