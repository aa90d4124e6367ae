//! Reads the PEM files of the HTTP, gRPC or Redis listener and builds its TLS configuration.

mod client_names;

use std::{path::Path, sync::Arc};

use rustls::{ServerConfig, SignatureAlgorithm, server::WebPkiClientVerifier};
use tollgate_node::credentials::Lifetime;
use x509_parser::{parse_x509_certificate, time::ASN1Time};

use self::client_names::NamedClients;
use super::{ConfigError, Digest, GrpcTlsFiles, NodeSettings, Pem, source::check_no_pipe};

/// The TLS settings of one listener.
#[derive(Debug)]
pub struct ListenerTls {
    pub listener: Listener,
    files: GrpcTlsFiles,
    /// Unless this is empty, a client's certificate must have one of these names.
    client_names: Vec<String>,
}

impl ListenerTls {
    /// `None` if the listener serves plaintext.
    pub fn of(file: &NodeSettings, listener: Listener) -> Option<Self> {
        let options = &file.front_ends;
        let (files, client_names) = match listener {
            Listener::Http => (&options.http_tls, Vec::new()),
            Listener::Grpc => (&file.grpc.tls, options.grpc_client_names.clone()),
            Listener::Redis => (&options.redis_tls, Vec::new()),
        };
        Some(Self {
            listener,
            files: files.clone()?,
            client_names,
        })
    }

    pub const fn verifies_clients(&self) -> bool {
        self.files.authority.is_some()
    }

    pub fn read(&self) -> Result<TlsTexts, ConfigError> {
        let read = |file: &Path, setting: &str| {
            check_no_pipe(file)?;
            Pem::read(file, format!("{}.{setting}", self.listener.table()))
        };
        let authority = self.files.authority.as_deref();
        Ok(TlsTexts {
            certificate: read(&self.files.certificate, "certificate")?,
            key: read(&self.files.key, "key")?,
            authority: authority.map(|file| read(file, "authority")).transpose()?,
        })
    }

    pub fn server_config(&self, texts: &TlsTexts) -> Result<ServerConfig, ConfigError> {
        let (provider, table) = (tollgate_tls::provider(), self.listener.table());
        let verifier = match &texts.authority {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(authority) => {
                let builder = WebPkiClientVerifier::builder_with_provider(
                    authority.roots()?.into(),
                    Arc::clone(&provider),
                );
                let chain = builder.build().map_err(|error| authority.invalid(error))?;
                NamedClients::verifier(chain, &self.client_names)
            }
        };
        let (chain, key) = texts.certificate.identity(&texts.key)?;
        let (protocols, without_ed25519): (&[&str], _) = match self.listener {
            Listener::Http => (&["h2", "http/1.1", "http/1.0"], Some("browsers and Envoy")),
            Listener::Grpc => (&["h2"], Some("Envoy and grpcio")),
            Listener::Redis => (&[], None),
        };
        let signer = provider.key_provider.load_private_key(key.clone_key());
        if signer.is_ok_and(|signer| signer.algorithm() == SignatureAlgorithm::ED25519)
            && let Some(clients) = without_ed25519
        {
            tracing::warn!(
                target: "tollgate_config::listener_tls",
                "`{table}.key` is an Ed25519 key, which {clients} reject by default; use ECDSA or RSA"
            );
        }
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|builder| {
                builder
                    .with_client_cert_verifier(verifier)
                    .with_single_cert(chain, key)
            })
            .map_err(|error| {
                let reason = format!("cannot be used with `{table}.certificate`: {error}");
                texts.key.invalid(reason)
            })?;
        config.alpn_protocols = protocols.iter().map(|&name| name.into()).collect();
        Ok(config)
    }
}

/// A TCP listener that can use TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Listener {
    Http,
    Grpc,
    Redis,
}

impl Listener {
    pub const ALL: [Self; 3] = [Self::Http, Self::Grpc, Self::Redis];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Http => "HTTP",
            Self::Grpc => "gRPC",
            Self::Redis => "Redis",
        }
    }

    /// Its table in `node.toml`.
    pub fn table(self) -> String {
        self.name().to_lowercase()
    }
}

/// A listener's files at one moment, not yet validated.
#[derive(Debug)]
pub struct TlsTexts {
    certificate: Pem,
    key: Pem,
    authority: Option<Pem>,
}

impl TlsTexts {
    /// When the certificate and its issuer, if the file has it, are valid. Clients may not need the further ones.
    pub fn lifetime(&self) -> Result<Lifetime, ConfigError> {
        let (chain, _) = self.certificate.identity(&self.key)?;
        let parsed = chain
            .iter()
            .filter_map(|der| Some(parse_x509_certificate(der).ok()?.1));
        let parsed = Vec::from_iter(parsed);
        let leaf = parsed
            .first()
            .ok_or_else(|| self.invalid("the certificate is damaged"))?;
        let issuers = parsed
            .iter()
            .filter(|other| other.subject() == leaf.issuer());
        let issuer_end = issuers.map(|issuer| issuer.validity.not_after).max();
        let end = leaf.validity.not_after;
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        Ok(Lifetime {
            from_unix_seconds: seconds(leaf.validity.not_before),
            until_unix_seconds: seconds(end.min(issuer_end.unwrap_or(end))),
        })
    }

    /// Whether the certificate is its own issuer.
    pub fn is_self_signed(&self) -> bool {
        let (chain, _) = self.certificate.identity(&self.key).ok().unzip();
        let leaf = chain.iter().flatten().next();
        let leaf = leaf.and_then(|der| parse_x509_certificate(der).ok());
        leaf.is_some_and(|(_, leaf)| leaf.subject() == leaf.issuer())
    }

    /// An error in the certificate file.
    pub fn invalid(&self, reason: &str) -> ConfigError {
        self.certificate.invalid(reason)
    }

    pub fn digest(&self) -> Digest {
        Digest::of(
            [&self.certificate, &self.key]
                .into_iter()
                .chain(&self.authority)
                .map(|pem| pem.text.0.as_str()),
        )
    }
}
