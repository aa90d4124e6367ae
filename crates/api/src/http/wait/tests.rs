//! `?wait=true` in virtual time.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt as _, future::join_all};
use http::Request;
use http_body_util::Full;
use tokio::{join, time::Instant};
use tollgate_limit::{CheckId, DecidedBy, DecidedCheck, Nanos, Verdict};

use super::{MAX_WAITERS, Waiters};
use crate::{
    fakes::{ALLOWED, REFUSED},
    http::tests::Tester,
};

const CHECK: &str = "{\"policy\":\"api\",\"attributes\":{\"api_key\":\"k\"}}";
const LATER: &str = "{\"policy\":\"later\",\"attributes\":{\"ip\":\"k\"}}";

fn after(millis: u64) -> Verdict {
    Verdict {
        delay: Nanos::from_millis(millis),
        ..ALLOWED
    }
}

#[expect(clippy::disallowed_methods, reason = "a clock that stands still")]
fn now() -> Instant {
    Instant::now()
}

fn since(start: Instant) -> Nanos {
    Nanos::new(u64::try_from(start.elapsed().as_nanos()).unwrap())
}

/// Returns how long the response took and the delay that it reports, in milliseconds.
async fn send(tester: &Tester, query: &str, body: &str) -> (u64, u64) {
    let sent = now();
    let response = tester
        .post(&format!("/v1/check{query}"), body.to_owned())
        .await;
    assert_eq!(response.status, 200);
    let took = u64::try_from(sent.elapsed().as_millis()).unwrap();
    (took, response.json()["delay_ms"].as_u64().unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_response_is_delayed_by_the_decisions_delay() {
    let tester = Tester::new();
    for (delay, waited, left) in [
        (0, 0, 0),
        (1, 1, 0),
        (2500, 2500, 0),
        (5000, 5000, 0),
        (7300, 5000, 2300),
    ] {
        tester
            .checker
            .stub("per-key", after(delay), DecidedBy::Owner);
        assert_eq!(send(&tester, "?wait=true", CHECK).await, (waited, left));
        for query in ["", "?wait=false", "?wait", "?await=true", "?a=b"] {
            assert_eq!(send(&tester, query, CHECK).await, (0, delay), "{query}");
        }
    }
    tester.checker.stub("far", after(700), DecidedBy::Owner);
    tester.checker.gate.add_permits(1);
    assert_eq!(send(&tester, "?a=b&wait=true", LATER).await, (700, 0));
}

#[tokio::test(start_paused = true)]
async fn reported_times_exclude_the_wait() {
    let tester = Tester::new();
    tester
        .checker
        .stub("per-key", after(2500), DecidedBy::Owner);
    let response = tester.post("/v1/check?wait=true", CHECK).await.json();
    assert_eq!(response["reset_after_ms"], 57_500);
    assert_eq!(response["limits"][0]["reset_after_ms"], 57_500);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_does_not_wait() {
    let tester = Tester::new();
    let refused = Verdict {
        delay: Nanos::from_millis(900),
        ..REFUSED
    };
    tester.checker.stub("per-key", refused, DecidedBy::Owner);
    let sent = now();
    let response = tester.post("/v1/check?wait=true", CHECK).await;
    assert_eq!(
        (response.status.as_u16(), sent.elapsed()),
        (429, Duration::ZERO)
    );
}

#[tokio::test]
async fn an_invalid_wait_is_rejected_before_counting() {
    let tester = Tester::new();
    let response = tester.post("/v1/check?wait=yes", CHECK).await;
    assert_eq!(response.status, 400);
    assert_eq!(response.json()["field"], "wait");
    assert_eq!(tester.checker.used(), 0);
}

async fn decision(tester: &Tester) -> DecidedCheck {
    tester
        .checker
        .stub("per-key", after(1000), DecidedBy::Owner);
    let limits = vec![tester.checker.decided("api", "per-key")];
    let id = CheckId { boot: 0, number: 0 };
    std::future::ready(DecidedCheck::new(id, limits)).await
}

#[tokio::test(start_paused = true)]
async fn waiters_beyond_the_bound_are_not_delayed() {
    let (tester, waiters) = (Tester::new(), Waiters::at_most(2));
    let start = now();
    let hold = async || {
        let mut held = decision(&tester).await;
        let longest = Duration::from_secs(5);
        waiters.hold(&mut held, longest, || since(start)).await;
        (start.elapsed().as_millis(), held.delay().ceil_millis())
    };
    let reported = join_all([hold(), hold(), hold()]).await;
    assert_eq!(reported, [(1000, 0), (1000, 0), (0, 1000)]);
    // Permits are returned, even by cancelled waits.
    for _ in 0..4 {
        assert_eq!(hold().now_or_never(), None);
    }
    assert_eq!(hold().await, (2000, 0));
    assert_eq!(Waiters::default().permits.available_permits(), MAX_WAITERS);
}

#[tokio::test(start_paused = true)]
async fn ending_releases_all_waiters_with_their_remaining_delay() {
    let (tester, waiters) = (Tester::new(), Waiters::at_most(2));
    let start = now();
    let hold = async || {
        let mut held = decision(&tester).await;
        let longest = Duration::from_secs(5);
        waiters.hold(&mut held, longest, || since(start)).await;
        (start.elapsed().as_millis(), held.delay().ceil_millis())
    };
    let end = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        waiters.end();
    };
    assert_eq!(join!(hold(), hold(), end), ((300, 700), (300, 700), ()));
    assert_eq!(hold().await, (300, 1000));
}

#[tokio::test(start_paused = true)]
async fn wait_does_not_affect_other_endpoints() {
    let tester = Tester::new();
    let request = Request::get("/v1/check?wait=true");
    let response = tester.send(request.body(Full::<Bytes>::default()).unwrap());
    assert_eq!(response.await.status, 405);
}
