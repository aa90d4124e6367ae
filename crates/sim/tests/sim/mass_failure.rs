//! The survivors of a mass failure agree on the membership in time.

use tollgate_sim::shipped;

/// With this seed, halving the gossip rate leaves one survivor uninformed.
#[test]
#[ignore = "long tier"]
fn survivors_agree_in_time_after_a_fifth_of_thirty_nodes_crash() {
    let killed = shipped::kill(2, 30, 20, drop).unwrap();
    assert_eq!(killed.killed, 6);
    let bound = shipped::agreement_bound(30);
    assert!(killed.agreed <= bound, "{killed:?}, bound {bound:?}");
}
