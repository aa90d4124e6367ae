//! The HTTP client of the command line.
//!
//! A request takes at most [`CALL_TIMEOUT`] and a response has at most [`MAX_ANSWER`] bytes. Except after
//! a 401, requests are never retried or redirected, because a check that was sent may have been counted.

use std::{error::Error as StdError, io, iter, net::SocketAddr, sync::OnceLock, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use reqwest::Client;
use thiserror::Error;
use tokio::time::timeout;

use tollgate_api::Token;
use tollgate_config::{
    ClientTls, TlsFailure, TokenFile, client_builder, generated_token, root_cause,
};
pub use tollgate_config::{NodeUrl, UrlError};

/// The longest that one call may take.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest response body, in bytes.
pub const MAX_ANSWER: usize = 16 << 20;

/// A request got no response. Except after [`Self::Connect`], the node may have counted it.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CallError {
    /// The node could not be reached: nothing was sent.
    #[error("{url}: cannot connect: {reason}")]
    Connect {
        /// The node.
        url: String,
        /// The cause.
        reason: String,
    },
    /// The connection failed during the request, or the response is not valid HTTP.
    #[error("{url}: request failed: {reason}")]
    Broken {
        /// The node.
        url: String,
        /// The cause.
        reason: String,
    },
    /// The response did not arrive in time.
    #[error("{url}: request timed out after {} s", CALL_TIMEOUT.as_secs())]
    Timeout {
        /// The node.
        url: String,
    },
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The address that responded.
    pub sender: Option<SocketAddr>,
    /// The status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

/// An HTTP request.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// The method.
    pub method: Method,
    /// Path and query. They are parsed as part of a URL, which resolves dot segments.
    pub path: &'a str,
    /// The operator token.
    pub token: Option<&'a str>,
    /// A JSON body; empty for none.
    pub body: Vec<u8>,
}

impl<'a> Call<'a> {
    /// A `GET` request.
    #[must_use]
    pub const fn read(path: &'a str) -> Self {
        Self {
            method: Method::GET,
            path,
            token: None,
            body: Vec::new(),
        }
    }

    /// A `POST` request with a JSON body.
    #[must_use]
    pub const fn post(path: &'a str, body: Vec<u8>) -> Self {
        Self {
            method: Method::POST,
            path,
            token: None,
            body,
        }
    }

    /// Sets the operator token.
    #[must_use]
    pub const fn with_token(mut self, token: Option<&'a str>) -> Self {
        self.token = token;
        self
    }
}

/// A connection to one node, opened when it is needed and again after it was closed.
#[derive(Debug)]
pub struct Connection {
    url: NodeUrl,
    tls: Option<ClientTls>,
    client: Option<Client>,
    /// The token that a node on this host has generated, once a call has needed it.
    generated_token: OnceLock<String>,
}

/// Connections to one node, for concurrent calls without a timeout. Dropping the future of a check
/// closes its connection, which withdraws the check.
#[derive(Debug)]
pub(crate) struct Pool {
    node: Connection,
    client: Client,
}

impl Pool {
    pub(crate) fn new(url: NodeUrl, tls: &ClientTls) -> Result<Self, CallError> {
        let node = Connection::with_tls(url, tls);
        let mut headers = HeaderMap::new();
        headers.insert("tollgate-withdraw", HeaderValue::from_static("on-close"));
        let client = node.new_client(headers)?;
        Ok(Self { node, client })
    }

    pub(crate) const fn url(&self) -> &NodeUrl {
        &self.node.url
    }

    pub(crate) async fn call(&self, call: Call<'_>) -> Result<Answer, CallError> {
        self.node.authenticate(&self.client, call).await
    }
}

impl Connection {
    /// Creates the connection without opening it.
    #[must_use]
    pub const fn new(url: NodeUrl) -> Self {
        Self {
            url,
            tls: None,
            client: None,
            generated_token: OnceLock::new(),
        }
    }

    pub(crate) fn with_tls(url: NodeUrl, tls: &ClientTls) -> Self {
        Self {
            tls: Some(tls.clone()),
            ..Self::new(url)
        }
    }

