//! Golden bytes of every message, both ways. If one of these tests fails, the layout has changed:
//! that needs a new version byte, not new bytes here.

mod adjustments;
mod clients;
mod http_request;
mod replica;

use std::num::NonZeroU64;

use tollgate_limit::{
    Algorithm, Alignment, CalendarUnit, DecidedBy, FixedWindow, Lease, MAX_UNITS, Mode, Nanos,
    Outcome, PeriodStart, Reason, Rule, TimeZone, TraceContext, Verdict, Window,
};
use tollgate_wire::{
    decode_gossip, encode_gossip, frame,
    identity::{BootId, Identity, Phase},
    peer::{
        Attribution, CheckHead, Hello, Reply, Request, Route, Verdicts, put_check, put_reply,
        put_request, put_verdicts, read_peer_request, read_reply, read_request, read_verdict,
    },
};

use crate::samples::{
    CHANGES, algorithms, allowed, attribution, hex, identity, peer_adjustment, peer_request,
    refused, rule_on_all_terms, unhex,
};

const ASK: &str = "03 fd0807060504030201 fd1817161514131211 07";
const ALLOWED: &str = "00 01 63 0100 fc40420f00 fc80841e00 03 04";
const REFUSED: &str = "02 05 06 00 07 08 09 0a";
const IDENTITY: &str = "02 6e31 fbbbaa fd0068e5cf8b010000 00 0a000001 fbb11d \
    01 00000000000000000000000000000001 fbb01d 02 01 01 01 02 feff";

#[track_caller]
fn request(request: &Request, golden: &str) {
    let mut body = Vec::new();
    put_request(&mut body, request).unwrap();
    assert_eq!(hex(&body), hex(&unhex(golden)), "{request:?}");
    assert_eq!(read_request(&mut &*unhex(golden)).as_ref(), Ok(request));
}

#[track_caller]
fn reply(reply: &Reply, golden: &str) {
    let mut body = Vec::new();
    put_reply(&mut body, reply).unwrap();
    assert_eq!(hex(&body), hex(&unhex(golden)), "{reply:?}");
    assert_eq!(read_reply(&mut &*unhex(golden)).as_ref(), Ok(reply));
}

#[test]
fn frames() {
    let mut bytes = vec![0xee];
    frame::put(&mut bytes, 0x0102_0304_0506_0708, |body| {
        body.extend_from_slice(b"abc");
        Ok::<(), ()>(())
    })
    .unwrap();
    assert_eq!(hex(&bytes), "ee0c000000010807060504030201616263");
    let bytes = unhex("0c000000 01 0807060504030201 616263 ff");
    let (frame, length) = frame::split(&bytes, frame::MAX_PEER_FRAME)
        .unwrap()
        .unwrap();
    assert_eq!(
        (frame.version, frame.id, frame.body, length),
        (1, 0x0102_0304_0506_0708, &b"abc"[..], 16)
    );
}

#[test]
fn peer_requests() {
    let hello = Hello {
        cluster: "prod".to_owned(),
        cluster_fingerprint: 251,
        node: "n1".to_owned(),
        boot: BootId(250),
        link: 3,
    };
    request(
        &Request::Hello(hello),
        "00 04 70726f64 fbfb00 02 6e31 fa 03",
    );
    request(&Request::Read(peer_request()), &format!("04 {ASK}"));
    request(&Request::Ping, "05");
    request(&Request::Follow, "08");
    request(&Request::Throttled, "2f");
    request(
        &Request::Reset(tollgate_limit::KeyHash::from_halves(1, 2)),
        "30 01 02",
    );
    let trace = TraceContext {
        trace: *b"sixteen of bytes",
        span: NonZeroU64::MIN,
    };
    request(
        &Request::Trace(trace),
        "0a 7369787465656e206f66206279746573 01",
    );
}

#[track_caller]
fn shape(rule: Rule, golden: &str) {
    request(
        &Request::Shape { number: 1, rule },
        &format!("01 01 {golden}"),
    );
}

