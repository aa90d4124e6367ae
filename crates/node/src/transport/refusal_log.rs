//! Classifies refused connections and logs them: one warning a minute per IP and reason, the rest at debug level.

use std::{
    any::Any,
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, TransportErrorCode, crypto::rustls::HandshakeData};
use rustls::AlertDescription;
use tollgate_cluster::ClusterName;
use tollgate_limit::{Nanos, NodeId};
use tollgate_telemetry::LogThrottle;

use crate::{
    clock::{Clock as _, TokioClock},
    credentials::RoleError,
};

/// The most refusals that are remembered. The table is cleared when it is full.
const MAX_REMEMBERED: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The remote certificate has expired or was not issued by a trusted CA.
    Certificate(String),
    /// The remote side rejected this node's certificate.
    OwnCertificate(String),
    /// No ALPN protocol is common to both sides.
    UnknownProtocol,
    /// A client offers only retired versions of its protocol.
    OldClient,
    /// The remote side violated TLS or QUIC.
    Handshake(String),
    /// The remote side has no certificate, or one that names no role (node or client).
    NoRole(RoleError),
    /// The remote certificate belongs to another cluster.
    OtherCluster(ClusterName),
    /// A client requested a peer protocol.
    ClientAsPeer(String),
    ClientsOff,
    /// The remote side has this node's id.
    OwnName(NodeId),
}

impl Refusal {
    /// Classifies a failed handshake. Returns `None` for a network failure.
    pub(super) fn of_handshake(error: &ConnectionError) -> Option<Self> {
        let refusal = match error {
            ConnectionError::TransportError(ours) => {
                Self::of_alert(ours.code, &ours.reason, Self::Certificate)
            }
            ConnectionError::ConnectionClosed(theirs) => {
                let reason = String::from_utf8_lossy(&theirs.reason);
                Self::of_alert(theirs.error_code, &reason, Self::OwnCertificate)
            }
            ConnectionError::VersionMismatch => Self::Handshake(error.to_string()),
            ConnectionError::ApplicationClosed(_)
            | ConnectionError::Reset
            | ConnectionError::TimedOut
            | ConnectionError::LocallyClosed
            | ConnectionError::CidsExhausted => return None,
        };
        // An empty reason comes from a healthy peer that abandoned its dial or is stopping.
        (refusal != Self::Handshake(String::new())).then_some(refusal)
    }

    /// Classifies a QUIC error code. `about_certificate` builds the refusal if the code is a certificate alert.
    fn of_alert(
        code: TransportErrorCode,
        reason: &str,
        about_certificate: fn(String) -> Self,
    ) -> Self {
        let alert = u64::from(code)
            .checked_sub(CRYPTO_ERRORS)
            .and_then(|alert| u8::try_from(alert).ok());
        match alert.map(AlertDescription::from) {
            Some(AlertDescription::NoApplicationProtocol) => Self::UnknownProtocol,
            Some(alert) if CERTIFICATE_ALERTS.contains(&alert) => {
                about_certificate(reason.to_owned())
            }
            Some(_) | None => Self::Handshake(reason.to_owned()),
        }
    }

    /// The `reason` field of the log line.
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Certificate(_) => "its certificate is not of our authority",
            Self::OwnCertificate(_) => "it does not accept our certificate",
            Self::UnknownProtocol => "it speaks none of our protocols",
            Self::OldClient => "its library is older than 0.11.0",
            Self::Handshake(_) => "its handshake is broken",
            Self::NoRole(_) => "its certificate gives no role",
            Self::OtherCluster(_) => "it is of another cluster",
            Self::ClientAsPeer(_) => "it is a client, not a node",
            Self::ClientsOff => "clients are switched off",
            Self::OwnName(_) => "it has this node's name",
        }
    }

    /// The reason phrase for the remote side. It reveals no cluster or node name.
    pub(super) const fn close_reason(&self) -> &'static str {
        match self {
            Self::Certificate(_) => "the certificate is not of our authority",
            Self::OwnCertificate(_) | Self::Handshake(_) => "refused",
            Self::UnknownProtocol => "unknown protocol",
            Self::OldClient => {
                "the client is too old; upgrade tollgate-ratelimit to 0.11.0 or later"
            }
            Self::NoRole(_) => "the certificate gives no role",
            Self::OtherCluster(_) => "the certificate is of another cluster",
            Self::ClientAsPeer(_) => "the certificate is a client's, not a node's",
            Self::ClientsOff => "clients are switched off",
            Self::OwnName(_) => "this node has the same name",
        }
    }

    fn detail(&self) -> String {
        match self {
            Self::Certificate(detail) | Self::OwnCertificate(detail) | Self::Handshake(detail) => {
                detail.clone()
            }
            Self::NoRole(error) => error.to_string(),
            Self::OtherCluster(cluster) => cluster.to_string(),
            Self::ClientAsPeer(name) => name.clone(),
            Self::OwnName(node) => node.to_string(),
            Self::UnknownProtocol | Self::OldClient | Self::ClientsOff => String::new(),
        }
    }
}