    /// Sends one request.
    ///
    /// # Errors
    /// [`CallError`] if the node or the network fails. The next request opens a new connection.
    pub async fn call(&mut self, call: Call<'_>) -> Result<Answer, CallError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => self.new_client(HeaderMap::new())?,
        };
        let response = timeout(CALL_TIMEOUT, self.authenticate(&client, call))
            .await
            .map_err(|_elapsed| CallError::Timeout {
                url: self.url.to_string(),
            })??;
        self.client = Some(client);
        Ok(response)
    }

    fn new_client(&self, headers: HeaderMap) -> Result<Client, CallError> {
        let builder = client_builder(self.url.url(), || self.tls.clone().unwrap_or_default())
            .map_err(|error| self.unreachable(&error))?;
        builder
            .default_headers(headers)
            .build()
            .map_err(|error| self.unreachable(&error))
    }

    /// Repeats a call after a 401, if there is another token to try. Without one, that is the token that a node on this
    /// host has generated. A node knows a wrapped token only if its own file has the same wrapping, so that is removed.
    async fn authenticate(&self, client: &Client, call: Call<'_>) -> Result<Answer, CallError> {
        let token = call
            .token
            .or_else(|| self.generated_token.get().map(String::as_str));
        let response = self
            .exchange(client, call.clone().with_token(token))
            .await?;
        if response.status != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        let other = match call.token {
            Some(token) => TokenFile::inner_token(token),
            None => {
                let hint = response.headers.get(Token::HINT_HEADER);
                let found = hint
                    .zip(response.sender)
                    .and_then(|(hint, sender)| generated_token::find(hint, sender));
                found.inspect(|token| drop(self.generated_token.set(token.clone())))
            }
        };
        match other {
            Some(other) => self.exchange(client, call.with_token(Some(&other))).await,
            None => Ok(response),
        }
    }

    async fn exchange(&self, client: &Client, call: Call<'_>) -> Result<Answer, CallError> {
        let mut request = client.request(call.method, format!("{}{}", self.url, call.path));
        if let Some(token) = call.token {
            request = request.bearer_auth(token);
        }
        if !call.body.is_empty() {
            request = request
                .header(header::CONTENT_TYPE, "application/json")
                .body(call.body);
        }
        let (sender, (parts, body)) = match request.send().await {
            Ok(response) => (
                response.remote_addr(),
                http::Response::from(response).into_parts(),
            ),
            Err(error) if error.is_connect() => return Err(self.unreachable(&error)),
            Err(error) => return Err(self.broken(&error)),
        };
        let body = Limited::new(body, MAX_ANSWER).collect().await;
        Ok(Answer {
            sender,
            status: parts.status,
            headers: parts.headers,
            body: body.map_err(|error| self.broken(&*error))?.to_bytes(),
        })
    }

    fn unreachable(&self, error: &(dyn StdError + 'static)) -> CallError {
        CallError::Connect {
            url: self.url.to_string(),
            reason: with_advice(root_cause(error), error),
        }
    }

    fn broken(&self, error: &(dyn StdError + 'static)) -> CallError {
        CallError::Broken {
            url: self.url.to_string(),
            reason: with_advice(root_cause(error), error),
        }
    }
}

/// Adds the remedy to the message of a refused connection, or of a common TLS failure, which rustls only names.
pub(crate) fn with_advice(message: String, error: &(dyn StdError + 'static)) -> String {
    let is_refused = iter::successors(Some(error), |error| (*error).source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused);
    let advice = match TlsFailure::of(error) {
        Some(TlsFailure::UnknownIssuer) => {
            "pass the node's CA with --ca-file, and put any intermediate CA in the node's certificate file"
        }
        Some(TlsFailure::CaAsServer) => "the node needs a certificate with CA:FALSE",
        Some(TlsFailure::ClientCertificateRequired) => "pass --cert-file and --key-file",
        Some(TlsFailure::Plaintext) => "the port has no TLS, so use http://",
        None if is_refused => "name a running node with --to, or start one with `tollgate dev`",
        None => return message,
    };
    format!("{message}; {advice}")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
    };

    use super::{Call, CallError, Connection, NodeUrl, UrlError};

    #[test]
    fn base_urls_may_have_tls_and_a_path() {
        for (text, target) in [
            ("http://127.0.0.1:7600/", "127.0.0.1:7600"),
            ("http://[::1]", "[::1]:80"),
            ("https://example.com/tollgate/", "example.com:443"),
        ] {
            let url: NodeUrl = text.parse().unwrap();
            assert_eq!(url.target(), target);
            assert_eq!(url.to_string(), text.trim_end_matches('/'));
        }
        for text in [
            "",
            "localhost:7600",
            "ftp://a",
            "http://a:99999",
            "http://u:p@a",
            "http://a?b",
        ] {
            assert_eq!(text.parse::<NodeUrl>(), Err(UrlError), "{text}");
        }
    }

    #[tokio::test]
    async fn requests_are_neither_redirected_nor_retried() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/prefix", listener.local_addr().unwrap());
        let server = async {
            let mut requests = Vec::new();
            for response in [
                "HTTP/1.1 307 Moved\r\nLocation: /moved\r\nConnection: close\r\n\r\n",
                "",
                "HTTP/1.1 204 No Content\r\n\r\n",
            ] {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut head = String::new();
                while stream.read_line(&mut head).await.unwrap() > 2 {}
                requests.push(head.split(' ').nth(1).unwrap().to_owned());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            assert_eq!(requests, ["/prefix/a", "/prefix/b", "/prefix/c"]);
        };
        let client = async {
            let mut node = Connection::new(url.parse().unwrap());
            assert_eq!(node.call(Call::read("/a")).await.unwrap().status, 307);
            let dropped = node.call(Call::read("/b")).await;
            assert_matches!(dropped, Err(CallError::Broken { .. }));
            assert_eq!(node.call(Call::read("/c")).await.unwrap().status, 204);
        };
        tokio::join!(server, client);
    }
}
