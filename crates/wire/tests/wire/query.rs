//! Queries and their replies keep their bytes, and those of another release are unknown instead of malformed.

use tollgate_limit::{KeyHash, SharedBucket, TenantShare};
use tollgate_wire::peer::{
    CheckCounts, KeyCounts, LimitChecks, LimitCounts, PeriodSnapshot, Query, QueryReply,
    RefusedKey, Reply, Request, ShadowSnapshot, TrafficSnapshot,
    history::{
        Coverage, Erasure, HistoryFilter, HistoryQuery, HistoryReply, KeyRefusals, Membership,
        RefusalSpan,
    },
    is_unknown_request, put_reply, put_request, read_request,
    sharing::{TenantName, TenantSnapshot},
};

use crate::{
    samples::{hex, unhex},
    sharing::TENANT,
};

const KEY: KeyHash = KeyHash::from_halves(1, 2);
const KEY_COUNTS: &str = "0170 016c 01 016e 01 0161 0162 01 0174 0175 07 08";

fn traffic() -> TrafficSnapshot {
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let (policy, name) = pair("p", "l");
    let key = KeyCounts {
        policy: policy.clone(),
        limit: name.clone(),
        is_block: true,
        name: "n".to_owned(),
        attributes: vec![pair("a", "b")],
        tier: Some(pair("t", "u")),
        checks: 7,
        refused: 8,
    };
    TrafficSnapshot {
        uptime_ms: 1,
        history: vec![CheckCounts::new(7, 8, 9)],
        recent_ms: 2,
        recent: CheckCounts::new(4, 5, 6),
        limits: vec![LimitCounts {
            policy: policy.clone(),
            name: name.clone(),
            recent: CheckCounts::new(1, 2, 3),
            total: CheckCounts::new(4, 5, 6),
        }],
        keys_ms: 3,
        keys: vec![key.clone()],
        period: PeriodSnapshot {
            refused: vec![RefusedKey {
                key,
                idle_ms: 9,
                seen_with: vec![pair("c", "d")],
            }],
            skipped: vec![LimitChecks {
                policy,
                name,
                checks: 3,
            }],
            remote: Vec::new(),
        },
        shadow: None,
    }
}

fn with_shadow(snapshot: TrafficSnapshot) -> QueryReply {
    let shadow = Some(Box::new(ShadowSnapshot {
        would_refuse: snapshot.clone(),
        enforced: Some(snapshot.clone()),
    }));
    QueryReply::Traffic(Box::new(TrafficSnapshot { shadow, ..snapshot }))
}

fn tenants() -> TenantSnapshot {
    let [policy, limit, key_text, tenant_text] = ["p", "l", "", "t"].map(str::to_owned);
    TenantSnapshot {
        shares: vec![TenantShare {
            key: KEY,
            tenant: TENANT,
            millionths: 7,
        }],
        names: vec![TenantName {
            key: KEY,
            tenant: TENANT,
            policy,
            limit,
            key_text,
            tenant_text,
        }],
        buckets: vec![SharedBucket {
            key: KEY,
            units_per_minute: 3,
            capacity: 4,
            remaining: 5,
        }],
        refusals: vec![(KEY, 6)],
    }
}

fn pairs() -> Vec<(String, String)> {
    vec![("c".to_owned(), "d".to_owned())]
}

fn span(from_ms: u64, last_ms: u64, count: u64) -> RefusalSpan {
    let [policy, limit, reason] = ["p", "l", "r"].map(str::to_owned);
    RefusalSpan {
        policy,
        limit,
        reason,
        attributes: pairs(),
        from_ms,
        last_ms,
        count,
    }
}

fn history() -> HistoryReply {
    let membership = Membership {
        joined_ms: 8,
        left_ms: Some(9),
    };
    HistoryReply {
        refusals: vec![span(1, 2, 3)],
        unnamed: Vec::new(),
        counters: [(
            2,
            KeyRefusals {
                count: 3,
                last_ms: 4,
            },
        )]
        .into(),
        coverage: Coverage {
            started_ms: 5,
            dropped_until_ms: 6,
            crashes_ms: vec![7],
            members: [("n".to_owned(), membership)].into(),
        },
    }
}

#[test]
fn joined_spans_keep_their_count_and_fit_a_frame() {
    let minute = |number: u64| span(number * 60_000, number * 60_000 + 59_999, 1);
    let mut spans = Vec::from([3, 0, 1].map(minute));
    RefusalSpan::join(&mut spans, 2);
    assert_eq!(spans, [span(0, 119_999, 2), minute(3)]);

    let mut spans = Vec::from_iter((0..400).map(|number| minute(number * number)));
    for (number, span) in spans.iter_mut().enumerate() {
        span.attributes
            .push(("path".to_owned(), format!("{number:4000}")));
    }
    RefusalSpan::join(&mut spans, RefusalSpan::MAX);
    assert_eq!(spans.iter().map(|span| span.count).sum::<u64>(), 400);
    assert_eq!(
        spans[0].attributes,
        [pairs(), vec![("path".to_owned(), String::new())]].concat()
    );
    let reply = HistoryReply {
        refusals: spans,
        ..history()
    };
    QueryReply::History(Some(Box::new(reply)))
        .put(&mut Vec::new())
        .unwrap();
}

