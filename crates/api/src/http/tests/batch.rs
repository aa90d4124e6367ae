//! Batches of whole requests, as `application/http`.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::{Request, header};
use http_body_util::Full;

use super::{TestResponse, Tester};
use crate::{front_end::Origin, http::withdrawal::OnClose};

const CHECK: &str = r#"{"attributes":{"ip":"a"}}"#;
const DESCRIBED: &str = r#"{"peer":"192.0.2.1","method":"GET","target":"/"}"#;

pub(super) fn member(path: &str, body: &str) -> String {
    let length = body.len();
    format!("POST {path} HTTP/1.1\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// Returns the status and the body.
async fn send(tester: &Tester, body: String) -> (u16, String) {
    let request = Request::post("/v1/checks")
        .header(header::CONTENT_TYPE, "application/http; msgtype=request")
        .body(Full::new(Bytes::from(body)));
    let handling = tester
        .http
        .handle(Origin::UNIX_SOCKET, request.unwrap(), OnClose::default());
    let (head, body) = handling.await.into_parts();
    let text = String::from_utf8(body.into_bytes().to_vec()).unwrap();
    (head.status.as_u16(), text)
}

fn split(mut text: &str) -> Vec<TestResponse> {
    let mut responses = Vec::new();
    while !text.is_empty() {
        let mut lines = [httparse::EMPTY_HEADER; 16];
        let mut head = httparse::Response::new(&mut lines);
        let start = head.parse(text.as_bytes()).unwrap().unwrap();
        let mut headers = http::HeaderMap::new();
        for line in head.headers.iter() {
            let name = header::HeaderName::try_from(line.name).unwrap();
            headers.append(name, line.value.try_into().unwrap());
        }
        let length = headers.remove(header::CONTENT_LENGTH).unwrap();
        let (body, rest) = text[start..].split_at(length.to_str().unwrap().parse().unwrap());
        responses.push(TestResponse {
            status: head.code.unwrap().try_into().unwrap(),
            headers,
            text: body.to_owned(),
        });
        text = rest;
    }
    responses
}

#[tokio::test]
async fn each_request_is_answered_and_counted_as_if_it_had_come_alone() {
    let requests = [
        ("/v1/check", CHECK),
        ("/v1/check", r#"{"attributes":"#),
        ("/v1/check-request", DESCRIBED),
        ("/v1/check", r#"{"policy":"nonexistent"}"#),
        ("/v1/check", r#"{"attributes":{"ip":"a"},"cost":1000}"#),
        ("/v1/check-request", "{}"),
        ("/v1/check", CHECK),
    ];
    let batched = Tester::new();
    let body = requests.map(|(path, body)| member(path, body)).concat();
    let (status, text) = send(&batched, body).await;
    assert_eq!(status, 200);
    let responses = split(&text);
    let statuses: Vec<_> = responses.iter().map(|each| each.status.as_u16()).collect();
    assert_eq!(statuses, [200, 400, 200, 404, 429, 400, 200]);

    let single = Tester::new();
    let without_id = |response: &TestResponse| {
        let mut json = response.json();
        json.as_object_mut().unwrap().remove("id");
        (response.status, response.headers.clone(), json)
    };
    for ((path, body), response) in requests.into_iter().zip(&responses) {
        let alone = single.post(path, body).await;
        assert_eq!(without_id(response), without_id(&alone), "{body}");
    }
    let mut counts = Vec::new();
    for tester in [batched, single] {
        let metrics = tester.get("/metrics").await.text;
        let is_count =
            |line: &&str| line.contains("=\"check\"") || line.contains("=\"check_request\"");
        counts.push(
            metrics
                .lines()
                .filter(is_count)
                .collect::<Vec<_>>()
                .join("\n"),
        );
    }
    assert!(counts[0].contains("429"), "{}", counts[0]);
    assert_eq!(counts[0], counts[1]);
}

#[tokio::test]
async fn a_request_that_could_wait_or_needs_another_role_fails_alone() {
    let tester = Tester::new();
    let paths = [
        "/v1/check?max_wait_ms=9",
        "http://node/v1/check?max_wait_ms=9",
        "http://node/v1/refund",
        "/v1/reserve",
        "/v1/refund",
        "/v1/checks",
    ];
    for path in paths {
        let (_, text) = send(&tester, member(path, CHECK) + &member("/v1/check", CHECK)).await;
        let responses = split(&text);
        assert_eq!(responses[0].json()["field"], "path");
        assert_eq!(responses[1].status, 200);
    }
    assert_eq!(tester.limiter.used(), paths.len() as u64);
}

#[tokio::test]
async fn a_request_may_have_an_absolute_target_and_repeat_its_length() {
    let request = member("http://node:7600/v1/check", CHECK);
    let request = request.replacen("\r\n", "\r\nContent-Length: 25\r\n", 1);
    let (_, text) = send(&Tester::new(), request).await;
    assert_eq!(split(&text)[0].status, 200);
}

#[tokio::test]
async fn a_malformed_or_long_batch_decides_nothing() {
    let tester = Tester::new();
    let valid = member("/v1/check", CHECK);
    let with_line = |line: &str| valid.replacen("\r\n", &format!("\r\n{line}\r\n"), 1);
    for (rest, cause) in [
        (
            "POST /v1/check HTTP/1.1\r\n",
            "request 2: the request headers are incomplete",
        ),
        (
            "POST /v1/check HTTP/1.1\r\n\r\n{}",
            "`Content-Length` is missing",
        ),
        (&valid[..valid.len() - 1], "the body is incomplete"),
        (
            &valid.replace("25", &usize::MAX.to_string()),
            "the body is incomplete",
        ),
        (&with_line("Content-Length: 2"), "lines differ"),
        (&with_line("Content-Length: x"), "missing or invalid"),
        (&valid.replace("25", "+25"), "missing or invalid"),
        (
            &with_line("Transfer-Encoding: chunked"),
            "`Transfer-Encoding`",
        ),
        (CHECK, "request 2: invalid token"),
        (&valid.repeat(32), "request 33: too many requests"),
    ] {
        let (status, text) = send(&tester, valid.clone() + rest).await;
        assert!(status == 400 && text.contains(cause), "{text}");
    }
    assert_eq!(tester.limiter.used(), 0);
    let (_, text) = send(&tester, format!("{valid}\r\n").repeat(32)).await;
    assert_eq!(split(&text).len(), 32);
}

#[tokio::test]
async fn forwarded_checks_wait_for_their_owners_at_the_same_time() {
    let tester = Tester::new();
    let later = member("/v1/check", r#"{"policy":"later","attributes":{"ip":"a"}}"#);
    let owners = async {
        while tester.limiter.started.load(Ordering::Relaxed) < 3 {
            tokio::task::yield_now().await;
        }
        tester.limiter.gate.add_permits(3);
    };
    let both = async { tokio::join!(send(&tester, later.repeat(3)), owners) };
    let ((_, text), ()) = tokio::time::timeout(super::sockets::DEADLINE, both)
        .await
        .unwrap();
    assert_eq!(split(&text).len(), 3);
}
