//! What of a bucket is there at the end.

use super::*;

/// In whatever order charges go back. The rest of a unit may stay.
#[test]
fn of_a_bucket_all_goes_back() {
    let story = || {
        let bucket = Rule::new(Algorithm::TokenBucket(TokenBucket {
            limit: 100,
            window: window(300_000_000_000),
            burst: 100,
        }));
        let story = Story::of(bucket).admit(10_000, 3).admit(11_000, 4);
        let story = story.admit(12_000, 2);
        story.refund(1, 4, 13_000).refund(0, 3, 14_000)
    };
    story().end(2).keeps();
    story().end(3).keeps();
    story().end(4).breaks(invented);
    story().end(1).breaks(lost);
}

/// A standby has charged and given back before anybody heard of it: nobody else may take it off.
#[test]
fn what_nobody_had_heard_of_may_stay() {
    let story = |by: DecidedBy| {
        let bucket = Rule::new(Algorithm::TokenBucket(TokenBucket {
            limit: 100,
            window: window(300_000_000_000),
            burst: 100,
        }));
        let given = |it: &mut Answer| (it.said, it.by) = (Said::Given, by);
        Story::of(bucket)
            .admit(10_000, 3)
            .answer(11_000, 4, 2)
            .but(given)
    };
    let refunded = |units| {
        story(DecidedBy::Standby)
            .but(|it| it.said = Said::Admitted)
            .refund(1, units, 12_000)
    };
    refunded(4).end(8).keeps();
    refunded(4).end(9).breaks(invented);
    story(DecidedBy::Standby).end(8).keeps();
    story(DecidedBy::Standby).end(9).breaks(invented);
    story(DecidedBy::Owner).end(4).keeps();
    story(DecidedBy::Owner).end(5).breaks(invented);
}
