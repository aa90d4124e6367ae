//! The HTTP client of the command line, and the TLS and proxy settings that it shares with trace export.
//!
//! A request takes at most [`CALL_TIMEOUT`] and a response has at most [`MAX_ANSWER`] bytes. Requests are
//! never retried or redirected, because a check that was sent may have been counted.

pub(crate) mod tls;

use std::{error::Error as StdError, fmt, net::IpAddr, str::FromStr, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use reqwest::{Client, ClientBuilder, Url, redirect, retry};
use thiserror::Error;
use tokio::time::timeout;

use self::tls::{ClientTls, with_advice};

/// The longest that one call may take.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest response body, in bytes.
pub const MAX_ANSWER: usize = 16 << 20;

/// The base URL of a server: `http://127.0.0.1:7600`, or `https://example.com/tollgate` behind a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeUrl {
    /// The `--token-file` of a command that sends checks.
    pub(crate) token_file: Option<std::path::PathBuf>,
    url: Url,
    target: String,
    pub(crate) tls: Arc<ClientTls>,
}

impl NodeUrl {
    /// Host and port, to connect to.
    #[must_use]
    pub fn target(&self) -> &str {
        &self.target
    }

    pub(crate) fn is_https(&self) -> bool {
        self.url.scheme() == "https"
    }

    pub(crate) const fn url(&self) -> &Url {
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
        Ok(Self {
            token_file: None,
            url,
            target,
            tls: Arc::default(),
        })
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
#[error(
    "use an http:// or https:// URL without credentials or a query, such as http://127.0.0.1:7600"
)]
pub struct UrlError;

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
    /// The status.
    pub status: StatusCode,
    /// The headers.
    pub headers: http::HeaderMap,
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
    client: Option<Client>,
}

impl Connection {
    /// Creates the connection without opening it.
    #[must_use]
    pub const fn new(url: NodeUrl) -> Self {
        Self { url, client: None }
    }

    /// Sends one request.
    ///
    /// # Errors
    /// [`CallError`] if the node or the network fails. The next request opens a new connection.
    pub async fn call(&mut self, call: Call<'_>) -> Result<Answer, CallError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => self.new_client()?,
        };
        let response = timeout(CALL_TIMEOUT, self.exchange(&client, call))
            .await
            .map_err(|_elapsed| CallError::Timeout {
                url: self.url.to_string(),
            })??;
        self.client = Some(client);
        Ok(response)
    }

    fn new_client(&self) -> Result<Client, CallError> {
        let mut builder = client_builder(&self.url.url);
        if self.url.is_https() {
            let config = self.url.tls.config();
            builder =
                builder.tls_backend_preconfigured(config.map_err(|it| self.unreachable(&it))?);
        }
        builder.build().map_err(|error| self.unreachable(&error))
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
        let (parts, body) = match request.send().await {
            Ok(response) => http::Response::from(response).into_parts(),
            Err(error) if error.is_connect() => return Err(self.unreachable(&error)),
            Err(error) => return Err(self.broken(&error)),
        };
        let body = Limited::new(body, MAX_ANSWER).collect().await;
        Ok(Answer {
            status: parts.status,
            headers: parts.headers,
            body: body.map_err(|error| self.broken(&*error))?.to_bytes(),
        })
    }

    fn unreachable(&self, error: &dyn StdError) -> CallError {
        CallError::Connect {
            url: self.url.to_string(),
            reason: with_advice(root_cause(error)),
        }
    }

    fn broken(&self, error: &dyn StdError) -> CallError {
        CallError::Broken {
            url: self.url.to_string(),
            reason: with_advice(root_cause(error)),
        }
    }
}

/// Configures a client for one server.
///
/// Plain HTTP needs no CA store and never uses a proxy, which would see the bearer token. HTTPS uses the
/// system's CA store, and `HTTPS_PROXY` unless the server is on loopback.
pub(crate) fn client_builder(url: &Url) -> ClientBuilder {
    // This fails only if a provider is already installed.
    drop(rustls::crypto::ring::default_provider().install_default());
    let builder = Client::builder()
        .redirect(redirect::Policy::none())
        .retry(retry::never());
    match url.scheme() {
        "https" if is_loopback(url) => builder.no_proxy(),
        "https" => builder,
        _ => builder.no_proxy().tls_certs_only([]),
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

/// The innermost error, such as "Connection refused". The outer ones only say that a request failed.
pub(crate) fn root_cause(mut error: &dyn StdError) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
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
            assert!(
                matches!(dropped, Err(CallError::Broken { .. })),
                "{dropped:?}"
            );
            assert_eq!(node.call(Call::read("/c")).await.unwrap().status, 204);
        };
        tokio::join!(server, client);
    }
}
