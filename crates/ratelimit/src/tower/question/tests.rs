//! Tests of the checks built from ordinary and hostile requests.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderName, HeaderValue, Request, request::Parts};
use proptest::prelude::*;
use tollgate_limit::{Attributes, MAX_UNITS, MAX_VALUE_LENGTH, Repeated};

use super::{Description, DescriptionError, Question};
use crate::{Check, Pairs, Subject};

fn head(request: http::request::Builder) -> Parts {
    request.body(()).unwrap().into_parts().0
}

/// Policy and attributes of a check, as text.
fn contents(check: &Check<'_>) -> (String, Vec<(String, String)>) {
    let Subject::Policy { name, attributes } = &check.subject else {
        panic!("not of a policy: {check:?}");
    };
    let pairs = attributes.iter();
    let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
    (name.clone().into_owned(), pairs.collect())
}

fn pairs(all: &[(&str, &str)]) -> Vec<(String, String)> {
    let all = all.iter();
    all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect()
}

/// Returns `value` as an attribute, and asserts that a node would accept it.
fn fitted(value: &str) -> String {
    let value = value.to_owned();
    let question = Question::from_fn(move |_| Check {
        subject: Subject::Policy {
            name: "p".into(),
            attributes: Pairs::from_iter([("it", value.clone())]),
        },
        cost: 1,
        peek: false,
    });
    let parts = head(Request::get("/"));
    let (_, mut all) = contents(&question.check(&parts));
    let (name, value) = all.remove(0);
    let taken = Attributes::new().insert(name, value.clone());
    assert_eq!(taken, Ok(()), "{value:?}");
    value
}

#[test]
fn the_default_check_has_method_path_and_host() {
    let question = Question::default();
    let parts = head(Request::post("/v1/a%20b?q=secret").header("host", "Shop.Example.:8443"));
    let check = question.check(&parts);
    assert_eq!((check.cost, check.peek), (1, false));
    let expected = pairs(&[
        ("method", "POST"),
        ("path", "/v1/a%20b"),
        ("host", "shop.example"),
    ]);
    assert_eq!(contents(&check), ("default".to_owned(), expected));
}

#[test]
fn the_target_host_overrides_the_host_header() {
    let question = Question::default();
    let parts = head(Request::get("http://A.example:80/x").header("host", "b.example"));
    let (_, all) = contents(&question.check(&parts));
    assert!(all.contains(&("host".to_owned(), "a.example".to_owned())));
    let parts = head(Request::get("/x"));
    let (_, all) = contents(&question.check(&parts));
    assert_eq!(all, pairs(&[("method", "GET"), ("path", "/x")]));
}

#[test]
fn a_missing_peer_address_is_logged_once() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(file.reopen().unwrap());
    // With only one dispatcher, tracing asks the first thread that logs a line, and may disable it for all threads.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _default = tracing::subscriber::set_default(subscriber.finish());
    let question = Question::from(Description::new("api").with_peer(|_| None));
    for _ in 0..2 {
        drop(question.check(&head(Request::get("/"))));
    }
    let log = std::fs::read_to_string(file).unwrap();
    assert_eq!(log.matches("no peer address").count(), 1, "{log}");
}

#[test]
fn a_description_sends_the_chosen_attributes() {
    let chosen = ["x-api-key", "X-Absent", "x-api-key"].map(|it| it.parse::<HeaderName>().unwrap());
    let question = Question::from(
        Description::new("api")
            .with_headers(chosen)
            .unwrap()
            .with_peer(|extensions| Some(extensions.get::<SocketAddr>()?.ip()))
            .with_cost(|request| if request.method == "GET" { 3 } else { u64::MAX }),
    );
    let mut parts = head(
        Request::get("/")
            .header("x-api-key", "k1")
            .header("x-api-key", "k2"),
    );
    let mapped: IpAddr = "::ffff:203.0.113.7".parse().unwrap();
    parts.extensions.insert(SocketAddr::new(mapped, 1));
    let check = question.check(&parts);
    assert_eq!(check.cost, 3);
    let expected = pairs(&[
        ("ip", "203.0.113.7"),
        ("method", "GET"),
        ("path", "/"),
        ("header.x-api-key", "k1"),
    ]);
    assert_eq!(contents(&check), ("api".to_owned(), expected));
    let parts = head(Request::post("/"));
    assert_eq!(question.check(&parts).cost, MAX_UNITS);
}

