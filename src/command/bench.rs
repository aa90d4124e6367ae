//! `tollgate bench`: load-tests a running cluster and reports throughput and latency percentiles.
//!
//! Uses the load generators of [`crate::load`]. Without `--rate` the load is a closed loop, with a fixed
//! number of checks in flight. `--verdict` has a load of its own, so that this one keeps no records.

mod clients;
mod failover;
mod judge;
mod timeline;
mod verdict;

use std::{fmt, io, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use rustls::pki_types::ServerName;
use serde::Serialize;
use tokio::{net::lookup_host, time::timeout};
use tokio_rustls::TlsConnector;
use tollgate_config::ClientTls;
use tollgate_logs::format::Table;
use tollgate_ratelimit::{Check, ClientConfig, Credentials, Pairs, Subject, Trust};
use tollgate_wire::client::put_check;

use super::{Exit, Failure, api_bodies::CheckBody, billing_guard, files};
use crate::{
    arguments::BenchArguments,
    http_client::{CALL_TIMEOUT, NodeUrl, with_advice},
    load::{
        Answers, HttpLoad, LatencySummary, LoadError, QuicLoad, Report, Volume, http_request,
        run_http, run_http_over, run_quic,
    },
    output,
};

const DEFAULT_CLIENTS: u32 = 10_000;

pub(super) async fn run(arguments: BenchArguments) -> Result<Exit, Failure> {
    let tls = &arguments.tls.load(&arguments.to)?;
    if let Some(policies) = &arguments.verdict.policies {
        let token = super::operator::read_token(arguments.token_file.as_deref())?;
        return Box::pin(verdict::run(&arguments, policies, token, tls)).await;
    }
    let [node] = &arguments.to[..] else {
        return Err(Failure::Usage(
            "several nodes in --to need --verdict".to_owned(),
        ));
    };
    let seconds = arguments.seconds;
    let message = || format!("{seconds} s of load");
    let report = match arguments.quic {
        Some(address) => {
            let load = quic_load(address, &arguments)?;
            require_unbilled(&arguments, tls).await?;
            output::with_spinner(run_quic(load), message).await
        }
        None => {
            let load = http_load(&arguments, node).await?;
            require_unbilled(&arguments, tls).await?;
            output::with_spinner(Box::pin(run_on(load, node, tls)), message).await
        }
    };
    let report = report.map_err(|error| failed(&error))?;
    let summary = Summary::of(&report);
    if arguments.json {
        output::json(&summary)?;
    } else {
        output::line(summary)?;
    }
    Ok(Exit::Done)
}

async fn require_unbilled(arguments: &BenchArguments, tls: &ClientTls) -> Result<(), Failure> {
    if arguments.verdict.allow_billed {
        return Ok(());
    }
    let token = super::operator::read_token(arguments.token_file.as_deref())?;
    let load = billing_guard::Load {
        nodes: &arguments.to,
        token: token.as_deref(),
        policy: &arguments.policy,
        reaches: |limit| {
            limit
                .key
                .iter()
                .all(|part| part.iter().any(|it| it.name == "ip"))
        },
        is_http: arguments.quic.is_none(),
    };
    load.require_unbilled(tls).await
}

async fn run_on(load: HttpLoad, node: &NodeUrl, tls: &ClientTls) -> Result<Report, LoadError> {
    if !node.is_https() {
        return run_http(load).await;
    }
    let connector = TlsConnector::from(Arc::new(tls.config().map_err(io::Error::other)?));
    let host = node.url().host_str().unwrap_or_default();
    let name = ServerName::try_from(host.trim_matches(['[', ']'])).map_err(io::Error::other)?;
    let handshake = |stream| {
        let connecting = timeout(CALL_TIMEOUT, connector.connect(name.to_owned(), stream));
        async { connecting.await? }
    };
    run_http_over(load, handshake).await
}

async fn http_load(arguments: &BenchArguments, node: &NodeUrl) -> Result<HttpLoad, Failure> {
    let unknown = |reason: &dyn fmt::Display| Failure::Usage(format!("{node}: {reason}"));
    if node.url().path() != "/" {
        return Err(unknown(&"bench requires a URL without a path"));
    }
    let mut addresses = lookup_host(node.target())
        .await
        .map_err(|error| unknown(&error))?;
    let token = super::operator::read_token(arguments.token_file.as_deref())?;
    let header = token.map_or_else(String::new, |it| format!("authorization: Bearer {it}\r\n"));
    let requests = (0..arguments.clients.unwrap_or(DEFAULT_CLIENTS)).map(|number| {
        let body = CheckBody::new(&arguments.policy, [("ip", client(number))]).bytes();
        let request = http_request("POST", "/v1/check", &String::from_utf8_lossy(&body));
        String::from_utf8_lossy(&request)
            .replacen("\r\n", &format!("\r\n{header}"), 1)
            .into()
    });
    Ok(HttpLoad {
        address: addresses
            .next()
            .ok_or_else(|| unknown(&"the host name did not resolve to an address"))?,
        requests: requests.collect::<Vec<Bytes>>().into(),
        connections: arguments.connections.unwrap_or(32),
        per_second: arguments.rate,
        volume: Volume::For(std::time::Duration::from_secs(arguments.seconds.into())),
    })
}

fn quic_load(address: SocketAddr, arguments: &BenchArguments) -> Result<QuicLoad, Failure> {
    let refused = |error: &dyn fmt::Display| Failure::Usage(error.to_string());
    let authority = arguments.authority.as_deref();
    let authority = authority.ok_or_else(|| refused(&"--quic needs --authority FILE"))?;
    let trust = Trust::from_pem(files::read(authority)?.as_bytes());
    let trust = trust.map_err(|error| refused(&error))?;
    let mut config = ClientConfig::new(&arguments.cluster, Vec::new(), trust);
    if let (Some(certificate), Some(key)) = (&arguments.certificate, &arguments.key) {
        let (certificate, key) = (files::read(certificate)?, files::read(key)?);
        let credentials = Credentials::from_pem(certificate.as_bytes(), key.as_bytes());
        config.credentials = Some(credentials.map_err(|error| refused(&error))?);
    }
    let bodies: Result<Vec<_>, _> = (0..arguments.clients.unwrap_or(DEFAULT_CLIENTS))
        .map(|number| {
            let mut body = Vec::new();
            let check = Check {
                subject: Subject::Policy {
                    name: arguments.policy.as_str().into(),
                    attributes: Pairs::from_iter([("ip", client(number))]),
                },
                cost: 1,
                peek: false,
            };
            put_check(&mut body, &check).map(|()| body)
        })
        .collect();
    Ok(QuicLoad {
        address,
        server_name: arguments.cluster.clone(),
        config: config.quic().map_err(|error| refused(&error))?,
        bodies: Arc::from(bodies.map_err(|error| refused(&error))?),
        connections: usize::from(arguments.connections.unwrap_or(1)),
        in_flight: usize::from(arguments.in_flight),
        per_second: arguments.rate,
        answers: Answers::Decisions,
        volume: Volume::For(std::time::Duration::from_secs(arguments.seconds.into())),
    })
}

/// The `ip` attribute of a simulated client.
fn client(number: u32) -> String {
    let [_, high, middle, low] = number.to_be_bytes();
    format!("10.{high}.{middle}.{low}")
}

/// Describes the error together with its cause.
fn failed(error: &LoadError) -> Failure {
    let cause = std::error::Error::source(error);
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    Failure::Runtime(with_advice(format!("{error}{cause}"), error))
}

/// The results of a load test.
#[derive(Debug, Serialize)]
struct Summary {
    answered: u64,
    seconds: f64,
    per_second: f64,
    inspected: u64,
    refused: u64,
    degraded: u64,
    latency: LatencySummary,
}

impl Summary {
    fn of(report: &Report) -> Self {
        Self {
            answered: report.answered,
            seconds: report.elapsed.as_secs_f64(),
            per_second: report.per_second(),
            inspected: report.inspected,
            refused: report.refused,
            degraded: report.degraded,
            latency: report.latencies.summary(),
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::default();
        table.row(["answered".to_owned(), self.answered.to_string()]);
        table.row(["per second".to_owned(), format!("{:.0}", self.per_second)]);
        let of = format!("of {} looked at", self.inspected);
        table.row([format!("refused, {of}"), self.refused.to_string()]);
        table.row([format!("degraded, {of}"), self.degraded.to_string()]);
        for (name, micros) in [
            ("50 %", self.latency.p50_us),
            ("90 %", self.latency.p90_us),
            ("99 %", self.latency.p99_us),
            ("99.9 %", self.latency.p99_9_us),
            ("slowest", self.latency.max_us),
        ] {
            table.row([name.to_owned(), format!("{:.3} ms", micros / 1000.0)]);
        }
        table.fmt(f)
    }
}
