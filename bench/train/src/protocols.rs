//! The loads of the QUIC client protocol, Envoy's service and `CL.THROTTLE`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::BufMut as _;
use futures_util::future::try_join_all;
use http::Request;
use prost::Message as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tollgate_envoy::messages::{self, Code, Descriptor, Entry, SHOULD_RATE_LIMIT};
use tollgate_ratelimit::{Check, Client, ClientConfig, Credentials, Trust};

use crate::{
    cluster::Node,
    traffic::{Traffic, Visit},
    web::{Sender, Version, connect_tcp},
};

const CALLERS: u64 = 20;
const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) async fn load_quic(node: &Node, traffic: &Traffic, checks: u64) -> Result<()> {
    let trust = Trust::from_pem(&node.read("authority.pem")?)?;
    let mut config = ClientConfig::new("dev", vec![node.quic], trust);
    config.credentials = Some(Credentials::from_pem(
        &node.read("client.pem")?,
        &node.read("client.key")?,
    )?);
    config.deadline = PATIENCE;
    let client = Client::start(config)?;
    client.connected(PATIENCE).await?;
    let callers = (0..CALLERS).map(|_| async {
        for _ in 0..checks / CALLERS {
            let visit = traffic.next_visit();
            let mut check = Check::policy(visit.policy);
            for (name, value) in visit.attributes() {
                check = check.attribute(name, value);
            }
            let is_admitted = match visit.dice % 20 {
                0 => client.check_with_receipt(&check).await?.answer.is_allowed(),
                _ => client.check(&check).await?.is_allowed(),
            };
            traffic.record("quic", is_admitted);
        }
        anyhow::Ok(())
    });
    try_join_all(callers).await.map(drop)
}

pub(crate) async fn load_grpc(node: &Node, traffic: &Traffic, calls: u64) -> Result<()> {
    let connection = Sender::over(connect_tcp(&node.grpc).await?, Version::Http2).await?;
    let senders = (0..CALLERS).filter_map(|_| connection.try_clone());
    let callers = senders.map(|mut sender| async move {
        for _ in 0..calls / CALLERS {
            let head = Request::post("/")
                .header("content-type", "application/grpc")
                .header("te", "trailers")
                .header("grpc-timeout", "9S");
            let message = envoy_message(&traffic.next_visit())?;
            let (_, body) = sender.send(SHOULD_RATE_LIMIT, head, message.into()).await?;
            let response =
                messages::Response::decode(body.get(5..).context("a gRPC call failed")?)?;
            traffic.record("grpc", response.overall_code() == Code::Ok);
        }
        anyhow::Ok(())
    });
    try_join_all(callers).await.map(drop)
}

fn envoy_message(visit: &Visit) -> Result<Vec<u8>> {
    let account = || Entry::new("account", visit.name());
    let mut entries = vec![vec![account()]];
    if visit.dice.is_multiple_of(3) {
        entries.push(vec![Entry::new("plan", visit.plan()), account()]);
    }
    let mut request = messages::Request {
        domain: "mesh".into(),
        ..messages::Request::default()
    };
    for entries in entries {
        let descriptor = Descriptor {
            entries,
            ..Descriptor::default()
        };
        request.descriptors.push(descriptor);
    }
    let mut message = vec![0];
    message.put_u32(request.encoded_len().try_into()?);
    request.encode(&mut message)?;
    Ok(message)
}

/// Every fourth connection sends pipelines.
pub(crate) async fn load_redis(node: &Node, traffic: &Traffic, commands: u64) -> Result<()> {
    let callers = (0..CALLERS).map(|caller| async move {
        let depth = if caller % 4 == 0 { 10 } else { 1 };
        let mut stream = BufReader::new(connect_tcp(&node.redis).await?);
        for _ in 0..commands / CALLERS / depth {
            let pipeline: String = (0..depth)
                .map(|_| throttle(&traffic.next_visit()))
                .collect();
            stream.write_all(pipeline.as_bytes()).await?;
            for _ in 0..depth {
                let mut reply = String::new();
                // A reply is an array of five integers, each on its own line.
                for _ in 0..6 {
                    stream.read_line(&mut reply).await?;
                    ensure!(reply.starts_with("*5"), "CL.THROTTLE replied {reply:?}");
                }
                traffic.record("redis", reply.starts_with("*5\r\n:0"));
            }
        }
        Ok(())
    });
    try_join_all(callers).await.map(drop)
}

fn throttle(visit: &Visit) -> String {
    let key = format!("api:{}", visit.name());
    let arguments = ["CL.THROTTLE", &key, "40", "90", "30"];
    let parts = arguments.map(|argument| format!("${}\r\n{argument}\r\n", argument.len()));
    format!("*5\r\n{}", parts.concat())
}
