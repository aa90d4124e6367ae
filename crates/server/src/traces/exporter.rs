//! The OTLP/HTTP exporter, with this node's resource attributes and TLS settings.

use std::{
    fs, io,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use http::{Request, Response};
use opentelemetry::{
    InstrumentationScope, KeyValue,
    trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState},
};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{
    ExporterBuildError, SpanExporter, WithExportConfig as _, WithHttpConfig as _,
};
use opentelemetry_sdk::{
    Resource,
    trace::{SpanData, SpanEvents, SpanExporter as _, SpanLinks},
};
use parking_lot::Mutex;
use reqwest::Client;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use thiserror::Error;
use tokio::time::timeout;
use tollgate_config::{ClientTls, client_builder, root_cause};
use tollgate_limit::NodeId;
use tollgate_node::{Span, SpanOperation};

use super::settings::Settings;

pub(super) struct Exporter {
    otlp: SpanExporter,
    transport: Arc<Transport>,
    timeout: Duration,
}

#[derive(Debug, Error)]
pub(super) enum SetupError {
    #[error("cannot read {0}: {1}")]
    Read(String, io::Error),
    #[error("{0} contains no PEM certificate")]
    NoCertificate(String),
    #[error("cannot set up TLS: private key or certificate not found")]
    NoIdentity,
    #[error("cannot set up TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error("cannot set up the HTTP client: {}", root_cause(.0))]
    Client(#[from] reqwest::Error),
    #[error(transparent)]
    Otlp(#[from] ExporterBuildError),
}

impl Exporter {
    pub(super) fn new(node: &NodeId, settings: &Settings) -> Result<Self, SetupError> {
        let transport = Arc::new(Transport {
            client: client(settings)?,
            last_error: Mutex::default(),
        });
        let mut otlp = SpanExporter::builder()
            .with_http()
            .with_shared_http_client(Arc::<Transport>::clone(&transport))
            .with_endpoint(settings.endpoint.as_str())
            .with_headers(settings.headers.iter().cloned().collect())
            .with_protocol(settings.protocol)
            .with_timeout(settings.timeout)
            .build()?;
        otlp.set_resource(&resource(node, settings));
        Ok(Self {
            otlp,
            transport,
            timeout: settings.timeout,
        })
    }

    /// Sends one batch, with retries. The error is the cause, for the log.
    pub(super) async fn export(&self, batch: &[Span]) -> Result<(), String> {
        let export = self.otlp.export(batch.iter().map(span_data).collect());
        let result = timeout(self.timeout, export).await;
        let cause = self.transport.last_error.lock().take();
        result
            .map_err(|_elapsed| format!("timed out after {} ms", self.timeout.as_millis()))?
            .map_err(|error| cause.unwrap_or_else(|| error.to_string()))
    }
}

/// Keeps the cause of a failed request, which the OTLP library reduces to "network error".
#[derive(Debug)]
struct Transport {
    client: Client,
    last_error: Mutex<Option<String>>,
}

#[async_trait::async_trait]
impl HttpClient for Transport {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.client.send_bytes(request).await;
        *self.last_error.lock() = result.as_ref().err().map(|error| root_cause(&**error));
        result
    }
}

fn client(settings: &Settings) -> Result<Client, SetupError> {
    let tls = match settings.endpoint.scheme() {
        "https" => read_tls_files(settings)?,
        _ => ClientTls::default(),
    };
    Ok(client_builder(&settings.endpoint, || tls.or_public_roots())?.build()?)
}

fn read_tls_files(settings: &Settings) -> Result<ClientTls, SetupError> {
    let certificates = |pem: &str| {
        let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        parsed.unwrap_or_default()
    };
    let mut tls = ClientTls::default();
    if let Some(file) = &settings.ca_file {
        let mut store = RootCertStore::empty();
        for certificate in certificates(&read_pem(file)?) {
            store.add(certificate)?;
        }
        if store.is_empty() {
            return Err(SetupError::NoCertificate(file.clone()));
        }
        tls.roots = Some(store.roots);
    }
    if !settings.identity_files.is_empty() {
        let files = settings.identity_files.iter();
        let pem: String = files.map(|file| read_pem(file)).collect::<Result<_, _>>()?;
        let chain = certificates(&pem);
        let key = PrivateKeyDer::pem_slice_iter(pem.as_bytes())
            .flatten()
            .last();
        let key = key
            .filter(|_| !chain.is_empty())
            .ok_or(SetupError::NoIdentity)?;
        tls.identity = Some((chain, Arc::new(key)));
    }
    Ok(tls)
}

/// Returns the file without a byte order mark, indentation or trailing spaces, and with a final newline.
fn read_pem(file: &str) -> Result<String, SetupError> {
    let text =
        fs::read_to_string(file).map_err(|error| SetupError::Read(file.to_owned(), error))?;
    let lines = text.trim_start_matches('\u{feff}').lines();
    Ok(lines.flat_map(|line| [line.trim(), "\n"]).collect())
}

/// Later attributes replace earlier ones.
fn resource(node: &NodeId, settings: &Settings) -> Resource {
    let name = settings.service_name.clone();
    let attributes = settings.resource_attributes.iter().cloned();
    Resource::builder_empty()
        .with_attributes([
            KeyValue::new("service.name", "tollgate"),
            KeyValue::new("service.instance.id", node.to_string()),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        ])
        .with_attributes(attributes.map(|(name, value)| KeyValue::new(name, value)))
        .with_attributes(name.map(|name| KeyValue::new("service.name", name)))
        .build()
}

/// Converts a span of the node to the OpenTelemetry data model.
fn span_data(span: &Span) -> SpanData {
    SpanData {
        span_context: SpanContext::new(
            TraceId::from_bytes(span.context.trace),
            SpanId::from(span.context.span.get()),
            TraceFlags::SAMPLED,
            false,
            TraceState::NONE,
        ),
        parent_span_id: SpanId::from(span.parent.get()),
        parent_span_is_remote: true,
        span_kind: SpanKind::Server,
        name: match span.did {
            SpanOperation::Answer(_) => "tollgate check".into(),
            SpanOperation::Decide(_) => "tollgate decide".into(),
            SpanOperation::Relay(_) => "tollgate relay".into(),
        },
        start_time: UNIX_EPOCH + Duration::from_nanos(span.since),
        end_time: UNIX_EPOCH + Duration::from_nanos(span.until),
        attributes: attributes(span),
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links: SpanLinks::default(),
        status: Status::Unset,
        instrumentation_scope: InstrumentationScope::builder("tollgate").build(),
    }
}

fn attributes(span: &Span) -> Vec<KeyValue> {
    let mut attributes = vec![KeyValue::new("tollgate.allowed", span.is_allowed)];
    match &span.did {
        SpanOperation::Answer(limits) => {
            attributes.extend(limits.iter().map(|(limit, by)| {
                KeyValue::new(format!("tollgate.decided_by.{limit}"), by.as_str())
            }));
        }
        SpanOperation::Decide(count) | SpanOperation::Relay(count) => {
            let count = i64::try_from(*count).unwrap_or(i64::MAX);
            attributes.push(KeyValue::new("tollgate.limits", count));
        }
    }
    attributes
}
