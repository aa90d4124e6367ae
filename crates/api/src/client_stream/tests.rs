//! The client protocol over in-memory streams.

mod inline;
mod waiters;

use std::{
    assert_matches,
    sync::{Arc, OnceLock, atomic::Ordering},
    time::Duration,
};

use proptest::{prelude::*, test_runner::TestRunner};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    task::JoinHandle,
    time::timeout,
};
use tollgate_limit::{CheckId, DecidedBy};
use tollgate_wire::{
    client::{self, Answer, Check, Fault, FaultKind, Pairs, Subject, WITHDRAWABLE_ID, Withdrawn},
    frame::{self, MAX_CLIENT_FRAME},
};

use self::inline::inline;
use super::{
    Batch, ClientAccess, MAX_WAITING, StreamError,
    output::{MAX_OUTPUT, Output},
    pending::Pending,
    serve_stream,
};
use crate::{
    fakes::{FakeLimiter, REFUSED},
    front_end::RequestBudget,
};

const CALLER: super::StreamCaller = super::StreamCaller {
    access: ClientAccess::Check,
    address: std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST),
};

const DEADLINE: Duration = Duration::from_secs(10);

struct Client {
    stream: DuplexStream,
    buffer: Vec<u8>,
    limiter: Arc<FakeLimiter>,
    /// The number of responses that the client had read when it withdrew its checks.
    withdrawal: Arc<OnceLock<Withdrawn>>,
    served: JoinHandle<Result<(), StreamError>>,
}

impl Client {
    /// A client whose stream buffers `capacity` bytes in each direction.
    fn new(capacity: usize) -> Self {
        Self::within(capacity, RequestBudget::default())
    }

    fn within(capacity: usize, budget: RequestBudget) -> Self {
        let (stream, node) = duplex(capacity);
        let (reader, writer) = tokio::io::split(node);
        let limiter = Arc::new(FakeLimiter::new());
        let withdrawal = Arc::<OnceLock<Withdrawn>>::default();
        let read = Arc::clone(&withdrawal);
        let served = tokio::spawn(serve_stream(
            reader,
            writer,
            Arc::clone(&limiter),
            CALLER,
            budget,
            move || read.get().copied(),
        ));
        Self {
            stream,
            buffer: Vec::new(),
            limiter,
            withdrawal,
            served,
        }
    }

    async fn send(&mut self, bytes: &[u8]) {
        timeout(DEADLINE, self.stream.write_all(bytes))
            .await
            .unwrap()
            .unwrap();
    }

    /// The next answer and its id; `None` at the end.
    async fn next(&mut self) -> Option<(u64, Result<Answer, Fault>)> {
        loop {
            if let Some((frame, length)) = frame::split(&self.buffer, MAX_CLIENT_FRAME).unwrap() {
                let answer = (frame.id, client::read_answer(frame.body).unwrap());
                self.buffer.drain(..length);
                return Some(answer);
            }
            let read = timeout(DEADLINE, self.stream.read_buf(&mut self.buffer)).await;
            if read.expect("an answer in time").unwrap() == 0 {
                assert!(self.buffer.is_empty());
                return None;
            }
        }
    }

    async fn fault(&mut self, bytes: &[u8]) -> (u64, Fault) {
        self.send(bytes).await;
        let (id, answer) = self.next().await.expect("an error frame");
        (id, answer.expect_err("a fault"))
    }

    async fn end(mut self) -> Result<(), StreamError> {
        self.stream.shutdown().await.unwrap();
        assert!(self.next().await.is_none());
        timeout(DEADLINE, self.served).await.unwrap().unwrap()
    }
}

fn pairs(pairs: &[(&'static str, &'static str)]) -> Pairs<'static> {
    pairs.iter().copied().collect()
}

