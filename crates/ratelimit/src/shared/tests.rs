//! Tests of the shared state, in virtual time and without a network.

use std::{assert_matches, sync::Arc, time::Duration};

use tokio::time;
use tollgate_limit::{CheckId, Decision};
use tollgate_wire::{
    client::{
        self, Check, Declarations, Fault, FaultKind, HttpRequest, InlineLimit, PartialRequest,
        Request, Response, Wait,
    },
    frame,
};

use super::{
    Expiry, LONG_TIMEOUT_ID, MAX_SILENCES, MAX_UNSENT, PATIENT_ID, Receiver, Shared, UnknownId,
    patient::{MAX_WAIT, MIN_TIMEOUT},
};
use crate::{ClientConfig, Trust, clock, error::CheckError, pending};

const DEADLINE: Duration = Duration::from_millis(100);

fn up(max_in_flight: usize) -> Arc<Shared> {
    let shared = Shared::new(DEADLINE, max_in_flight, Arc::default());
    shared.connect(7);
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
    let shared = Shared::new(config.deadline, 8, Arc::default());
    shared.connect(7);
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
    shared.disconnect(&cause);
    let lost = CheckError::ConnectionLost {
        cause: Arc::clone(&cause),
    };
    assert_eq!(end.try_recv(), Ok(Err(lost)));
    let disconnected = CheckError::Disconnected { cause };
    shared.connect(7);
    assert_eq!(ask(&shared, "p").unwrap_err(), disconnected);
    answer_probes(&shared, Err(fault()));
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
        client::put_receipted(&mut body, &decision, "receipt", Some(permit_id), None).unwrap();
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
        frame::put_versioned(&mut expected, 7, id, |body| {
            client::put_request(body, &release)
        })
        .unwrap();
    }
    time::timeout(DEADLINE, shared.take_unsent(&mut sent))
        .await
        .unwrap();
    assert_eq!(sent, expected);
}

fn ask_patiently(shared: &Shared) -> Result<Receiver, CheckError> {
    shared.send_with(&Request::Check(&Check::policy("p")), true)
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

fn answer_probes(shared: &Shared, response: Result<Response, Fault>) {
    let sent = std::mem::take(&mut shared.state.lock().unsent);
    if ids(&sent).contains(&PATIENT_ID) {
        shared.complete(PATIENT_ID, response).unwrap();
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
async fn a_single_call_waits_behind_a_backlog_and_ends_as_overload() {
    let shared = up(8);
    let call = ask_patiently(&shared).unwrap();
    let report_backlog = || answer_probes(&shared, Err(fault()));
    assert_eq!(wait_for(&shared, &call, report_backlog).await, MAX_WAIT);
    assert_eq!(call.await, Ok(Err(CheckError::TooManyInFlight { max: 8 })));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_backlog_gets_one_timeout_and_rests_for_two() {
    let shared = up(8);
    let call = ask_patiently(&shared).unwrap();
    let deny_backlog = || answer_probes(&shared, Ok(Response::Adjusted(Vec::new())));
    assert_eq!(wait_for(&shared, &call, deny_backlog).await, MIN_TIMEOUT);
    shared.disconnect(&"stalled".into());
    assert_matches!(call.await, Ok(Err(CheckError::DeadlineExceeded { .. })));
    shared.connect(8);
    deny_backlog();
    assert!(shared.require_up(false).is_ok());
    for is_up in [false, true] {
        time::advance(MIN_TIMEOUT).await;
        assert_eq!(shared.require_up(true).is_ok(), is_up);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_this_process_is_not_silence_and_a_probe_ends_an_outage() {
    let shared = up(8);
    let call = ask_patiently(&shared).unwrap();
    time::advance(Duration::from_secs(2)).await;
    assert!(wait_for(&shared, &call, || {}).await > MIN_TIMEOUT / 2);
    shared.disconnect(&"silent".into());
    shared.connect(8);
    let down = shared.require_up(true).unwrap_err();
    assert_eq!(down.expected_until, Some(clock::now() + MIN_TIMEOUT));
    answer_probes(&shared, Ok(Response::Adjusted(Vec::new())));
    assert!(shared.require_up(true).is_ok());
}

fn described<'a>(check: &'a Check<'a>, wait: Wait) -> Request<'a, &'a Check<'a>> {
    let http = HttpRequest {
        peer: "",
        method: "",
        target: "",
        headers: "",
        trusted_proxies: "",
        reading: "",
        unchecked: 0,
    };
    let partial = PartialRequest {
        fields: "",
        states_proxies: false,
    };
    let declared = Declarations {
        wait,
        ..Declarations::default()
    };
    Request::DeclaredHttp(check, Box::new(http), partial, None, declared)
}

/// The id and the request of the one frame that is unsent.
fn sent_request(shared: &Shared) -> (u64, Request<'static, Check<'static>>) {
    let bytes = std::mem::take(&mut shared.state.lock().unsent).leak();
    let (frame, length) = frame::split(bytes, frame::MAX_CLIENT_FRAME)
        .unwrap()
        .unwrap();
    assert_eq!(length, bytes.len());
    (frame.id, client::read_request(frame.body).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_waiter_is_no_evidence_against_its_node_and_is_cancelled_once() {
    let shared = up(8);
    shared.connect(8);
    let check = Check::policy("p");
    let wait = || {
        shared
            .enqueue(&described(&check, Wait::For(1)), true)
            .unwrap()
    };
    let (id, call) = wait();
    assert_eq!(sent_request(&shared).0, id);
    time::advance(MAX_WAIT * 2).await;
    assert_eq!(
        (shared.expire(clock::now()), call.is_empty()),
        (Expiry::Idle, true)
    );
    assert_eq!(ids(&shared.cancellations()), [id]);
    shared.cancel(id);
    shared.cancel(id);
    assert_eq!(sent_request(&shared), (id, Request::Cancel));
    assert_eq!(shared.complete(id, Err(fault())), Ok(()));
    assert_eq!(shared.complete(id + 1, Err(fault())), Err(UnknownId));
    let (_, call) = wait();
    shared.disconnect(&"lost".into());
    assert_matches!(call.await, Ok(Err(CheckError::ConnectionLost { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_node_of_version_7_gets_no_declaration_and_a_ttl() {
    let shared = up(8);
    shared.connect(7);
    let check = Check::inline(InlineLimit::permits("jobs", 2));
    let older = Check::inline(InlineLimit::concurrency(
        "jobs",
        2,
        Duration::from_secs(600),
    ));
    let _call = shared.send(&Request::AcquireLease(&check)).unwrap();
    assert_eq!(sent_request(&shared).1, Request::Acquire(older.clone()));
    let (id, _call) = shared
        .enqueue(&described(&check, Wait::For(1)), true)
        .unwrap();
    shared.cancel(id);
    assert_matches!(sent_request(&shared).1, Request::PartialHttp(sent, ..) if sent == older);
}
