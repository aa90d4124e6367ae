//! The URL of a server, and the TLS and proxy settings that commands, webhooks and trace export share.

use std::{error::Error as StdError, fmt, io, net::IpAddr, str::FromStr};

use reqwest::{Client, ClientBuilder, Url, redirect, retry};
use rustls::{AlertDescription, CertificateError, InvalidMessage};
use thiserror::Error;

use crate::ClientTls;

/// The base URL of a server: `http://127.0.0.1:7600`, or `https://example.com/tollgate` behind a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeUrl {
    url: Url,
    target: String,
}

impl NodeUrl {
    /// Host and port, to connect to.
    #[must_use]
    pub fn target(&self) -> &str {
        &self.target
    }

    pub fn is_https(&self) -> bool {
        self.url.scheme() == "https"
    }

    pub const fn url(&self) -> &Url {
        &self.url
    }
}

impl FromStr for NodeUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let url = Url::parse(text).map_err(|_error| UrlError)?;
        let is_base = matches!(url.scheme(), "http" | "https")
            && !url.authority().contains('@')
            && url.query().is_none();
        if !is_base {
            return Err(UrlError);
        }
        let host = url.host_str().ok_or(UrlError)?;
        let port = url.port_or_known_default().ok_or(UrlError)?;
        let target = format!("{host}:{port}");
        Ok(Self { url, target })
    }
}

impl fmt::Display for NodeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = self.url.path().trim_end_matches('/');
        write!(
            f,
            "{}://{}{prefix}",
            self.url.scheme(),
            self.url.authority()
        )
    }
}

/// The text is not a valid [`NodeUrl`].
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("{URL_FORM}, such as http://127.0.0.1:7600")]
pub struct UrlError;

pub(crate) const URL_FORM: &str = "use an http:// or https:// URL without credentials or a query";

/// Configures a client for one server. It calls `tls` only for HTTPS.
///
/// Plain HTTP needs no CA store and never uses a proxy, which would see the bearer token. HTTPS uses `HTTPS_PROXY`
/// unless the server is on loopback.
pub fn client_builder(
    url: &Url,
    tls: impl FnOnce() -> ClientTls,
) -> Result<ClientBuilder, rustls::Error> {
    let is_https = url.scheme() == "https";
    let tls = match is_https {
        true => tls(),
        false => ClientTls {
            roots: Some(Vec::new()),
            ..ClientTls::default()
        },
    };
    let mut config = tls.config()?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    // Without a configuration, reqwest would need the process's default provider, which belongs to the service.
    let builder = Client::builder()
        .tls_backend_preconfigured(config)
        .redirect(redirect::Policy::none())
        .retry(retry::never());
    Ok(match is_https && !is_loopback(url) {
        true => builder,
        false => builder.no_proxy(),
    })
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

/// The innermost error, such as "Connection refused". The outer ones only say that a request failed.
pub fn root_cause(mut error: &dyn StdError) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// A TLS failure that has a known remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFailure {
    UnknownIssuer,
    /// The server presents a CA's certificate as its own.
    CaAsServer,
    ClientCertificateRequired,
    /// The server does not speak TLS.
    Plaintext,
}

impl TlsFailure {
    /// Searches an error and its causes.
    #[must_use]
    pub fn of(mut error: &(dyn StdError + 'static)) -> Option<Self> {
        while !error.is::<rustls::Error>() {
            // The `source` of an I/O error skips the error that it wraps.
            error = match error.downcast_ref().and_then(io::Error::get_ref) {
                Some(wrapped) => wrapped,
                None => error.source()?,
            };
        }
        match error.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                Some(Self::UnknownIssuer)
            }
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) => {
                match other.0.downcast_ref() {
                    Some(webpki::Error::CaUsedAsEndEntity) => Some(Self::CaAsServer),
                    Some(_) => None,
                    // The verifier of macOS reports an untrusted certificate in a type of its own.
                    None => Some(Self::UnknownIssuer),
                }
            }
            Some(rustls::Error::AlertReceived(AlertDescription::CertificateRequired)) => {
                Some(Self::ClientCertificateRequired)
            }
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
                Some(Self::Plaintext)
            }
            _ => None,
        }
    }
}
