//! Tests of the shared state, in virtual time and without a network.

use std::{assert_matches, sync::Arc, time::Duration};

use tokio::time;
use tollgate_limit::{CheckId, Decision};
use tollgate_wire::{
    client::{self, Check, Fault, FaultKind, Request},
    frame,
};

use super::{
    DEFAULT_DEADLINE, Expiry, FAILOVER_TIMEOUT, LONG_TIMEOUT_ID, MAX_SILENCES, MAX_UNSENT,
    PATIENT_ID, Receiver, Shared, UnknownId,
    patient::{MAX_UNANSWERED, MAX_WAIT},
};
use crate::{ClientConfig, Trust, clock, error::CheckError, pending};

const DEADLINE: Duration = Duration::from_millis(100);

fn up(max_in_flight: usize) -> Arc<Shared> {
    let shared = Shared::new(DEADLINE, max_in_flight);
    shared.up(2);
    Arc::new(shared)
}

fn ask(shared: &Shared, name: &str) -> Result<Receiver, CheckError> {
    shared.send(&Request::Check(&Check::policy(name)))
}

fn fault() -> Fault {
    Fault {
        kind: FaultKind::Unavailable,
        field: None,
        message: String::new(),
    }
}

fn ids(bytes: &[u8]) -> Vec<u64> {
    let (mut rest, mut ids) = (bytes, Vec::new());
    while let Some((frame, length)) = frame::split(rest, frame::MAX_CLIENT_FRAME).unwrap() {
        ids.push(frame.id);
        rest = &rest[length..];
    }
    assert!(rest.is_empty());
    ids
}

#[tokio::test(start_paused = true)]
async fn queued_requests_are_sent_in_one_batch() {
    let shared = up(8);
    let ends: Vec<_> = (0..3).map(|_| ask(&shared, "p").unwrap()).collect();
    let mut batch = vec![9];
    shared.take_unsent(&mut batch).await;
    assert_eq!(ids(&batch), [1, 2, 3]);
    // A single call is enough to wake the writer.
    let waiting = tokio::spawn({
        let shared = Arc::clone(&shared);
        async move {
            let mut batch = Vec::new();
            shared.take_unsent(&mut batch).await;
            ids(&batch)
        }
    });
    tokio::task::yield_now().await;
    assert!(!waiting.is_finished());
    let _end = ask(&shared, "p").unwrap();
    let next = time::timeout(DEADLINE, waiting).await;
    assert_eq!(next.unwrap().unwrap(), [4]);
    drop(ends);
}

#[tokio::test(start_paused = true)]
async fn a_call_with_the_default_deadline_tells_the_node_so_and_outlasts_400_ms() {
    let config = ClientConfig::new(
        "test",
        Vec::new(),
        Trust {
            authorities: Vec::new(),
        },
    );
    let shared = Shared::new(config.deadline, 8);
    shared.up(2);
    let mut call = ask(&shared, "p").unwrap();
    assert_eq!(ids(&shared.state.lock().unsent), [LONG_TIMEOUT_ID + 1]);
    time::advance(Duration::from_millis(400)).await;
    assert_matches!(shared.expire(clock::now()), Expiry::At(_));
    assert_eq!(shared.complete(1, Err(fault())), Err(UnknownId));
    assert_eq!(shared.complete(LONG_TIMEOUT_ID + 1, Err(fault())), Ok(()));
    assert_eq!(call.try_recv(), Ok(Err(CheckError::Fault(fault()))));
}

#[tokio::test(start_paused = true)]
async fn the_timer_follows_the_oldest_call() {
    let shared = up(8);
    let start = clock::now();
    assert_eq!(shared.expire(start), Expiry::Idle);
    let mut one = ask(&shared, "p").unwrap();
    time::timeout(DEADLINE, shared.called()).await.unwrap();
    time::advance(Duration::from_millis(30)).await;
    let mut two = ask(&shared, "p").unwrap();
    assert_eq!(shared.expire(clock::now()), Expiry::At(start + DEADLINE));
    time::advance(Duration::from_millis(70)).await;
    let next = Expiry::At(start + Duration::from_millis(130));
    assert_eq!(shared.expire(clock::now()), next);
    let deadline = DEADLINE;
    let late = Err(CheckError::DeadlineExceeded { deadline });
    assert_eq!(one.try_recv(), Ok(late));
    assert!(two.try_recv().is_err());
    // A late response is not a protocol error.
    assert_eq!(shared.complete(1, Err(fault())), Ok(()));
    assert_eq!(shared.complete(2, Err(fault())), Ok(()));
    assert_eq!(two.try_recv(), Ok(Err(CheckError::Fault(fault()))));
    assert_eq!(shared.complete(3, Err(fault())), Err(UnknownId));
}

