//! The final count of a bucket after refunds.

use super::*;

/// The order of the refunds does not matter. Rounding may leave one unit.
#[test]
fn a_bucket_refunds_in_full() {
    let history = || {
        let bucket = Rule::new(Algorithm::TokenBucket(TokenBucket::new(
            100,
            window(300_000_000_000),
            100,
        )));
        let history = Builder::of(bucket).admit(10_000, 3).admit(11_000, 4);
        let history = history.admit(12_000, 2);
        history.refund(1, 4, 13_000).refund(0, 3, 14_000)
    };
    history().end(2).passes();
    history().end(3).passes();
    history().end(4).violates(invented);
    history().end(1).violates(lost);
}

/// A standby charged and refunded before it reported the charge, so no other node can remove it.
#[test]
fn a_standbys_owed_charge_may_remain() {
    let history = |by: DecidedBy| {
        let bucket = Rule::new(Algorithm::TokenBucket(TokenBucket::new(
            100,
            window(300_000_000_000),
            100,
        )));
        let rolled_back = |it: &mut Answer| (it.response, it.by) = (Response::Given, by);
        Builder::of(bucket)
            .admit(10_000, 3)
            .answer(11_000, 4, 2)
            .but(rolled_back)
    };
    let refunded = |units| {
        history(DecidedBy::Standby)
            .but(|it| it.response = Response::Admitted)
            .refund(1, units, 12_000)
    };
    refunded(4).end(8).passes();
    refunded(4).end(9).violates(invented);
    history(DecidedBy::Standby).end(8).passes();
    history(DecidedBy::Standby).end(9).violates(invented);
    history(DecidedBy::Owner).end(4).passes();
    history(DecidedBy::Owner).end(5).violates(invented);
}
