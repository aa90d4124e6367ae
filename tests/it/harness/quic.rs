//! Raw QUIC and HTTP/3 connections to the first node of a cluster.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use h3_quinn::quinn::{
    ClientConfig, Connection, Endpoint, TransportConfig, crypto::rustls::QuicClientConfig,
};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};

use super::Dev;

pub(crate) type Http3Sender = h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>;

/// A client that offers the protocol `alpn`, and sends no keep-alive packets.
pub(crate) fn endpoint(cluster: &Dev, alpn: &str, idle_timeout: Duration) -> Endpoint {
    let certificate = |name| CertificateDer::from_pem_file(cluster.folder.join(name)).unwrap();
    let key = PrivateKeyDer::from_pem_file(cluster.folder.join("client.key")).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("authority.pem")).unwrap();
    let mut tls = rustls::ClientConfig::builder_with_provider(tollgate_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate("client.pem")], key)
        .unwrap();
    tls.alpn_protocols = vec![alpn.into()];
    let mut transport = TransportConfig::default();
    transport.max_idle_timeout(Some(idle_timeout.try_into().unwrap()));
    let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    config.transport_config(Arc::new(transport));
    let mut endpoint = Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    endpoint.set_default_client_config(config);
    endpoint
}

pub(crate) async fn connect(endpoint: &Endpoint, cluster: &Dev) -> Connection {
    let address = cluster.nodes[0].quic.parse().unwrap();
    endpoint.connect(address, "n1").unwrap().await.unwrap()
}

pub(crate) async fn http3(connection: Connection) -> Http3Sender {
    let connection = h3_quinn::Connection::new(connection);
    let (mut driver, sender) = h3::client::new(connection).await.unwrap();
    tokio::spawn(async move { driver.wait_idle().await });
    sender
}
