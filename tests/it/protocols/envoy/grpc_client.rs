//! A blocking gRPC client that makes one call per connection.

use std::{error::Error, path::Path, sync::Arc};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tollgate_api::front_end::ByteStream;
use tollgate_envoy::messages::{Request, Response, SHOULD_RATE_LIMIT};
use tonic::{Code, Status};

#[derive(Clone, Default)]
pub(super) struct GrpcClient {
    /// A TCP address, or the absolute path of a unix socket.
    address: String,
    token: Option<&'static str>,
    tls: Option<TlsConnector>,
}

impl GrpcClient {
    pub(super) fn new(address: impl ToString) -> Self {
        Self {
            address: address.to_string(),
            ..Self::default()
        }
    }

    pub(super) fn with_token(&self, token: &'static str) -> Self {
        Self {
            token: Some(token),
            ..self.clone()
        }
    }

    /// Trusts `authority.pem` in one folder, and presents `client.pem` from the other.
    pub(super) fn with_tls(&self, trusted: &Path, identity: Option<&Path>) -> Self {
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_file(trusted.join("authority.pem")).unwrap())
            .unwrap();
        let builder = ClientConfig::builder_with_provider(tollgate_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match identity {
            None => builder.with_no_client_auth(),
            Some(folder) => {
                let certificate = CertificateDer::from_pem_file(folder.join("client.pem")).unwrap();
                let key = PrivateKeyDer::from_pem_file(folder.join("client.key")).unwrap();
                builder
                    .with_client_auth_cert(vec![certificate], key)
                    .unwrap()
            }
        };
        Self {
            tls: Some(Arc::new(config).into()),
            ..self.clone()
        }
    }

    /// Returns what remains of the first limit. A failed connection is `Unavailable`.
    pub(super) fn remaining(&self, request: &Request) -> Result<u32, Code> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        match runtime.block_on(self.call(request)) {
            Ok((Code::Ok, body)) => {
                Ok(Response::decode(&body[5..]).unwrap().statuses[0].limit_remaining)
            }
            Ok((code, _)) => Err(code),
            Err(_) => Err(Code::Unavailable),
        }
    }

    async fn call(&self, message: &Request) -> Result<(Code, Bytes), Box<dyn Error>> {
        let mut stream: Box<dyn ByteStream> = if self.address.starts_with('/') {
            Box::new(UnixStream::connect(&self.address).await.unwrap())
        } else {
            Box::new(TcpStream::connect(&self.address).await.unwrap())
        };
        if let Some(tls) = &self.tls {
            stream = Box::new(tls.connect("n1".try_into()?, stream).await?);
        }
        let (mut sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let mut request = http::Request::post(format!("http://n1{SHOULD_RATE_LIMIT}"))
            .header("content-type", "application/grpc");
        if let Some(token) = self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let length = u32::try_from(message.encoded_len())?.to_be_bytes();
        let body = Bytes::from([&[0][..], &length, &message.encode_to_vec()].concat());
        let (head, body) = sender
            .send_request(request.body(Full::new(body))?)
            .await?
            .into_parts();
        let body = body.collect().await?;
        let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers)).unwrap();
        Ok((status.code(), body.to_bytes()))
    }
}
