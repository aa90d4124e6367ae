//! An application that does nothing but check, for `bench/cpu/compare.py --embedded`.
//!
//! For each line of its input, it checks for that many seconds, and prints the number of checks.
#![expect(clippy::disallowed_methods, reason = "a benchmark runs in real time")]

use std::{
    fs,
    io::{self, Write as _},
    net::{Ipv4Addr, SocketAddr},
    num::NonZeroU32,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand};
use governor::{DefaultKeyedRateLimiter, Quota, RateLimiter};
use tokio::{
    task::{JoinSet, yield_now},
    time::{Instant, sleep},
};
use tollgate_embedded::{
    Builder, Node,
    client::{Check, Client, ClientConfig, Credentials, Trust},
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const KEYS: u32 = 100_000;
/// Coprime to [`KEYS`], so that consecutive checks are far apart and all keys get their turn.
const STRIDE: usize = 61_803;
const LIMIT: NonZeroU32 = NonZeroU32::new(10_000_000).unwrap();
/// The checks between two readings of the clock.
const BATCH: u64 = 64;

#[derive(Debug, Parser)]
struct Arguments {
    #[arg(long, default_value_t = 1)]
    in_flight: usize,
    #[command(subcommand)]
    limiter: Limiter,
}

#[derive(Debug, Subcommand)]
enum Limiter {
    /// governor's keyed limiter.
    Governor,
    /// Nodes in this process. The first one gets the checks.
    Embedded {
        nodes: usize,
        policies: String,
        secret: String,
    },
    /// The QUIC client, with the first node and the folder of `tollgate dev`.
    Quic {
        cluster: String,
        address: SocketAddr,
        folder: PathBuf,
    },
}

enum Checker {
    Governor(DefaultKeyedRateLimiter<String>),
    Tollgate(Client),
}

impl Checker {
    async fn admits_exactly(&self, key: &String) -> Result<bool> {
        Ok(match self {
            Self::Governor(limiter) => limiter.check_key(key).is_ok(),
            Self::Tollgate(client) => {
                let check = Check::policy("default").attribute("ip", key.as_str());
                let answer = client.check(&check).await?;
                answer.is_allowed() && !answer.is_degraded()
            }
        })
    }
}

// The runtime of a usual service. A current-thread runtime costs a system call for each wake-up from another thread.
#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let mut cluster = Vec::new();
    let checker = Arc::new(match arguments.limiter {
        Limiter::Governor => Checker::Governor(RateLimiter::keyed(Quota::per_minute(LIMIT))),
        Limiter::Embedded {
            nodes,
            policies,
            secret,
        } => {
            cluster = start_cluster(nodes, &policies, &secret).await?;
            Checker::Tollgate(cluster.first().context("no nodes")?.client())
        }
        Limiter::Quic {
            cluster,
            address,
            folder,
        } => Checker::Tollgate(connect(&cluster, address, &folder).await?),
    });
    let keys = (0..KEYS).map(|key| Ipv4Addr::from(0x0a64_6400 + key).to_string());
    let keys: Arc<[String]> = keys.collect();
    for line in io::stdin().lines() {
        let end = Instant::now() + Duration::from_secs(line?.parse()?);
        let mut tasks = JoinSet::new();
        for task in 0..arguments.in_flight {
            let first = task * keys.len() / arguments.in_flight;
            let (checker, keys) = (Arc::clone(&checker), Arc::clone(&keys));
            tasks.spawn(async move { check_until(&checker, &keys, first, end).await });
        }
        let checks: Result<u64> = tasks.join_all().await.into_iter().sum();
        writeln!(io::stdout(), "{}", checks?)?;
    }
    drop(cluster);
    Ok(())
}

async fn check_until(
    checker: &Checker,
    keys: &[String],
    mut index: usize,
    end: Instant,
) -> Result<u64> {
    let mut checks = 0;
    while Instant::now() < end {
        for _ in 0..BATCH {
            index = (index + STRIDE) % keys.len();
            let key = keys.get(index).context("no keys")?;
            // On a shared CPU, a pause can outlast the deadline of a forwarded check. Its time counts, but it does not.
            checks += u64::from(checker.admits_exactly(key).await?);
        }
        yield_now().await;
    }
    Ok(checks)
}

async fn start_cluster(size: usize, policies: &str, secret: &str) -> Result<Vec<Node>> {
    let mut nodes: Vec<Node> = Vec::new();
    for _ in 0..size {
        let builder = Builder::from_text(policies)
            .secret(secret)
            .listen((Ipv4Addr::LOCALHOST, 0).into())
            .seeds(nodes.iter().map(|node| node.address().to_string()));
        nodes.push(builder.start().await?);
        while !nodes.iter().all(Node::is_ready) {
            sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(nodes)
}

async fn connect(cluster: &str, address: SocketAddr, folder: &Path) -> Result<Client> {
    let trust = Trust::from_pem(&fs::read(folder.join("authority.pem"))?)?;
    let mut config = ClientConfig::new(cluster, vec![address], trust);
    let [chain, key] = ["client.pem", "client.key"].map(|name| fs::read(folder.join(name)));
    config.credentials = Some(Credentials::from_pem(&chain?, &key?)?);
    // The node shares its CPU with two busy processes.
    config.deadline = Duration::from_secs(2);
    let client = Client::start(config)?;
    client.connected(Duration::from_secs(10)).await?;
    Ok(client)
}
