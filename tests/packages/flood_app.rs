//! The flood test's tower application, with default settings. Prints a line for each `/flood` that passes.
#![expect(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "the test sets the environment and counts the lines"
)]

use std::{
    convert::Infallible,
    env,
    error::Error,
    fs,
    future::{Ready, ready},
    net::IpAddr,
    path::PathBuf,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpSocket, time::sleep};
use tollgate_ratelimit::{
    Client, ClientConfig, Credentials, Trust,
    tower::{Description, LayerConfig, TollgateLayer},
};
use tower_layer::Layer as _;
use tower_service::Service;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let work = Duration::from_millis(env::var("WORK_MS")?.parse()?);
    let layer = layer().await?;
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(([127, 0, 0, 1], env::var("PORT")?.parse()?).into())?;
    let listener = socket.listen(4096)?;
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            sleep(Duration::from_millis(10)).await;
            continue;
        };
        let layer = layer.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            let start = Instant::now();
            while start.elapsed() < work {}
            request.extensions_mut().insert(peer.ip());
            layer.layer(Handler).call(request)
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn layer() -> Result<TollgateLayer, Box<dyn Error>> {
    let folder = PathBuf::from(env::var("NODE_DIR")?);
    let read = |name| fs::read(folder.join(name));
    let trust = Trust::from_pem(&read("authority.pem")?)?;
    let servers = env::var("NODE_QUIC")?;
    let servers = servers.split(',').map(str::parse);
    let mut config = ClientConfig::new("dev", servers.collect::<Result<_, _>>()?, trust);
    config.credentials = Some(Credentials::from_pem(
        &read("client.pem")?,
        &read("client.key")?,
    )?);
    let deadline = env::var("DEADLINE_MS").ok().map(|millis| millis.parse());
    let deadline = deadline.transpose()?.map(Duration::from_millis);
    config.deadline = deadline.unwrap_or(config.deadline);
    let client = Client::start(config)?;
    client.connected(Duration::from_secs(30)).await?;
    let description =
        Description::new("api").with_peer(|extensions| extensions.get::<IpAddr>().copied());
    let mut config = LayerConfig {
        question: description.into(),
        ..LayerConfig::default()
    };
    config.deadline = deadline.unwrap_or(config.deadline);
    Ok(TollgateLayer::new(client, config)?)
}

#[derive(Clone)]
struct Handler;

impl Service<Request<Incoming>> for Handler {
    type Response = Response<Full<Bytes>>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Incoming>) -> Self::Future {
        if request.uri().path() == "/flood" {
            println!();
        }
        ready(Ok(Response::default()))
    }
}
