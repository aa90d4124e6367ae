//! Reads the PEM files of the gRPC listener and builds its TLS configuration.

mod client_names;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    RootCertStore, ServerConfig, SignatureAlgorithm,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::{ParsedCertificate, WebPkiClientVerifier},
};

use self::client_names::NamedClients;
use super::{
    ConfigError, Digest, GrpcTlsFiles, Secret,
    source::{check_no_pipe, read_text},
};

/// The files at one moment, not yet validated.
#[derive(Debug)]
pub(crate) struct GrpcTlsTexts {
    certificate: Pem,
    key: Pem,
    authority: Option<Pem>,
}

impl GrpcTlsTexts {
    pub(crate) fn read(files: &GrpcTlsFiles) -> Result<Self, ConfigError> {
        Ok(Self {
            certificate: Pem::read(&files.certificate, "grpc.certificate")?,
            key: Pem::read(&files.key, "grpc.key")?,
            authority: files
                .authority
                .as_deref()
                .map(|file| Pem::read(file, "grpc.authority"))
                .transpose()?,
        })
    }

    pub(crate) fn digest(&self) -> Digest {
        Digest::of(
            [&self.certificate, &self.key]
                .into_iter()
                .chain(&self.authority)
                .map(|pem| pem.text.0.as_str()),
        )
    }

    /// Unless `client_names` is empty, a client's certificate must have one of them.
    pub(crate) fn server_config(
        &self,
        client_names: &[String],
    ) -> Result<ServerConfig, ConfigError> {
        let provider = Arc::new(ring::default_provider());
        let verifier = match &self.authority {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(authority) => {
                let mut roots = RootCertStore::empty();
                for certificate in authority.certificates()? {
                    roots
                        .add(certificate)
                        .map_err(|error| authority.invalid(error))?;
                }
                let builder = WebPkiClientVerifier::builder_with_provider(
                    roots.into(),
                    Arc::clone(&provider),
                );
                let chain = builder.build().map_err(|error| authority.invalid(error))?;
                NamedClients::verifier(chain, client_names)
            }
        };
        let chain = self.certificate.certificates()?;
        ParsedCertificate::try_from(&chain[0]).map_err(|error| self.certificate.invalid(error))?;
        // The parser's own errors can quote the key.
        let key = PrivateKeyDer::from_pem_slice(self.key.text.0.as_bytes());
        let key = key.map_err(|_secret| {
            self.key
                .invalid("expected an unencrypted private key in PEM format")
        })?;
        let signer = provider.key_provider.load_private_key(key.clone_key());
        if signer.is_ok_and(|signer| signer.algorithm() == SignatureAlgorithm::ED25519) {
            tracing::warn!(
                "`grpc.key` is an Ed25519 key, which Envoy and grpcio reject by default; use ECDSA or RSA"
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
                self.key
                    .invalid(format!("cannot be used with `grpc.certificate`: {error}"))
            })?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

#[derive(Debug)]
struct Pem {
    file: PathBuf,
    setting: &'static str,
    text: Secret,
}

impl Pem {
    fn read(file: &Path, setting: &'static str) -> Result<Self, ConfigError> {
        check_no_pipe(file)?;
        // A bundle made with `cat` can have a byte order mark before each part.
        let text = Secret(read_text(file)?.replace('\u{feff}', ""));
        Ok(Self {
            file: file.to_owned(),
            setting,
            text,
        })
    }

    /// Returns at least one certificate.
    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
        match CertificateDer::pem_slice_iter(self.text.0.as_bytes()).collect::<Result<Vec<_>, _>>()
        {
            Ok(certificates) if !certificates.is_empty() => Ok(certificates),
            Ok(_) | Err(_) => Err(self.invalid("expected one or more certificates in PEM format")),
        }
    }

    fn invalid(&self, reason: impl fmt::Display) -> ConfigError {
        ConfigError::Unreadable {
            file: self.file.clone(),
            reason: format!("{}: {reason}", self.setting),
        }
    }
}
