//! The tower application of the flood and contract tests. Prints a line for each `/flood` that passes.
//!
//! `MIDDLEWARE=embedded` selects an embedded node in place of a sidecar. A request chooses its
//! status with `X-Status`, its cost with `X-Cost`, and the application's attributes with `X-Attribute-NAME`.
//! `X-Delay-Ms` makes its handler slow.
#![expect(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "the test sets the environment and counts the lines"
)]

use std::{
    env,
    error::Error,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use axum::{Router, extract::ConnectInfo};
use http::{Request, StatusCode, request::Parts};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpSocket, time::sleep};
use tollgate_embedded::Builder;
use tollgate_limit::header_text;
use tollgate_ratelimit::{Client, ClientConfig, Credentials, Trust, tower::RateLimitLayer};
use tower_service::Service as _;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let work = duration("WORK_MS")?.unwrap_or_default();
    let router = router().await?;
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(([127, 0, 0, 1], env::var("PORT")?.parse()?).into())?;
    let listener = socket.listen(4096)?;
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            sleep(Duration::from_millis(10)).await;
            continue;
        };
        let router = router.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            let start = Instant::now();
            while start.elapsed() < work {}
            request.extensions_mut().insert(ConnectInfo(peer));
            router.clone().call(request)
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn router() -> Result<Router, Box<dyn Error>> {
    let policy = env::var("POLICY").unwrap_or_else(|_| "default".to_owned());
    let router = Router::new().fallback(async |request: Parts| {
        if request.uri.path() == "/flood" {
            println!();
        }
        if let Some(millis) = number(&request, "x-delay-ms") {
            sleep(Duration::from_millis(millis.into())).await;
        }
        let status =
            number(&request, "x-status").and_then(|status| StatusCode::from_u16(status).ok());
        status.unwrap_or_default()
    });
    let router = match env::var("MIDDLEWARE").as_deref() {
        Ok("embedded") => router.layer(middleware(embedded().await?, policy)?),
        _ => router.layer(middleware(sidecar().await?, policy)?),
    };
    let router = match env::var("NEST") {
        Ok(prefix) => router.clone().nest(&prefix, router),
        Err(_) => router,
    };
    Ok(router.with_state(()))
}

async fn sidecar() -> Result<Client, Box<dyn Error>> {
    let folder = PathBuf::from(env::var("NODE_DIR")?);
    let trust = Trust::from_pem(&fs::read(folder.join("authority.pem"))?)?;
    let servers = env::var("NODE_QUIC")?;
    let servers = servers.split(',').map(str::parse);
    let mut config = ClientConfig::new("dev", servers.collect::<Result<_, _>>()?, trust);
    let name = env::var("CLIENT_NAME").unwrap_or_else(|_| "client".to_owned());
    let read = |extension| fs::read(folder.join(&name).with_extension(extension));
    config.credentials = Some(Credentials::from_pem(&read("pem")?, &read("key")?)?);
    config.deadline = duration("DEADLINE_MS")?.unwrap_or(config.deadline);
    let client = Client::start(config)?;
    client.connected(Duration::from_secs(30)).await?;
    Ok(client)
}

async fn embedded() -> Result<Client, Box<dyn Error>> {
    let mut builder = Builder::from_file(env::var("POLICIES")?).seeds(list("SEEDS"));
    if let Ok(address) = env::var("NODE_HTTP") {
        builder = builder.http(address.parse()?);
    }
    if let Ok(path) = env::var("SECRET_FILE") {
        builder = builder.secret_file(path);
    }
    Ok(builder
        .listen(([127, 0, 0, 1], 0).into())
        .start()
        .await?
        .client())
}

fn middleware(client: Client, policy: String) -> Result<RateLimitLayer, Box<dyn Error>> {
    let statuses: Result<Vec<u16>, _> = list("FAILURE_STATUSES")
        .iter()
        .map(|status| status.parse())
        .collect();
    Ok(RateLimitLayer::new(client, policy)
        .trusted_proxies(list("TRUSTED_PROXIES"))?
        .failure_statuses(statuses?)?
        .fail_closed(env::var("FAIL_CLOSED").is_ok())
        .cost(|request| number(request, "x-cost").map_or(1, u64::from))
        .attributes(|request| {
            Vec::from_iter(request.headers.iter().filter_map(|(name, value)| {
                let name = name.as_str().strip_prefix("x-attribute-")?;
                Some((name.to_owned(), header_text(value.as_bytes()).into_owned()))
            }))
        }))
}

fn number(request: &Parts, header: &str) -> Option<u16> {
    request.headers.get(header)?.to_str().ok()?.parse().ok()
}

fn list(variable: &str) -> Vec<String> {
    let list = env::var(variable).unwrap_or_default();
    list.split_terminator(',').map(str::to_owned).collect()
}

fn duration(variable: &str) -> Result<Option<Duration>, Box<dyn Error>> {
    let millis = env::var(variable).ok().map(|millis| millis.parse());
    Ok(millis.transpose()?.map(Duration::from_millis))
}