#[derive(Debug)]
pub(super) struct RefusalLog {
    clock: TokioClock,
    throttles: Mutex<BTreeMap<(IpAddr, &'static str), LogThrottle>>,
}

impl RefusalLog {
    pub(super) const fn new(clock: TokioClock) -> Self {
        Self {
            clock,
            throttles: Mutex::new(BTreeMap::new()),
        }
    }

    pub(super) fn now(&self) -> Nanos {
        self.clock.now()
    }

    pub(super) fn record(&self, remote: SocketAddr, refusal: &Refusal) {
        let reason = refusal.name();
        let detail = refusal.detail();
        if self.is_new(remote.ip(), reason) {
            tracing::warn!(
                %remote,
                reason,
                detail,
                "refused a connection; if the caller is yours, check its certificate's expiry, CA \
                 and cluster name"
            );
        } else {
            tracing::debug!(%remote, reason, detail, "refused a connection again");
        }
    }

    fn is_new(&self, remote: IpAddr, reason: &'static str) -> bool {
        let now = self.clock.now();
        let mut throttles = self.throttles.lock();
        let key = (remote, reason);
        if throttles.len() >= MAX_REMEMBERED && !throttles.contains_key(&key) {
            throttles.clear();
        }
        throttles.entry(key).or_default().try_acquire(now)
    }
}

/// The negotiated ALPN id.
pub(super) fn protocol_of(connection: &Connection) -> Option<Vec<u8>> {
    handshake_of(connection)?.protocol
}

pub(super) fn handshake_of(connection: &Connection) -> Option<Box<HandshakeData>> {
    let data: Box<dyn Any> = connection.handshake_data()?;
    data.downcast().ok()
}

/// The QUIC error code of a TLS alert is this base plus the alert number.
const CRYPTO_ERRORS: u64 = 0x100;

const CERTIFICATE_ALERTS: [AlertDescription; 9] = [
    AlertDescription::BadCertificate,
    AlertDescription::UnsupportedCertificate,
    AlertDescription::CertificateRevoked,
    AlertDescription::CertificateExpired,
    AlertDescription::CertificateUnknown,
    AlertDescription::UnknownCA,
    AlertDescription::AccessDenied,
    AlertDescription::DecryptError,
    AlertDescription::CertificateRequired,
];

#[cfg(test)]
mod tests {
    use quinn::{ConnectionClose, ConnectionError, TransportErrorCode};

    use super::{CRYPTO_ERRORS, Refusal};
    use crate::transport::may_heal;

    fn closed(code: TransportErrorCode, reason: &'static str) -> ConnectionError {
        ConnectionError::ConnectionClosed(ConnectionClose {
            error_code: code,
            frame_type: None,
            reason: reason.into(),
        })
    }

    #[test]
    fn an_abandoned_dial_is_transient_and_not_a_refusal() {
        let abandoned = closed(TransportErrorCode::APPLICATION_ERROR, "");
        assert_eq!(Refusal::of_handshake(&abandoned), None);
        assert!(may_heal(&abandoned));
        let busy = closed(TransportErrorCode::CONNECTION_REFUSED, "");
        assert_eq!(Refusal::of_handshake(&busy), None);
        assert!(may_heal(&busy));
    }

    #[test]
    fn certificate_and_protocol_alerts_are_refusals_even_without_a_reason() {
        let unknown_authority = closed(TransportErrorCode::crypto(48), "");
        let refusal = Refusal::OwnCertificate(String::new());
        assert_eq!(Refusal::of_handshake(&unknown_authority), Some(refusal));
        assert!(!may_heal(&unknown_authority));
        let no_protocol = closed(TransportErrorCode::crypto(120), "");
        assert_eq!(u64::from(TransportErrorCode::crypto(0)), CRYPTO_ERRORS);
        assert_eq!(
            Refusal::of_handshake(&no_protocol),
            Some(Refusal::UnknownProtocol)
        );
    }

    #[test]
    fn a_failed_handshake_with_a_reason_is_a_refusal() {
        let broken = closed(TransportErrorCode::PROTOCOL_VIOLATION, "nonsense");
        let refusal = Refusal::Handshake("nonsense".to_owned());
        assert_eq!(Refusal::of_handshake(&broken), Some(refusal));
    }
}