#[test]
fn queries_keep_their_bytes() {
    for (query, golden) in [
        (Query::Health, "0e 02"),
        (Query::Events, "31 01"),
        (Query::Tap("{}".to_owned()), "31 02 027b7d"),
        (
            Query::Traffic {
                step_ms: 5,
                lag_ms: 6,
            },
            "31 03 05 06",
        ),
        (Query::Tenants, "31 04"),
        (
            Query::History(HistoryQuery {
                since_ms: 7,
                filters: vec![HistoryFilter {
                    policy: "p".to_owned(),
                    attributes: pairs(),
                }],
                counters: vec![2],
            }),
            "31 05 07 01 0170 01 0163 0164 01 02",
        ),
        (Query::Erase(pairs()), "31 07 01 0163 0164"),
        (Query::Usage("{}".to_owned()), "31 08 027b7d"),
        (Query::Aliases(vec![KEY]), "31 06 01 01 02"),
    ] {
        let request = Request::Query(query);
        let mut body = Vec::new();
        put_request(&mut body, &request).unwrap();
        assert_eq!((request.version(), &body), (3, &unhex(golden)));
        assert_eq!(read_request(&mut &*body), Ok(request));
    }
}

#[test]
fn replies_keep_their_bytes_and_reject_any_other_length() {
    let snapshot = format!(
        "01 01 070809 02 040506 01 0170 016c 010203 040506 03 01 {KEY_COUNTS} \
         01 {KEY_COUNTS} 09 01 0163 0164 01 0170 016c 03 00"
    );
    for (reply, golden) in [
        (QueryReply::Health("{}".to_owned()), "0e 03 027b7d"),
        (QueryReply::Events("[]".to_owned()), "31 01 025b5d"),
        (QueryReply::Tap("{}".to_owned()), "31 02 027b7d"),
        (
            with_shadow(traffic()),
            &format!("31 03 {snapshot} 01 {snapshot} 00 01 {snapshot} 00"),
        ),
        (
            QueryReply::Tenants(tenants()),
            "31 04 01 0102 0903 07 01 0102 0903 0170 016c 00 0174 01 0102 030405 01 0102 06",
        ),
        (
            QueryReply::History(Some(Box::new(history()))),
            "31 05 01 01 0170 016c 0172 01 0163 0164 010203 00 01 02 0304 0506 0107 01 016e 08 0109",
        ),
        (
            QueryReply::Erase(Erasure {
                removed: 2,
                is_saved: true,
            }),
            "31 07 02 01",
        ),
        (QueryReply::Usage("{}".to_owned()), "31 08 027b7d"),
        (QueryReply::Aliases(vec![(KEY, KEY)]), "31 06 01 0102 0102"),
    ] {
        let mut body = Vec::new();
        reply.clone().put(&mut body).unwrap();
        assert_eq!(hex(&body), hex(&unhex(golden)));
        assert_eq!(QueryReply::read(&body), Ok(Some(reply)));
        assert!((2..body.len()).all(|end| QueryReply::read(&body[..end]).is_err()));
        body.push(0);
        QueryReply::read(&body).unwrap_err();
    }
}

#[test]
fn a_query_of_another_release_gets_a_fault_that_is_no_reply() {
    let of_0_11_0 = [
        "0d 02 00",
        "0e 04",
        "17 00",
        "1e 00 00",
        "1f 00 00",
        "20 00",
        "21 00 05 06",
    ];
    for query in of_0_11_0.into_iter().chain(["31 63"]) {
        assert!(is_unknown_request(&unhex(query)), "{query}");
    }
    let mut fault = Vec::new();
    put_reply(&mut fault, &Reply::Fault("unsupported request".to_owned())).unwrap();
    assert_eq!(QueryReply::read(&fault), Ok(None));
}

#[test]
fn the_keys_of_a_query_are_bounded() {
    for (count, is_valid) in [(Query::MAX_KEYS, true), (Query::MAX_KEYS + 1, false)] {
        let mut body = Vec::new();
        put_request(&mut body, &Request::Query(Query::Aliases(vec![KEY; count]))).unwrap();
        assert_eq!(read_request(&mut &*body).is_ok(), is_valid);
    }
}

#[test]
fn a_shadow_report_that_does_not_fit_is_left_out() {
    let mut snapshot = traffic();
    snapshot.keys[0].name = "n".repeat(400_000);
    let mut body = Vec::new();
    with_shadow(snapshot.clone()).put(&mut body).unwrap();
    assert!(QueryReply::read(&body) == Ok(Some(QueryReply::Traffic(Box::new(snapshot)))));
}

#[test]
fn a_frame_full_of_small_numbers_is_readable() {
    let snapshot = TrafficSnapshot {
        history: vec![CheckCounts::default(); 300_000],
        ..TrafficSnapshot::default()
    };
    let mut body = Vec::new();
    QueryReply::Traffic(Box::new(snapshot))
        .put(&mut body)
        .unwrap();
    assert!(QueryReply::read(&body).is_ok_and(|reply| reply.is_some()));
}