#[tokio::test(start_paused = true)]
async fn simultaneous_timeouts_count_once() {
    let shared = up(64);
    for silences in 1..=MAX_SILENCES {
        let ends: Vec<_> = (0..20).map(|_| ask(&shared, "p").unwrap()).collect();
        time::advance(DEADLINE).await;
        let silent = shared.expire(clock::now()) == Expiry::Silent;
        assert_eq!(silent, silences == MAX_SILENCES);
        drop(ends);
    }
}

#[tokio::test(start_paused = true)]
async fn any_reply_resets_the_timeout_count() {
    let shared = up(64);
    for call in 1..=2 * u64::from(MAX_SILENCES) {
        let _end = ask(&shared, "p").unwrap();
        time::advance(DEADLINE).await;
        assert_eq!(shared.expire(clock::now()), Expiry::Idle);
        assert_eq!(shared.complete(call, Err(fault())), Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_connection_fails_calls_and_clears_the_buffer() {
    let shared = up(8);
    let mut end = ask(&shared, "p").unwrap();
    let cause: Arc<str> = "cut".into();
    shared.down(&cause);
    let lost = CheckError::ConnectionLost {
        cause: Arc::clone(&cause),
    };
    assert_eq!(end.try_recv(), Ok(Err(lost)));
    let disconnected = CheckError::Disconnected { cause };
    assert_eq!(ask(&shared, "p").unwrap_err(), disconnected);
    shared.up(2);
    let _end = ask(&shared, "p").unwrap();
    let mut batch = Vec::new();
    shared.take_unsent(&mut batch).await;
    // Ids are not reused, so an old response cannot reach a new call.
    assert_eq!(ids(&batch), [2]);
}

#[tokio::test(start_paused = true)]
async fn unsent_bytes_are_bounded() {
    let shared = up(1 << 16);
    let name = "p".repeat(100_000);
    let (mut ends, mut sent) = (Vec::new(), 0);
    let error = loop {
        match ask(&shared, &name) {
            Ok(end) => ends.push(end),
            Err(error) => break error,
        }
        sent += name.len();
        assert!(sent < 2 * MAX_UNSENT);
    };
    assert_eq!(error, CheckError::TooManyInFlight { max: 1 << 16 });
    let mut batch = Vec::new();
    shared.take_unsent(&mut batch).await;
    assert!(ask(&shared, &name).is_ok());
}

#[tokio::test(start_paused = true)]
async fn permits_that_no_caller_receives_are_released() {
    let shared = up(8);
    let acquire = || {
        shared
            .send(&Request::Acquire(&Check::policy("jobs")))
            .unwrap()
    };
    let grant = |id, permit_id| {
        let decision = Decision::new(
            CheckId {
                boot: 1,
                number: id,
            },
            Vec::new(),
        );
        let mut body = Vec::new();
        client::put_receipted(&mut body, &decision, "receipt", Some(permit_id)).unwrap();
        shared
            .complete(id, client::read_response(&body).unwrap())
            .unwrap();
    };
    let _timed_out = acquire();
    time::advance(DEADLINE).await;
    shared.expire(clock::now());
    drop(acquire());
    let release = |id: &str| drop(shared.send(&Request::Release(id)));
    let mut unread = Box::pin(pending::response(acquire(), release));
    assert!(time::timeout(Duration::ZERO, &mut unread).await.is_err());
    let received = pending::response(acquire(), release);
    let mut sent = Vec::new();
    shared.take_unsent(&mut sent).await;

    for (id, permit_id) in (1..).zip(["late", "cancelled", "unread", "received"]) {
        grant(id, permit_id);
    }
    drop(unread);
    received.await.unwrap();

    let mut expected = Vec::new();
    for (id, permit_id) in (5..).zip(["late", "cancelled", "unread"]) {
        let release = Request::Release(permit_id);
        frame::put_versioned(&mut expected, 2, id, |body| {
            client::put_request(body, &release)
        })
        .unwrap();
    }
    time::timeout(DEADLINE, shared.take_unsent(&mut sent))
        .await
        .unwrap();
    assert_eq!(sent, expected);
}

const MAX_SILENCE: Duration = Duration::from_millis(50);

fn ask_patiently(shared: &Shared) -> Result<Receiver, CheckError> {
    shared.send_with(&Request::Check(&Check::policy("p")), Some(MAX_SILENCE))
}

/// Runs the timer until the call ends or the connection must close, and returns how long that took.
async fn wait_for(shared: &Shared, call: &Receiver, mut node: impl FnMut()) -> Duration {
    let start = clock::now();
    while let Expiry::At(tick) = shared.expire(clock::now())
        && call.is_empty()
    {
        node();
        time::sleep_until(tick).await;
    }
    clock::now() - start
}

fn answer_probes(shared: &Shared) {
    let sent = std::mem::take(&mut shared.state.lock().unsent);
    if ids(&sent).contains(&PATIENT_ID) {
        shared.complete(PATIENT_ID, Err(fault())).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_patient_call_waits_while_other_calls_are_answered_and_ends_as_overload() {
    let shared = up(1000);
    let call = ask_patiently(&shared).unwrap();
    let mut id = PATIENT_ID + 1;
    let answer_another_call = || {
        id += 1;
        let _call = ask_patiently(&shared).unwrap();
        shared.complete(id, Err(fault())).unwrap();
    };
    assert_eq!(
        wait_for(&shared, &call, answer_another_call).await,
        MAX_WAIT
    );
    assert_eq!(
        call.await,
        Ok(Err(CheckError::TooManyInFlight { max: 1000 }))
    );
}

#[tokio::test(start_paused = true)]
async fn by_default_a_patient_call_outlasts_400_ms_only_if_the_node_answers_probes() {
    for (answers_probes, expected_ms) in [(false, 100), (true, 500)] {
        let shared = Shared::new(DEFAULT_DEADLINE, 8).with_servers(2);
        shared.up(3);
        let request = Request::Check(&Check::policy("p"));
        let call = shared
            .send_with(&request, Some(shared.max_silence()))
            .unwrap();
        let node = || {
            if answers_probes {
                answer_probes(&shared);
            }
        };
        let start = clock::now();
        tokio::select! {
            biased;
            () = shared.failover_needed() => {}
            waited = wait_for(&shared, &call, node) => panic!("the call ended after {waited:?}"),
        }
        assert_eq!(start.elapsed().as_millis(), expected_ms);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_answers_only_probes_is_down_until_it_answers_a_call() {
    let shared = up(8);
    let call = ask_patiently(&shared).unwrap();
    let waited = wait_for(&shared, &call, || answer_probes(&shared)).await;
    assert_eq!(waited, MAX_UNANSWERED + MAX_SILENCE);
    assert_matches!(call.await, Ok(Err(CheckError::DeadlineExceeded { .. })));
    for _ in 0..3 {
        let error = ask_patiently(&shared).unwrap_err();
        assert_matches!(error, CheckError::DeadlineExceeded { .. });
    }
    assert_eq!(
        ids(&shared.state.lock().unsent),
        [PATIENT_ID, PATIENT_ID + 2]
    );
    shared.complete(PATIENT_ID + 2, Err(fault())).unwrap();
    assert!(ask_patiently(&shared).is_ok());
}

/// How long a call waits until the client wants another node, if that happens before the call ends.
async fn time_to_failover(shared: &Shared, mut node: impl FnMut()) -> Option<u128> {
    let call = ask_patiently(shared).unwrap();
    let start = clock::now();
    tokio::select! {
        biased;
        () = shared.failover_needed() => Some(start.elapsed().as_millis()),
        _ = wait_for(shared, &call, &mut node) => None,
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_node_that_supports_withdrawal_is_left_for_another() {
    for (version, servers, answers_probes, expected) in [
        (3, 2, false, Some(50)),
        (3, 2, true, Some(500)),
        (3, 1, false, None),
        (2, 2, false, None),
        (2, 2, true, None),
    ] {
        let shared = Shared::new(DEADLINE, 8).with_servers(servers);
        shared.up(version);
        let node = || {
            if answers_probes {
                answer_probes(&shared);
            }
        };
        assert_eq!(time_to_failover(&shared, node).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_call_is_not_withdrawn_again() {
    let shared = Shared::new(DEADLINE, 8).with_servers(2);
    shared.disconnect(&"left".into(), true);
    shared.up(3);
    let start = clock::now();
    assert_eq!(time_to_failover(&shared, || {}).await, None);
    assert_eq!(start.elapsed(), FAILOVER_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_silent_node_gets_more_time_the_more_calls_wait() {
    for (waiting, millis) in [(1, 50), (11, 100), (2000, 500)] {
        let shared = up(2000);
        let calls: Vec<_> = (0..waiting)
            .map(|_| ask_patiently(&shared).unwrap())
            .collect();
        assert_eq!(
            wait_for(&shared, &calls[0], || {}).await.as_millis(),
            millis
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_this_process_is_not_silence_and_any_response_ends_an_outage() {
    let shared = up(8);
    let call = ask_patiently(&shared).unwrap();
    time::advance(Duration::from_secs(2)).await;
    assert!(wait_for(&shared, &call, || {}).await > MAX_SILENCE / 2);
    let silent = CheckError::DeadlineExceeded {
        deadline: MAX_SILENCE,
    };
    assert_eq!(ask_patiently(&shared).unwrap_err(), silent);
    assert_eq!(call.await, Ok(Err(silent)));
    shared.complete(PATIENT_ID, Err(fault())).unwrap();
    assert!(ask_patiently(&shared).is_ok());
}
