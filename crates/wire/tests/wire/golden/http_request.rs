//! The messages that describe an HTTP request.

use tollgate_wire::client::{self, Check, HttpRequest, HttpResponse, Request, Response};

use crate::samples::unhex;

/// A check and its HTTP request.
const REQUEST: &str = "00 0170 01 016b 0176 03 00 \
    033a3a31 03474554 012f 04610a620a 043a3a320a 08686561643d676574 07";
const RESPONSE: &str = "04 fbad01 04610a620a 027b7d 01";
/// The receipt `id`, and an admission without limits.
const DECISION: &str = "02 026964 00 00 01 02 01 00";

#[test]
fn the_request_with_some_fields() {
    let check = Check::policy("p").attribute("k", "v").cost(3);
    let http = Box::new(HttpRequest {
        peer: "::1",
        method: "GET",
        target: "/",
        headers: "a\nb\n",
        trusted_proxies: "::2\n",
        reading: "head=get",
        unchecked: 7,
    });
    let partial = client::PartialRequest {
        fields: "*",
        states_proxies: true,
    };
    let request = Request::PartialHttp(&check, http.clone(), partial, None);
    let mut body = Vec::new();
    client::put_request(&mut body, &request).unwrap();
    assert_eq!(
        (request.version(), &body),
        (7, &unhex(&format!("0f {REQUEST} 012a 01 00")))
    );
    let body: &[u8] = body.leak();
    assert_eq!(
        client::read_request(body),
        Ok(Request::PartialHttp(check, http, partial, None))
    );
    assert!((0..body.len()).all(|end| client::read_request(&body[..end]).is_err()));
}

#[test]
fn the_refund_of_some_limits() {
    let request = Request::RefundLimits("id", "a\n");
    let mut body = Vec::new();
    client::put_request(&mut body, &request).unwrap();
    assert_eq!((request.version(), &body), (7, &unhex("0e 026964 02610a")));
    assert!(!client::is_unknown_request(&body));
}

#[test]
fn the_requests_of_version_8() {
    let body = unhex(&format!("10 {REQUEST} 012a 01 00 03612062 01 0207"));
    let read = client::read_request(&body).unwrap();
    let Request::DeclaredHttp(check, http, partial, None, declared) = read else {
        panic!("{read:?}");
    };
    assert_eq!(
        (declared.charged, declared.renews, declared.wait),
        ("a b", true, client::Wait::For(7))
    );
    let mut acquire = Vec::new();
    client::put_check(&mut acquire, &check).unwrap();
    acquire[0] = 0x12;
    for (request, golden) in [
        (
            Request::DeclaredHttp(&check, http, partial, None, declared),
            &body[..],
        ),
        (Request::Probe, &[0x11]),
        (Request::AcquireLease(&check), &acquire),
        (Request::Renew("p\n"), &[0x13, 2, b'p', b'\n']),
        (Request::Cancel, &[0x14]),
    ] {
        let mut written = Vec::new();
        client::put_request(&mut written, &request).unwrap();
        assert_eq!((request.version(), &written[..]), (8, golden));
        assert!(!client::is_unknown_request(golden));
    }
    for unknown in [11, 12, 13, 21] {
        assert!(client::is_unknown_request(&[unknown]));
    }
}

#[test]
fn the_response() {
    let response = HttpResponse {
        status: 429,
        headers: "a\nb\n".to_owned(),
        refusal: "{}".to_owned(),
        counts_failures: true,
    };
    let mut body = Vec::new();
    client::put_http_response(&mut body, &response).unwrap();
    assert_eq!(body, unhex(RESPONSE));
    for (decision, receipt) in [("", None), (DECISION, Some("id"))] {
        let body = unhex(&format!("{RESPONSE} {decision}"));
        let Ok(Ok(Response::Http(answer))) = client::read_response(&body) else {
            panic!("not an HTTP answer");
        };
        assert_eq!(answer.response, response);
        assert_eq!(
            answer.decision.map(|decision| decision.receipt).as_deref(),
            receipt
        );
    }
    assert!(client::read_response(&body.repeat(2)).is_err());
}