#[test]
fn a_window_with_an_overdraft_is_a_version_1_rule_that_no_policy_has() {
    const ENDLESS: &str = "02 fd0000000000002000 fd005847f80d000000";
    let minute = Window::new(Nanos::from_millis(60_000)).unwrap();
    for (limit, golden) in [(0, "01"), (100, "65"), (u32::MAX, "fd0000000001000000")] {
        shape(
            Rule::with_overdraft(limit, minute),
            &format!("{ENDLESS} {golden} 00 00"),
        );
    }
    let native = Rule::new(Algorithm::FixedWindow(FixedWindow::new(
        MAX_UNITS,
        Alignment::Epoch(minute),
    )));
    for (set_aside, golden) in [(0, "00"), (1 << 33, "fd0000000002000000")] {
        shape(
            Rule {
                set_aside,
                ..native
            },
            &format!("{ENDLESS} {golden} 00 00"),
        );
    }
}

#[test]
fn rules() {
    let golden = [
        "00 64 fd005847f80d000000 0a 01",
        "01 64 fd005847f80d000000",
        "02 64 fd005847f80d000000",
        "03 64 03 0d 4575726f70652f4265726c696e",
        "04 64 fd005847f80d000000 c8",
        "05 64 fd005847f80d000000 32",
        "06 64 fd005847f80d000000",
    ];
    // Nothing set aside, enforced, no ban.
    for (algorithm, golden) in algorithms().into_iter().zip(golden) {
        shape(Rule::new(algorithm), &format!("{golden} 00 00 00"));
    }
    shape(
        rule_on_all_terms(),
        &format!(
            "{} 14 01 01 fd005847f80d000000 fbd007 fd00b08ef01b000000",
            golden[0]
        ),
    );
    let [.., permits] = algorithms();
    for (lease, ends_at_ttl) in [(Lease::Unbounded, "00"), (Lease::UntilTtl, "01")] {
        let rule = Rule {
            lease: Some(lease),
            ..Rule::new(permits)
        };
        shape(
            rule,
            &format!("0a 64 fd005847f80d000000 {ends_at_ttl} 00 00 00"),
        );
    }
    // One tier of a bucket whose largest tier holds 300. Other algorithms do not encode a ceiling.
    let tiered = |algorithm: Algorithm| Rule::new(algorithm.with_ceiling(300));
    let window = "fd005847f80d000000";
    let [_, _, _, _, token, leaky, _] = algorithms();
    shape(tiered(token), &format!("07 64 {window} c8 fb2c01 00 00 00"));
    shape(tiered(leaky), &format!("08 64 {window} 32 fb2c01 00 00 00"));
    for (code, unit) in CalendarUnit::ALL.into_iter().enumerate() {
        let algorithm = Algorithm::FixedWindow(FixedWindow::new(
            1,
            Alignment::Calendar(unit, TimeZone::utc()),
        ));
        shape(
            Rule::new(algorithm),
            &format!("03 01 {code:02x} 03 555443 00 00 00"),
        );
    }
    let start = PeriodStart::parse("15 09:30", CalendarUnit::Month, TimeZone::utc()).unwrap();
    let billing = Algorithm::FixedWindow(FixedWindow::new(
        1,
        Alignment::Calendar(
            CalendarUnit::Month,
            TimeZone::utc().with_period_start(start),
        ),
    ));
    shape(Rule::new(billing), "09 01 03 03 555443 000e091e00 00 00 00");
}

#[test]
fn changes_of_counters() {
    let golden = [
        "00 fc70110100 fb2c01",
        "01",
        "02",
        "03",
        "04",
        "05 fc70110100",
        "06 fc70110100 fb2c01",
    ];
    for (change, golden) in CHANGES.into_iter().zip(golden) {
        request(
            &Request::Adjust(peer_adjustment(change)),
            &format!("03 fb2c01 {ASK} {golden}"),
        );
    }
}

#[test]
fn a_check_between_peers() {
    let head = CheckHead {
        budget_micros: 20_000,
        mode: Mode::Peek,
        is_provisional: false,
        requests: 2,
        route: Route::Owner,
    };
    check(head, &format!("02 fb204e 01 02 {ASK} {ASK}"));
    let consuming = CheckHead {
        mode: Mode::Consume,
        ..head
    };
    check(consuming, &format!("02 fb204e 00 02 {ASK} {ASK}"));
    let provisional = CheckHead {
        is_provisional: true,
        ..consuming
    };
    check(provisional, &format!("02 fb204e 02 02 {ASK} {ASK}"));
    let (link, number) = (3, 300);
    let standby = CheckHead {
        route: Route::Standby { link, number },
        ..head
    };
    check(standby, &format!("06 fb204e 01 02 03 fb2c01 {ASK} {ASK}"));
    let boot = BootId(250);
    let relayed = CheckHead {
        route: Route::Relayed { boot, link, number },
        ..head
    };
    check(
        relayed,
        &format!("07 fb204e 01 02 fa 03 fb2c01 {ASK} {ASK}"),
    );
}

