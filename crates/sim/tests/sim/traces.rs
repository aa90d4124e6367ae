//! The trace spans of a check that involves several nodes.

use std::{assert_matches, num::NonZeroU64, time::Duration};

use tokio::{sync::mpsc, time::timeout};
use tollgate_limit::{Call, Cost, TraceContext};
use tollgate_node::{Span, SpanOperation, Timeouts};
use tollgate_sim::{
    Simulation,
    rig::{
        Rig, Seat, Settings,
        ask::{limit, request, window},
    },
};

use crate::asking::HOUR;

const ENTRY: Seat = Seat(1);
const OWNER: Seat = Seat(2);
const STANDBY: Seat = Seat(3);
const CLIENT: TraceContext = TraceContext {
    trace: [7; 16],
    span: NonZeroU64::new(9).unwrap(),
};
const PATIENCE: Duration = Duration::from_secs(60);

/// Injects a fault and sends one traced check. Returns its spans in the order in which they end.
fn spans(inject: impl Fn(&Rig)) -> Vec<Span> {
    let run = Simulation::run(1, async |simulation| {
        let (send, mut receiver) = mpsc::channel(16);
        let settings = Settings {
            limits: vec![limit("user", 10, window(HOUR))],
            timeouts: Timeouts::default(),
            spans: Some(send),
        };
        let rig = Rig::new(simulation, settings).unwrap();
        rig.start_all(3).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        let is_wanted = |user: &String| {
            let slot = rig.counter("user", user).unwrap().0.slot();
            let of = |seat: Option<Seat>, wanted| seat == Some(wanted);
            of(rig.owner(ENTRY, slot), OWNER) && of(rig.standby(ENTRY, slot), STANDBY)
        };
        let user = (0..200).map(|user| format!("v{user}")).find(is_wanted);
        let user = user.unwrap();
        inject(&rig);
        let entry = rig.node(ENTRY).unwrap();
        let values = [("user", &*user)];
        let mut asked = request(Call::Check, &values, Cost::ONE).unwrap();
        asked.trace = Some(CLIENT);
        let checked = entry.check(entry.now(), &asked).unwrap();
        assert!(checked.resolve().await.is_allowed());
        let mut spans = Vec::new();
        while let Ok(Some(span)) = timeout(Duration::from_secs(1), receiver.recv()).await {
            spans.push(span);
        }
        spans
    });
    run.unwrap().output
}

/// Asserts that each span is the child of the next.
#[track_caller]
fn assert_nested(spans: &[Span]) {
    let parents = spans.iter().skip(1).map(|above| above.context);
    for (span, parent) in spans.iter().zip(parents.chain([CLIENT])) {
        assert_eq!(span.parent, parent.span, "{spans:#?}");
        assert_eq!(span.context.trace, CLIENT.trace);
        assert!(span.since <= span.until && span.is_allowed);
    }
}

#[test]
fn the_owner_emits_a_span() {
    let spans = spans(|_rig| {});
    assert_nested(&spans);
    let did: Vec<_> = spans.iter().map(|span| &span.did).collect();
    assert_matches!(
        did[..],
        [SpanOperation::Decide(1), SpanOperation::Answer(_)],
        "{did:?}"
    );
}

#[test]
fn a_relaying_standby_emits_a_span() {
    let spans = spans(|rig| rig.network().block_both(ENTRY.address(), OWNER.address()));
    assert_nested(&spans);
    let did: Vec<_> = spans.iter().map(|span| &span.did).collect();
    let is_relayed = matches!(
        did[..],
        [
            SpanOperation::Decide(1),
            SpanOperation::Relay(1),
            SpanOperation::Answer(_)
        ]
    );
    assert!(is_relayed, "{did:?}");
}

#[test]
fn a_deciding_standby_emits_a_span() {
    let spans = spans(|rig| drop(rig.crash(OWNER)));
    assert_nested(&spans);
    let did: Vec<_> = spans.iter().map(|span| &span.did).collect();
    assert_matches!(
        did[..],
        [SpanOperation::Decide(1), SpanOperation::Answer(_)],
        "{did:?}"
    );
}
