//! The bounds of a tap, in virtual time.

use std::sync::atomic::AtomicU64;

use tollgate_limit::{HashKey, KeySpace};

use super::*;

/// A tap, and its clock in milliseconds.
fn tap() -> (Arc<Tap>, Arc<AtomicU64>) {
    let millis = Arc::new(AtomicU64::new(0));
    let clock = Arc::clone(&millis);
    let masks = KeySpace::Envoy.limit(&HashKey::new([1; 16])).unwrap();
    let clock = move || (Nanos::from_millis(clock.load(Ordering::Relaxed)), 0);
    let tap = Tap::new("n1".to_owned(), Arc::new(masks), Box::new(clock));
    (Arc::new(tap), millis)
}

fn query(session: usize) -> TapQuery {
    TapQuery {
        session: session.to_string(),
        ..TapQuery::default()
    }
}

#[test]
fn a_flood_is_sampled_and_every_check_is_accounted_for() {
    let (tap, millis) = tap();
    assert_eq!(tap.poll(query(0)).opened, ["n1"]);
    for (seconds, error, sampled) in [(2, "x".to_owned(), 100), (14, "\u{1}".repeat(9_000), 77)] {
        for _ in 0..seconds * 1_000 {
            tap.observe_rejection("check", &error);
            millis.fetch_add(1, Ordering::Relaxed);
        }
        let tapped = tap.poll(query(0));
        assert_eq!(tapped.checks.len() as u64, sampled);
        assert_eq!(tapped.left_out, seconds * 1_000 - sampled);
        assert!(serde_json::to_vec(&tapped).unwrap().len() < MAX_SESSION_BYTES + 1_000);
    }
}

#[test]
fn sessions_are_bounded_and_end_without_their_caller() {
    let (tap, millis) = tap();
    assert!(tap.if_in_use().is_none());
    for session in 0..MAX_SESSIONS {
        assert!(tap.poll(query(session)).missing.is_empty());
    }
    assert!(tap.poll(query(MAX_SESSIONS)).missing["n1"].contains("16 taps"));
    millis.store(LEASE.ceil_millis(), Ordering::Relaxed);
    tap.if_in_use().unwrap().observe_rejection("check", "x");
    assert!(tap.if_in_use().is_none());
    assert_eq!(tap.poll(query(0)).opened, ["n1"]);
}

#[test]
fn a_scoped_caller_cannot_take_over_another_session() {
    let (tap, _) = tap();
    let scoped = TapQuery {
        scope: Some(["shop".to_owned()].into()),
        ..query(0)
    };
    tap.poll(query(0));
    tap.poll(scoped.clone());
    tap.observe_rejection("check", "x");
    let tapped = tap.poll(scoped);
    assert_eq!((tapped.checks.len(), tapped.left_out), (0, 0));
    assert_eq!(tap.poll(query(0)).checks.len(), 1);
}
