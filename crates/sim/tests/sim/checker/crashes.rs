//! What a crash may lose.

use super::*;

/// With a limit of 64, a crash may lose the 2 units below the replication threshold and all of the last 7 ms.
#[test]
fn a_crash_loses_what_was_not_sent() {
    let history = || {
        Builder::of(log(64, 60_000))
            .admit(9_000, 62)
            .held(1, 0, 10_995)
    };
    let taken = |history: Builder, lost: u64| {
        let history = history.crash(1, 10_995).held(2, 10_995, 99_000);
        (0..lost).fold(history, |history, _| history.answer(14_000, 1, 2))
    };
    taken(history().admit(10_900, 2), 2).passes();
    taken(history().admit(10_900, 2), 3).violates(too_many);
    // Admissions older than 1,007 ms have been replicated.
    taken(history().admit(9_950, 2), 1).violates(too_many);
    // A burst just before the crash is lost in addition to the 2 units.
    let burst = || {
        Builder::of(log(64, 60_000))
            .admit(9_000, 50)
            .held(1, 0, 10_995)
    };
    taken(burst().admit(10_900, 5).admit(10_990, 9), 2 + 9).passes();
    taken(burst().admit(10_900, 5).admit(10_990, 9), 2 + 10).violates(too_many);
}

#[test]
fn a_second_crash_may_lose_all() {
    let history = Builder::of(log(10, 60_000))
        .admit(10_000, 10)
        .crash(1, 11_000);
    let history = history
        .held(1, 0, 11_000)
        .held(2, 11_000, 12_000)
        .crash(2, 12_000);
    history
        .held(3, 12_000, 99_000)
        .answer(15_000, 10, 3)
        .passes();
}

/// A fault of the standby puts all counts at risk. Faults of other nodes do not.
#[test]
fn a_crash_may_lose_all_if_the_replica_was_faulty() {
    let history = |copied_since| {
        Builder::of(log(10, 60_000))
            .admit(10_000, 10)
            .held(1, 0, 14_000)
            .copied(1, 2, copied_since, 14_000)
            .crash(1, 14_000)
            .held(2, 14_500, 99_000)
            .answer(15_000, 10, 2)
    };
    history(0).violates(too_many);
    history(0).crash(3, 13_000).violates(too_many);
    history(0).crash(2, 13_000).passes();
    history(0).cut(1, 3, 12_000, 13_000).violates(too_many);
    history(0).accused(2, 12_000, 13_000).passes();
    history(0).cut(1, 2, 9_000, 10_000).violates(too_many);
    history(0).crash(3, 14_400).violates(too_many);
    // The standby crashed before it took over.
    let inherited = Builder::of(log(10, 60_000)).admit(10_000, 10);
    let inherited = inherited.held(1, 0, 14_000).copied(1, 2, 0, 14_000);
    let inherited = inherited.crash(1, 14_000).crash(2, 15_000);
    inherited
        .held(3, 16_000, 99_000)
        .answer(17_000, 10, 3)
        .passes();
    // A standby that has just joined has an incomplete replica.
    let came = |number| MemberChange {
        node: Some(node(number)),
        at: at(11_500),
    };
    history(11_500).change(came(2)).passes();
    history(10_999).change(came(2)).violates(too_many);
    history(11_500).change(came(1)).violates(too_many);
}

/// The standby keeps what was replicated before the owner's fault, so a crash right after a pause loses no more.
#[test]
fn a_crash_loses_what_was_admitted_since_the_owners_fault_began() {
    let history = |admitted| {
        let history = Builder::of(log(320, 60_000)).held(1, 0, 16_100);
        let (node, since, until) = (node(1), at(11_000), at(16_000));
        let history = history.cut(1, 2, 11_000, 16_000).cut(3, 1, 11_000, 16_000);
        let history = history.fault(Fault::Pause { node, since, until });
        history.admit(admitted, 5).crash(1, 16_100)
    };
    history(9_994).end(0).passes();
    history(9_992).end(0).violates(lost);
    history(16_050).end(0).passes();
    // Another node had a fault too.
    history(9_000).accused(3, 10_000, 12_000).end(0).passes();
    history(9_000)
        .accused(3, 7_000, 7_999)
        .end(0)
        .violates(lost);
    history(10_000).accused(3, 12_000, 12_001).end(0).passes();
}

/// The owner charged these checks and crashed before it responded. Their rollbacks remove other charges.
#[test]
fn rollbacks_of_charges_lost_in_a_crash_may_remove_other_charges() {
    let late = |by, took: u64| {
        let history = Builder::of(log(320, 60_000))
            .admit(5_000, 9)
            .crash(1, 11_010);
        history.answer(11_000, 3, 2).but(|it| {
            it.by = by;
            it.decided = Some(at(10_999 + took));
        })
    };
    late(DecidedBy::Standby, 20).end(9).passes();
    late(DecidedBy::Standby, 20).end(8).violates(lost);
    late(DecidedBy::Standby, 19).end(11).violates(lost);
    late(DecidedBy::Owner, 20).end(11).violates(lost);
}