#[track_caller]
fn check(head: CheckHead, golden: &str) {
    let mut body = Vec::new();
    put_check(&mut body, &head, [peer_request(), peer_request()]).unwrap();
    assert_eq!(hex(&body), hex(&unhex(golden)));
    let body = &mut &*body;
    assert_eq!(read_request(body), Ok(Request::Check(head)));
    assert_eq!(read_peer_request(body), Ok(peer_request()));
    assert_eq!(read_peer_request(body), Ok(peer_request()));
    assert!(body.is_empty());
}

#[test]
fn peer_replies() {
    reply(&Reply::NotOwner { placement: 9 }, "01 09");
    reply(&Reply::TooLate, "02");
    reply(&Reply::NoAnswer, "08");
    reply(&Reply::Done, "03");
    reply(&Reply::Counter(None), "04 00");
    reply(
        &Reply::Counter(Some(refused())),
        &format!("04 01 {REFUSED}"),
    );
    let pong = Reply::Pong {
        placement: 9,
        policies: 8,
    };
    reply(&pong, "05 09 08");
    reply(&Reply::Fault("no".to_owned()), "06 02 6e6f");
}

#[test]
fn verdicts_between_peers() {
    verdicts(None, &format!("00 02 {ALLOWED} {REFUSED}"));
    verdicts(
        Some(attribution()),
        &format!("07 02 02 6e31 fbbbaa 01 01 00 00 {ALLOWED} {REFUSED}"),
    );
    let owner = Attribution {
        by: DecidedBy::Owner,
        degraded: false,
        repeated: true,
        ..attribution()
    };
    verdicts(
        Some(owner.clone()),
        &format!("07 02 02 6e31 fbbbaa 00 00 01 00 {ALLOWED} {REFUSED}"),
    );
    let provisional = Attribution {
        repeated: false,
        provisional: true,
        ..owner
    };
    verdicts(
        Some(provisional),
        &format!("07 02 02 6e31 fbbbaa 00 00 00 01 {ALLOWED} {REFUSED}"),
    );
}

#[track_caller]
fn verdicts(attribution: Option<Attribution>, golden: &str) {
    let mut body = Vec::new();
    put_verdicts(&mut body, attribution.as_ref(), &[allowed(), refused()]).unwrap();
    assert_eq!(hex(&body), hex(&unhex(golden)));
    let body = &mut &*body;
    let head = Verdicts {
        count: 2,
        attribution,
    };
    assert_eq!(read_reply(body), Ok(Reply::Verdicts(head)));
    assert_eq!(read_verdict(body), Ok(allowed()));
    assert_eq!(read_verdict(body), Ok(refused()));
    assert!(body.is_empty());
}

#[test]
fn outcomes() {
    let outcomes = [
        Outcome::Allow,
        Outcome::Refuse(Reason::LimitExceeded),
        Outcome::Refuse(Reason::CostExceedsLimit),
        Outcome::Refuse(Reason::LimitIsZero),
        Outcome::Refuse(Reason::Undecided),
        Outcome::Refuse(Reason::QueueFull),
        Outcome::Refuse(Reason::SetAside),
        Outcome::Refuse(Reason::Banned),
    ];
    for (code, outcome) in (0_u8..).zip(outcomes) {
        let verdict = Verdict {
            outcome,
            ..refused()
        };
        let golden = REFUSED.replacen("02", &format!("{code:02x}"), 1);
        reply(&Reply::Counter(Some(verdict)), &format!("04 01 {golden}"));
    }
}

#[test]
fn identities_in_gossip() {
    let mut packet = Vec::new();
    encode_gossip(&identity(), &mut packet).unwrap();
    assert_eq!(hex(&packet), hex(&unhex(IDENTITY)));
    assert_eq!(decode_gossip(&*packet), Ok(identity()));
    let phases = [Phase::Joining, Phase::Active, Phase::Leaving];
    for (code, phase) in (0_u8..).zip(phases) {
        let mut bytes = unhex(IDENTITY);
        let place = bytes.len() - 4;
        bytes[place] = code;
        assert_eq!(decode_gossip::<Identity>(&*bytes).unwrap().phase, phase);
    }
}