#[test]
fn requests_are_normalised_as_in_forward_auth() {
    let description = Description::default()
        .with_headers([http::header::AUTHORIZATION])
        .unwrap();
    let description = description
        .with_query(["k"])
        .unwrap()
        .with_cookies(["id"])
        .unwrap();
    let request = Request::get("/x/..//%61%2fb?k=%31").header("authorization", "bearer  K");
    let parts = head(request.header("cookie", &b"other=\xff; id=7"[..]));
    let expected = pairs(&[
        ("method", "GET"),
        ("path", "/a%2Fb"),
        ("ambiguous_path", "/a/b"),
        ("header.authorization", "Bearer K"),
        ("query.k", "1"),
        ("cookie.id", "7"),
    ]);
    assert_eq!(contents(&description.check(&parts)).1, expected);
    assert_eq!(
        contents(&description.with_raw_path().check(&parts)).1[1].1,
        "/x/..//%61%2fb"
    );
}

#[test]
fn with_repeated_selects_the_value_of_a_header_parameter_and_cookie() {
    let description = Description::default()
        .with_headers([HeaderName::from_static("x-tenant")])
        .unwrap();
    let description = description.with_query(["k"]).unwrap();
    let description = description.with_cookies(["id"]).unwrap();
    let request = Request::get("/?k=a&k=b").header("cookie", "id=a; id=b");
    let parts = head(request.header("x-tenant", "a").header("x-tenant", "b"));
    let with = |repeated| description.clone().with_repeated(repeated);
    for (description, value) in [
        (description.clone(), "a"),
        (with(Repeated::First), "a"),
        (with(Repeated::Last), "b"),
        (with(Repeated::Join), "a, b"),
    ] {
        let expected = pairs(&[
            ("method", "GET"),
            ("path", "/"),
            ("header.x-tenant", value),
            ("query.k", value),
            ("cookie.id", value),
        ]);
        assert_eq!(contents(&description.check(&parts)).1, expected);
    }
}

#[test]
fn headers_beyond_the_bounds_of_a_check_are_rejected() {
    let names =
        |count: usize| (0..count).map(|it| HeaderName::try_from(format!("x-{it}")).unwrap());
    assert!(Description::default().with_headers(names(60)).is_ok());
    let error = Description::default().with_headers(names(61)).unwrap_err();
    assert_eq!(error, DescriptionError::TooManyHeaders);
    assert_eq!(error.to_string(), "headers: choose at most 60");
    let long = |length: usize| HeaderName::try_from("x".repeat(length)).unwrap();
    assert!(Description::default().with_headers([long(121)]).is_ok());
    let error = Description::default().with_headers([long(122)]);
    assert!(error.unwrap_err().to_string().ends_with("121 bytes"));
}

#[test]
fn long_values_keep_their_ends_and_stay_distinct() {
    let exact = "é".repeat(MAX_VALUE_LENGTH / 2);
    assert_eq!(fitted(&exact), exact);
    let one = format!("/api/{}1{}.php", "x".repeat(1000), "é".repeat(1000));
    let two = one.replace('1', "2");
    assert!(fitted(&one).starts_with("/api/x") && fitted(&one).ends_with(".php"));
    assert_ne!(fitted(&one), fitted(&two));
    assert_eq!(fitted(&one), fitted(&one));
}

#[test]
fn control_characters_are_removed_and_values_stay_distinct() {
    let all = ["ab", "a\tb", "a\u{85}b", "a\t\tb"].map(fitted);
    assert_eq!(all[0], "ab");
    for (place, one) in all.iter().enumerate() {
        assert!(all[..place].iter().all(|other| other != one), "{all:?}");
    }
}

#[test]
fn non_utf8_values_stay_distinct() {
    let chosen = [HeaderName::from_static("x")];
    let question = Question::from(Description::default().with_headers(chosen).unwrap());
    let [one, two] = [b"\xff", b"\xfe"].map(|bytes| {
        let value = HeaderValue::from_bytes(bytes).unwrap();
        contents(&question.check(&head(Request::get("/").header("x", value)))).1
    });
    assert_ne!(one, two);
}

proptest! {
    #[test]
    fn any_value_becomes_a_valid_attribute(value in "(\\PC|\\p{Cc}){0,2000}") {
        fitted(&value);
    }

    #[test]
    fn a_valid_value_is_unchanged(value in "\\PC{0,200}") {
        prop_assert_eq!(fitted(&value), value);
    }
}
