//! Histories of a concurrency limit.

use std::assert_matches;

use tollgate_limit::{Algorithm, Concurrency, Rule};
use tollgate_sim::{Violation, check};

use super::{Builder, window};

fn both_permits_taken() -> Builder {
    let ttl = window(5_000);
    let rule = Rule::new(Algorithm::Concurrency(Concurrency { limit: 2, ttl }));
    Builder::of(rule).admit(100, 1).admit(200, 1)
}

#[test]
fn a_further_permit_needs_a_release_or_an_expiry() {
    assert_eq!(
        check(&both_permits_taken().refund(0, 1, 300).admit(400, 1).0),
        []
    );
    assert_eq!(check(&both_permits_taken().admit(5_100, 1).0), []);
    let found = check(&both_permits_taken().admit(5_099, 1).0);
    assert_matches!(*found, [Violation::TooMany { .. }], "{found:?}");
}

#[test]
fn a_released_permit_must_become_available() {
    assert_eq!(check(&both_permits_taken().refuse(2_000, 1).0), []);
    let found = check(&both_permits_taken().refund(0, 1, 300).refuse(2_000, 1).0);
    assert_matches!(*found, [Violation::RefusedThoughItFits { .. }], "{found:?}");
}
