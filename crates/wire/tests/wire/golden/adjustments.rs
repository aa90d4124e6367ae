//! The client messages with receipts, permits and adjustments.

use tollgate_limit::{AdjustedCounter, Nanos, NodeId};
use tollgate_wire::client::{
    self, Check, FaultKind, Pairs, Rejection, Request, Response, read_response,
};

use super::ALLOWED;
use crate::samples::{allowed, decision, hex, rule, unhex};

fn requests<C: Clone>(check: C) -> [(Request<'static, C>, &'static str); 8] {
    let receipt = "id";
    let attributes = Pairs::from_iter([("t", "7")]);
    [
        (
            Request::CheckWithReceipt(check.clone()),
            "01 00 0170 01 016b 0176 03 01",
        ),
        (
            Request::Reserve(check.clone()),
            "02 00 0170 01 016b 0176 03 01",
        ),
        (
            Request::Acquire(check.clone()),
            "03 00 0170 01 016b 0176 03 01",
        ),
        (Request::RefundCost(check), "04 00 0170 01 016b 0176 03 01"),
        (Request::Refund(receipt), "05 026964"),
        (
            Request::Settle {
                receipt,
                cost: Some(9),
                attributes,
            },
            "06 026964 0109 01 0174 0137",
        ),
        (
            Request::Report {
                receipt,
                failed: true,
            },
            "07 026964 01",
        ),
        (Request::Release(receipt), "08 026964"),
    ]
}

#[test]
fn requests_with_receipts() {
    let check = Check::policy("p").attribute("k", "v").cost(3).peek();
    for (request, golden) in requests(&check) {
        let mut body = Vec::new();
        client::put_request(&mut body, &request).unwrap();
        assert_eq!((request.version(), &body), (7, &unhex(golden)));
        assert!(!client::is_unknown_request(&body));
    }
    for (request, golden) in requests(check) {
        let body: &[u8] = unhex(golden).leak();
        assert_eq!(client::read_request(body), Ok(request));
        assert!((0..body.len()).all(|end| client::read_request(&body[..end]).is_err()));
    }
}

#[test]
fn requests_with_durations() {
    fn requests<C: Clone>(check: C) -> [(Request<'static, C>, &'static str); 3] {
        [
            (
                Request::ReserveFor(check.clone(), 7),
                "09 00 0170 00 01 00 07",
            ),
            (
                Request::Pause(check.clone(), None, 7),
                "0a 00 0170 00 01 00 00 07",
            ),
            (
                Request::Pause(check, Some("l"), 7),
                "0a 00 0170 00 01 00 01 016c 07",
            ),
        ]
    }
    let check = Check::policy("p");
    for (request, golden) in requests(&check) {
        let mut body = Vec::new();
        client::put_request(&mut body, &request).unwrap();
        assert_eq!((request.version(), &body), (7, &unhex(golden)));
        assert!(!client::is_unknown_request(&body));
    }
    for (request, golden) in requests(check) {
        assert_eq!(client::read_request(unhex(golden).leak()), Ok(request));
    }
}

#[track_caller]
fn read_golden(body: &[u8], golden: &str) -> Response {
    assert_eq!(hex(body), hex(&unhex(golden)));
    assert!((0..body.len()).all(|end| read_response(&body[..end]).is_err()));
    read_response(body).unwrap().unwrap()
}

#[test]
fn a_receipted_answer_wraps_a_plain_answer() {
    let (mut plain, mut body) = (Vec::new(), Vec::new());
    client::put_decision(&mut plain, &decision()).unwrap();
    client::put_receipted(&mut body, &decision(), "id", Some("p"), None).unwrap();
    let golden = format!(
        "02 026964 010170 {} fd005847f80d000000 fd005847f80d000000",
        hex(&plain)
    );
    let Response::Receipted(read) = read_golden(&body, &golden) else {
        panic!("another response")
    };
    assert_eq!(
        (&*read.receipt, read.permit_id.as_deref()),
        ("id", Some("p"))
    );
    assert_eq!(read.refill_times, [Nanos::from_millis(60_000); 2]);
    assert_eq!(client::read_answer(&plain), Ok(Ok(read.answer)));
}

#[test]
fn the_responses_of_version_8() {
    let (mut plain, mut leased, mut wait) = (Vec::new(), Vec::new(), Vec::new());
    let time = Nanos::new(7);
    client::put_decision(&mut plain, &decision()).unwrap();
    client::put_receipted(&mut leased, &decision(), "id", Some("p"), Some(time)).unwrap();
    let golden = format!(
        "05 026964 0170 07 {} fd005847f80d000000 fd005847f80d000000",
        hex(&plain)
    );
    let Response::Receipted(read) = read_golden(&leased, &golden) else {
        panic!("another response")
    };
    assert_eq!(
        (read.permit_id.as_deref(), read.renewal_interval),
        (Some("p"), Some(time))
    );
    client::put_wait(&mut wait, time).unwrap();
    assert_eq!(read_golden(&wait, "06 07"), Response::Wait(time));
}

#[test]
fn adjusted_and_pending_limits() {
    let limit = |now, node| AdjustedCounter {
        limit: "a".into(),
        rule: rule(),
        now,
        node,
    };
    let mut body = Vec::new();
    client::put_adjusted(
        &mut body,
        &[limit(Some(allowed()), NodeId::new("n1")), limit(None, None)],
    )
    .unwrap();
    let golden = format!("03 02 0161 00 64 01 {ALLOWED} 01026e31 0161 00 64 00 00");
    let Response::Adjusted(read) = read_golden(&body, &golden) else {
        panic!("another response")
    };
    let read: Vec<_> = read
        .iter()
        .map(|it| (it.verdict, it.node.as_deref()))
        .collect();
    assert_eq!(read, [(Some(allowed()), Some("n1")), (None, None)]);
}

#[test]
fn rejections_are_faults_of_new_kinds() {
    for (rejection, kind) in [
        (Rejection::Forbidden, 7),
        (Rejection::UnknownReceipt, 8),
        (Rejection::ReceiptUsed, 9),
    ] {
        let mut body = Vec::new();
        client::put_rejection(&mut body, rejection).unwrap();
        assert_eq!(body[..3], [1, kind, 0]);
        let fault = client::read_answer(&body).unwrap().unwrap_err();
        assert_eq!(fault.kind, FaultKind::Other);
        assert_eq!(
            read_response(&body),
            Ok(Ok(Response::Rejected(rejection, fault)))
        );
    }
}