fn policy(name: &'static str, attributes: &[(&'static str, &'static str)]) -> Check<'static> {
    let attributes = pairs(attributes);
    Check {
        subject: Subject::Policy {
            name: name.into(),
            attributes,
        },
        cost: 1,
        peek: false,
    }
}

fn framed(id: u64, check: &Check<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::put(&mut bytes, id, |body| client::put_check(body, check)).unwrap();
    bytes
}

fn raw(length: u32, version: u8, id: u64, body: &[u8]) -> Vec<u8> {
    let mut bytes = length.to_le_bytes().to_vec();
    bytes.push(version);
    bytes.extend_from_slice(&id.to_le_bytes());
    bytes.extend_from_slice(body);
    bytes
}

#[tokio::test]
async fn a_batch_is_decided_in_order_with_one_clock_reading() {
    let mut client = Client::new(1 << 20);
    let check = policy("api", &[("api_key", "k")]);
    let batch: Vec<u8> = (0..100).flat_map(|id| framed(id, &check)).collect();
    client.send(&batch).await;
    for id in 0..100 {
        let (answered, answer) = client.next().await.unwrap();
        let answer = answer.unwrap();
        assert_eq!((answered, answer.limits[0].verdict.used), (id, id + 1));
        assert_eq!(
            answer.id,
            CheckId {
                boot: 0xb007,
                number: id
            }
        );
        assert!(answer.is_allowed());
    }
    assert_eq!(client.limiter.clock_readings.load(Ordering::Relaxed), 1);
    client.limiter.stub("per-key", REFUSED, DecidedBy::Owner);
    client.send(&framed(7, &check)).await;
    let (id, answer) = client.next().await.unwrap();
    assert_eq!((id, answer.unwrap().is_allowed()), (7, false));
    client.end().await.unwrap();
}

#[tokio::test]
async fn fragmented_frames_are_reassembled() {
    let mut client = Client::new(1 << 16);
    let frame = framed(3, &policy("api", &[("api_key", "k")]));
    for byte in frame.iter().chain(&frame) {
        client.send(&[*byte]).await;
        tokio::task::yield_now().await;
    }
    for used in 1..=2 {
        let (id, answer) = client.next().await.unwrap();
        assert_eq!((id, answer.unwrap().limits[0].verdict.used), (3, used));
    }
    client.end().await.unwrap();
}

#[tokio::test]
async fn a_forwarded_check_does_not_block_later_checks() {
    let mut client = Client::new(1 << 16);
    let mut batch = framed(1, &policy("later", &[("ip", "a")]));
    batch.extend(framed(2, &policy("api", &[("api_key", "k")])));
    client.send(&batch).await;
    assert_eq!(client.next().await.unwrap().0, 2);
    client.limiter.gate.add_permits(1);
    let (id, answer) = client.next().await.unwrap();
    assert_eq!((id, answer.unwrap().limits[0].name.as_str()), (1, "far"));
    // A forwarded check gets its response even after the client has closed its write side.
    client
        .send(&framed(3, &policy("later", &[("ip", "a")])))
        .await;
    client.stream.shutdown().await.unwrap();
    client.limiter.gate.add_permits(1);
    assert_eq!(client.next().await.unwrap().0, 3);
    assert!(client.next().await.is_none());
}

#[tokio::test]
async fn a_probe_reports_a_backlog_only_while_a_check_is_in_progress() {
    let mut client = Client::new(1 << 16);
    let probe = raw(10, 8, 2, &[17]);
    client
        .send(&framed(1, &policy("later", &[("ip", "a")])))
        .await;
    let (id, fault) = client.fault(&probe).await;
    assert_eq!((id, fault.kind), (2, FaultKind::Unavailable));
    client.limiter.gate.add_permits(1);
    assert_eq!(client.next().await.unwrap().0, 1);
    client.send(&probe).await;
    let mut response = [0; 15];
    client.stream.read_exact(&mut response).await.unwrap();
    assert_eq!(response[..], raw(11, 7, 2, &[3, 0]));
}

#[tokio::test]
async fn costs_and_key_order_behave_as_over_http() {
    let mut client = Client::new(1 << 16);
    let key = [("api_key", "k")];
    for (cost, peek, used) in [(0, false, 0), (3, true, 0), (3, false, 3), (0, true, 3)] {
        client
            .send(&framed(
                1,
                &Check {
                    cost,
                    peek,
                    ..policy("api", &key)
                },
            ))
            .await;
        let answer = client.next().await.unwrap().1.unwrap();
        assert_eq!(answer.limits[0].verdict.used, used, "{cost} {peek}");
    }
    client
        .send(&framed(1, &inline(&[("a", "1"), ("b", "2")], |_| ())))
        .await;
    client
        .send(&framed(2, &inline(&[("b", "2"), ("a", "1")], |_| ())))
        .await;
    for used in 1..=2 {
        let answer = client.next().await.unwrap().1.unwrap();
        assert_eq!(answer.limits[0].verdict.used, used);
    }
    client.end().await.unwrap();
}

#[tokio::test]
async fn an_unknown_version_or_message_gets_a_fault_and_keeps_the_stream() {
    let mut client = Client::new(1 << 16);
    let frame = framed(4, &policy("api", &[("api_key", "k")]));
    for version in [0, 9, 255] {
        let mut other = frame.clone();
        other[4] = version;
        let (id, fault) = client.fault(&other).await;
        assert_eq!((id, fault.kind), (4, FaultKind::UnsupportedVersion));
    }
    for (body, kind) in [
        (&b""[..], FaultKind::Malformed),
        (&[0; 1000], FaultKind::Malformed),
        (&[11], FaultKind::UnsupportedVersion),
        (&[250, 1, 2, 3], FaultKind::UnsupportedVersion),
    ] {
        let length = u32::try_from(9 + body.len()).unwrap();
        let (id, fault) = client.fault(&raw(length, 1, 5, body)).await;
        assert_eq!((id, fault.kind), (5, kind), "{body:?}");
    }
    client.send(&frame).await;
    assert!(client.next().await.unwrap().1.is_ok());
    client.end().await.unwrap();
}

#[tokio::test]
async fn an_invalid_frame_header_gets_a_fault_and_ends_the_stream() {
    let too_long = u32::try_from(MAX_CLIENT_FRAME).unwrap() - 3;
    for (length, kind) in [
        (u32::MAX, FaultKind::TooLarge),
        (too_long, FaultKind::TooLarge),
        (8, FaultKind::Malformed),
        (0, FaultKind::Malformed),
    ] {
        let mut client = Client::new(1 << 16);
        client
            .send(&framed(1, &policy("later", &[("ip", "a")])))
            .await;
        let (id, fault) = client.fault(&raw(length, 1, 77, b"")).await;
        assert_eq!((id, fault.kind), (77, kind), "{length}");
        // The earlier check still gets its response.
        client.limiter.gate.add_permits(1);
        assert_eq!(client.next().await.unwrap().0, 1);
        assert!(client.next().await.is_none());
        let ended = timeout(DEADLINE, client.served).await.unwrap().unwrap();
        assert_matches!(ended, Err(StreamError::Frame(_)));
    }
    let mut client = Client::new(1 << 16);
    client.send(&framed(1, &policy("api", &[]))[..20]).await;
    assert_matches!(client.end().await, Err(StreamError::Truncated));
}

#[tokio::test(start_paused = true)]
async fn the_number_of_forwarded_checks_is_bounded() {
    let mut client = Client::new(64);
    let check = policy("later", &[("ip", "a")]);
    let frames: Vec<u8> = (0..u64::MAX)
        .take(3 * MAX_WAITING)
        .flat_map(|id| framed(id, &check))
        .collect();
    // The node stops reading, so the write cannot finish.
    let sent = timeout(Duration::from_millis(300), client.stream.write_all(&frames)).await;
    assert!(sent.is_err(), "the node must stop reading");
    let started = client.limiter.started.load(Ordering::Relaxed);
    assert_eq!(usize::try_from(started).unwrap(), MAX_WAITING);
    client.limiter.gate.add_permits(1);
    assert!(
        client.next().await.is_some(),
        "and resumes after a response"
    );
}

#[tokio::test]
async fn a_batch_ends_at_its_bounds() {
    let limiter = Arc::new(FakeLimiter::new());
    for (name, started) in [("later", Some(MAX_WAITING)), ("api", None)] {
        let frame = framed(1, &policy(name, &[("ip", "a"), ("api_key", "a")]));
        let (mut output, mut pending) = (Output::default(), Pending::default());
        let batch = Batch::decide(
            &limiter,
            CALLER,
            &frame.repeat(20_000),
            &mut output,
            &mut pending,
        );
        let decided = batch.consumed / frame.len();
        match started {
            Some(started) => assert_eq!(decided, started),
            None => assert!(decided < 20_000, "{decided} were decided"),
        }
        assert!(
            output.bytes.len() < MAX_OUTPUT + 1024,
            "{} bytes wait",
            output.bytes.len()
        );
    }
}

#[tokio::test]
async fn unread_responses_stop_the_reading() {
    let mut client = Client::new(4096);
    let frame = framed(1, &policy("api", &[("api_key", "k")]));
    let frames = frame.repeat(50_000);
    let sent = timeout(Duration::from_millis(300), client.stream.write_all(&frames)).await;
    assert!(sent.is_err(), "the node must stop reading");
    // A response exceeds 16 bytes, so the output bound limits the number of decisions.
    let started = client.limiter.started.load(Ordering::Relaxed);
    assert!(
        started <= (2 * MAX_OUTPUT as u64) / 16,
        "{started} were decided"
    );
    assert!(started >= 10, "{started} were decided");
}

#[test]
fn random_bytes_break_nothing() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let config = ProptestConfig {
        cases: 1000,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let bytes = proptest::collection::vec(any::<u8>(), 0..200);
    let input = (any::<bool>(), bytes);
    let outcome = TestRunner::new(config).run(&input, |(as_frame, bytes)| {
        runtime.block_on(async {
            let mut client = Client::new(1 << 16);
            let sent = if as_frame {
                raw(u32::try_from(9 + bytes.len()).unwrap(), 1, 6, &bytes)
            } else {
                bytes
            };
            client.send(&sent).await;
            client.stream.shutdown().await.unwrap();
            while let Some((_, answer)) = client.next().await {
                drop(answer);
            }
            // The task may return an error, but must not panic.
            let ended = timeout(DEADLINE, client.served).await.unwrap();
            assert!(ended.is_ok(), "{ended:?}");
        });
        Ok(())
    });
    outcome.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_large_frame_without_memory_or_time_is_skipped_and_the_stream_continues() {
    let frame_of = |id, length| {
        let mut bytes = Vec::new();
        let body = |body: &mut Vec<u8>| {
            body.extend(std::iter::repeat_n(0xff, length));
            Ok::<_, ()>(())
        };
        frame::put(&mut bytes, id, body).unwrap();
        bytes
    };
    let (large, small) = (frame_of(1, 100_000), frame_of(2, 100));
    let budget = RequestBudget::new(large.len());
    let [mut slow, mut other] = [(); 2].map(|()| Client::within(1024, budget.clone()));
    // A frame that was read whole is malformed.
    let kind = |(id, fault): (u64, Fault)| (id, fault.kind);
    slow.send(&large[..10_000]).await;
    assert_eq!(kind(other.fault(&large).await), (1, FaultKind::Unavailable));
    assert_eq!(kind(other.fault(&small).await), (2, FaultKind::Malformed));
    tokio::time::sleep(Duration::from_secs(11)).await;
    assert_eq!(
        kind(slow.fault(&large[10_000..]).await),
        (1, FaultKind::Unavailable)
    );
    assert_eq!(kind(slow.fault(&large).await), (1, FaultKind::Malformed));
    assert_eq!(budget.used_bytes(), 0);
    slow.end().await.unwrap();
}

#[tokio::test]
async fn a_withdrawal_rolls_back_the_admissions_that_the_client_has_not_read() {
    let mut client = Client::new(1 << 16);
    let local = policy("default", &[("ip", "a")]);
    let forwarded = policy("later", &[("ip", "a")]);
    let frames = [
        framed(WITHDRAWABLE_ID + 1, &forwarded),
        framed(WITHDRAWABLE_ID + 2, &local),
        framed(WITHDRAWABLE_ID + 3, &local),
        framed(4, &local),
    ];
    client.send(&frames.concat()).await;
    assert_eq!(client.next().await.unwrap().0, WITHDRAWABLE_ID + 2);
    client.withdrawal.set(Withdrawn::After(1)).unwrap();
    client.send(&framed(WITHDRAWABLE_ID + 5, &local)).await;
    client.limiter.gate.add_permits(1);
    client.served.await.unwrap().unwrap();
    assert_eq!(client.limiter.started.load(Ordering::Relaxed), 4);
    assert_eq!(client.limiter.withdrawn.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_reset_rolls_back_the_admissions_that_were_not_written() {
    let mut client = Client::new(1 << 16);
    let frames = [
        framed(WITHDRAWABLE_ID + 1, &policy("later", &[("ip", "a")])),
        framed(WITHDRAWABLE_ID + 2, &policy("default", &[("ip", "a")])),
    ];
    client.send(&frames.concat()).await;
    assert_eq!(client.next().await.unwrap().0, WITHDRAWABLE_ID + 2);
    client.withdrawal.set(Withdrawn::Unwritten).unwrap();
    drop(client.stream);
    client.limiter.gate.add_permits(1);
    drop(client.served.await.unwrap());
    assert_eq!(client.limiter.withdrawn.load(Ordering::Relaxed), 1);
}
