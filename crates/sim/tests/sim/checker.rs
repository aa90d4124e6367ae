//! Tests of the checker, with histories just inside and just outside each guarantee.

mod bans;
mod buckets;
mod crashes;
mod lost_messages;
mod owners;
mod permits;

use tollgate_limit::{
    Algorithm, Alignment, DecidedBy, FixedWindow, Nanos, NodeId, Reason, Rule, SlidingLog,
    SlidingWindow, TokenBucket, Window,
};
use tollgate_wire::identity::BootId;

use tollgate_sim::history::{
    Adjustment, AdjustmentKind, Answer, Copied, End, Fault, Held, History, MemberChange, Response,
    Terms,
};
use tollgate_sim::{Evidence, PendingAdjustment, Removal, Violation, check_with};

const TERMS: Terms = Terms {
    deadline: at(50),
    slack: at(1),
    longest_delay: at(2),
    recovery: at(3_000),
    unix_origin: Nanos::ZERO,
};

const fn at(millis: u64) -> Nanos {
    Nanos::from_millis(millis)
}

fn node(number: u64) -> NodeId {
    NodeId::new(&format!("n{number}")).unwrap()
}

fn window(millis: u64) -> Window {
    Window::new(at(millis)).unwrap()
}

fn log(limit: u64, millis: u64) -> Rule {
    Rule::new(Algorithm::SlidingLog(SlidingLog {
        limit,
        window: window(millis),
    }))
}

fn slices(limit: u64, millis: u64) -> Rule {
    Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit,
        window: window(millis),
        slices: 10,
    }))
}

/// Builds the history of one key.
struct Builder(History, Evidence);

impl Builder {
    fn of(rule: Rule) -> Self {
        let mut history = History::new(TERMS);
        history.rules.insert("k".into(), rule);
        Self(history, Evidence::default())
    }

    /// Adds a check that node `decider` admitted at `millis`. The request is 1 ms earlier and the response 1 ms later.
    fn answer(mut self, millis: u64, cost: u64, decider: u64) -> Self {
        self.0.answers.push(Answer {
            check: u64::try_from(self.0.answers.len()).unwrap(),
            key: "k".into(),
            cost,
            entry: node(9),
            asked: at(millis - 1),
            answered: Some(at(millis + 1)),
            decided: Some(at(millis)),
            response: Response::Admitted,
            by: DecidedBy::Owner,
            node: node(decider),
            boot: BootId(decider),
            degraded: false,
        });
        self
    }

    fn admit(self, millis: u64, cost: u64) -> Self {
        self.answer(millis, cost, 1)
    }

    fn refuse(self, millis: u64, cost: u64) -> Self {
        self.admit(millis, cost)
            .but(|answer| answer.response = Response::Refused(Reason::LimitExceeded))
    }

    fn but(mut self, change: impl FnOnce(&mut Answer)) -> Self {
        change(self.0.answers.last_mut().unwrap());
        self
    }

    fn adjustment(mut self, what: AdjustmentKind, asked: u64, answered: u64) -> Self {
        self.0.adjustments.push(Adjustment {
            key: "k".into(),
            what,
            asked: at(asked),
            answered: Some(at(answered)),
        });
        self
    }

    fn pending(mut self, entry: u64, asked: u64) -> Self {
        self.1.pending.push(PendingAdjustment {
            entry: node(entry),
            asked: at(asked),
        });
        self
    }

    fn removed(mut self, by: u64, member: u64, millis: u64) -> Self {
        self.1.removals.push(Removal {
            by: node(by),
            member: node(member),
            at: at(millis),
        });
        self
    }

    fn refund(self, of: u64, units: u64, asked: u64) -> Self {
        let what = AdjustmentKind::Refund {
            units,
            of: Some(of),
        };
        self.adjustment(what, asked, asked + 1)
    }

    fn fault(mut self, fault: Fault) -> Self {
        self.0.faults.push(fault);
        self
    }

    fn crash(self, number: u64, millis: u64) -> Self {
        self.fault(Fault::Crash {
            node: node(number),
            boot: BootId(number),
            at: at(millis),
        })
    }

    fn cut(self, from: u64, to: u64, since: u64, until: u64) -> Self {
        self.fault(Fault::Cut {
            from: node(from),
            to: node(to),
            since: at(since),
            until: at(until),
        })
    }

    fn accused(self, number: u64, since: u64, until: u64) -> Self {
        self.fault(Fault::Accused {
            node: node(number),
            since: at(since),
            until: at(until),
        })
    }

    fn change(mut self, change: MemberChange) -> Self {
        self.0.changes.push(change);
        self
    }

    fn held(mut self, number: u64, since: u64, until: u64) -> Self {
        self.0.holds.push(Held {
            key: "k".into(),
            node: node(number),
            boot: BootId(number),
            since: at(since),
            until: at(until),
        });
        self
    }

    fn copied(mut self, from: u64, to: u64, since: u64, until: u64) -> Self {
        self.0.copies.push(Copied {
            key: "k".into(),
            from: node(from),
            to: node(to),
            since: at(since),
            until: at(until),
        });
        self
    }

    fn end(mut self, counted: u64) -> Self {
        self.0.ends.push(End {
            key: "k".into(),
            counted,
        });
        self
    }

    fn violations(&self) -> Vec<Violation> {
        check_with(&self.0, &self.1)
    }

    #[track_caller]
    fn passes(self) {
        assert_eq!(self.violations(), []);
    }

    #[track_caller]
    fn violates(self, expected: fn(&Violation) -> bool) {
        let violations = self.violations();
        assert!(violations.iter().any(expected), "{violations:?}");
    }
}

fn too_many(violation: &Violation) -> bool {
    matches!(violation, Violation::TooMany { .. })
}

#[test]
fn a_log_holds_its_limit_in_any_window() {
    let history = || Builder::of(log(3, 1_000)).admit(1_000, 2).admit(1_500, 1);
    history().admit(2_000, 2).passes();
    history().admit(1_999, 1).violates(too_many);
    history().admit(2_499, 1).admit(2_501, 1).passes();
    history().admit(2_000, 2).admit(2_001, 1).violates(too_many);
}

#[test]
fn a_window_holds_its_limit_and_the_classic_estimate_less_than_twice() {
    let default = || Builder::of(slices(10, 10_000)).admit(10_000, 10);
    default().admit(20_000, 10).passes();
    default().admit(19_999, 1).violates(too_many);
    let rule = Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit: 10,
        window: window(10_000),
        slices: 1,
    }));
    let classic = || Builder::of(rule).admit(10_000, 10);
    classic().admit(19_000, 9).passes();
    classic().admit(19_000, 10).violates(too_many);
}

#[test]
fn a_fixed_window_holds_its_limit_between_its_edges() {
    let rule = Rule::new(Algorithm::FixedWindow(FixedWindow::new(
        5,
        Alignment::Epoch(window(1_000)),
    )));
    let history = || Builder::of(rule).admit(999, 5);
    history().admit(1_000, 5).passes();
    history().admit(998, 1).violates(too_many);
    history().admit(1_000, 5).admit(1_999, 1).violates(too_many);
}

#[test]
fn a_bucket_holds_its_burst_plus_what_drains() {
    let rule = Rule::new(Algorithm::TokenBucket(TokenBucket::new(
        10,
        window(1_000),
        5,
    )));
    let history = || Builder::of(rule).admit(1_000, 5);
    history().admit(1_100, 1).admit(1_200, 1).passes();
    history().admit(1_100, 2).violates(too_many);
    history().admit(1_100, 1).admit(1_199, 2).violates(too_many);
}

#[test]
fn an_admission_of_unknown_time_counts_only_in_windows_that_contain_its_interval() {
    let long = |answer: &mut Answer| {
        answer.decided = None;
        answer.asked = at(1_500);
        answer.answered = Some(at(1_540));
    };
    let history = || Builder::of(log(1, 1_000)).admit(1_540, 1).but(long);
    history().admit(2_510, 1).passes();
    history().admit(2_499, 1).violates(too_many);
}

#[test]
fn refunded_and_reset_units_do_not_count() {
    let history = || Builder::of(log(3, 10_000)).admit(1_000, 3);
    history().refund(0, 2, 2_000).admit(3_000, 2).passes();
    history()
        .refund(0, 2, 2_000)
        .admit(3_000, 3)
        .violates(too_many);
    history()
        .refund(0, 2, 3_001)
        .admit(3_000, 2)
        .violates(too_many);
    history()
        .adjustment(AdjustmentKind::Reset, 2_000, 2_010)
        .admit(3_000, 3)
        .passes();
    history()
        .adjustment(AdjustmentKind::Reset, 2_000, 2_010)
        .admit(3_000, 3)
        .admit(4_000, 1)
        .violates(too_many);
}

#[test]
fn a_refund_frees_no_later_window() {
    let history = Builder::of(log(3, 1_000))
        .admit(1_000, 3)
        .refund(0, 3, 1_500);
    history.admit(2_100, 3).admit(2_200, 1).violates(too_many);
}

/// If a standby has not reported a charge, or a crash lost it, its refund removes another charge.
#[test]
fn refunding_an_unknown_charge_frees_another() {
    let history = || Builder::of(log(3, 1_000)).admit(1_000, 3);
    let by_standby = || history().but(|it| it.by = DecidedBy::Standby);
    let refunded = |history: Builder| history.refund(0, 3, 1_500).admit(2_100, 3);
    refunded(by_standby()).admit(2_200, 3).passes();
    refunded(by_standby()).admit(2_200, 4).violates(too_many);
    // A refund from before the window removed charges that have expired anyway.
    refunded(by_standby()).admit(2_600, 1).violates(too_many);
    let boot = BootId(1);
    let crashed = |history: Builder, at: u64| history.but(|it| it.boot = boot).crash(1, at);
    refunded(crashed(history(), 1_400)).admit(2_200, 3).passes();
    // A crash after it was done changes nothing.
    refunded(crashed(history(), 2_900))
        .admit(2_200, 1)
        .violates(too_many);
}

/// An owner that lost and regained a key may not have replicated to a peer that considered it down.
#[test]
fn admissions_before_an_interrupted_ownership_may_be_unreplicated() {
    let history = |until: u64| {
        Builder::of(log(3, 1_000))
            .held(1, 0, 1_400)
            .held(1, 1_410, until)
            .held(2, 1_500, 9_000)
            .answer(1_350, 3, 1)
            .answer(1_600, 3, 2)
    };
    history(1_800).accused(1, 1_300, 2_000).passes();
    // Without the false suspicion, it would have replicated everything.
    history(1_495).violates(too_many);
}

/// The key was handed off to an intermediate owner, which was declared down.
#[test]
fn a_handoff_to_a_node_that_is_declared_down_may_be_lost() {
    let history = |since: u64| {
        Builder::of(log(3, 1_000))
            .held(1, 0, 1_400)
            .held(2, since, 9_000)
            .answer(1_350, 3, 1)
            .answer(1_600, 3, 2)
    };
    history(1_500).accused(3, 1_300, 2_000).passes();
    // Without a fault, or after an immediate handoff, the next owner has all counts.
    history(1_500).violates(too_many);
    history(1_405).accused(3, 1_300, 2_000).violates(too_many);
    // An owner that was itself declared down hands nothing off.
    history(1_405).accused(1, 1_300, 2_000).passes();
}

#[test]
fn degraded_admissions_are_allowed_in_excess_and_the_kill_switch_counts_nothing() {
    let history = || Builder::of(log(3, 1_000)).admit(1_000, 3);
    history()
        .admit(1_100, 2)
        .but(|it| it.degraded = true)
        .passes();
    history()
        .admit(1_100, 9)
        .but(|it| it.by = DecidedBy::Switch)
        .passes();
    history()
        .admit(1_100, 2)
        .but(|it| it.degraded = true)
        .admit(1_200, 1)
        .violates(too_many);
}

#[test]
fn admissions_of_concurrent_owners_are_allowed_in_excess() {
    let history = || {
        Builder::of(log(10, 60_000))
            .held(1, 0, 20_000)
            .held(2, 15_000, 90_000)
    };
    let cut = |history: Builder| history.cut(1, 2, 12_000, 20_000);
    cut(history())
        .admit(13_000, 4)
        .answer(16_000, 10, 2)
        .passes();
    // Admissions before the cut were replicated.
    cut(history())
        .admit(10_900, 4)
        .answer(16_000, 10, 2)
        .violates(too_many);
    // A single owner never admits more than the limit.
    cut(history())
        .answer(16_000, 10, 2)
        .answer(17_000, 1, 2)
        .violates(too_many);
}

#[test]
fn every_check_is_answered_in_time() {
    let late = |violation: &Violation| matches!(violation, Violation::Late { .. });
    let history = |answered: Option<u64>| {
        Builder::of(log(3, 1_000))
            .admit(1_001, 1)
            .but(|answer| answer.answered = answered.map(at))
    };
    history(Some(1_051)).passes();
    history(Some(1_052)).violates(late);
    history(None).violates(late);
    history(None).crash(9, 1_020).passes();
    history(None).crash(8, 1_020).violates(late);
}

fn refused(violation: &Violation) -> bool {
    matches!(violation, Violation::RefusedThoughItFits { .. })
}

#[test]
fn a_check_that_fits_is_never_refused() {
    let history = || Builder::of(log(3, 1_000)).admit(1_000, 2);
    history().refuse(1_500, 2).passes();
    history().refuse(1_500, 1).violates(refused);
    history().refuse(2_001, 2).violates(refused);
    let soft = || Builder::of(slices(3, 1_000)).admit(1_000, 3);
    soft().refuse(2_099, 1).passes();
    soft().refuse(2_101, 1).violates(refused);
    let rolled_back = |it: &mut Answer| it.response = Response::Given;
    history()
        .admit(1_001, 1)
        .but(rolled_back)
        .refuse(1_201, 1)
        .passes();
    let long = || {
        Builder::of(log(3, 9_000))
            .admit(1_000, 2)
            .admit(1_001, 1)
            .but(rolled_back)
    };
    long().refuse(1_202, 1).violates(refused);
}

#[test]
fn a_bucket_refuses_nothing_that_fits() {
    let rule = Rule::new(Algorithm::TokenBucket(TokenBucket::new(
        10,
        window(1_000),
        5,
    )));
    let history = || Builder::of(rule).admit(1_000, 5);
    history().refuse(1_199, 2).passes();
    history().refuse(1_200, 2).violates(refused);
}

/// Two concurrent owners may refund the same units.
#[test]
fn refunds_of_concurrent_owners_may_overlap() {
    let invented = |violation: &Violation| matches!(violation, Violation::Invented { .. });
    let history = |since| {
        let history = Builder::of(log(9, 3_600_000)).held(1, 0, 90_000);
        let history = history.held(2, since, 90_000).accused(2, 0, 90_000);
        let history = history.admit(1_000, 1).admit(2_000, 1);
        history.refund(1, 1, 3_000).end(2)
    };
    history(3_001).passes();
    history(3_002).violates(invented);
}

#[test]
fn a_tolerance_raises_the_bound_once_and_again_for_each_fault() {
    let history = |units| {
        let mut builder = Builder::of(slices(100, 60_000));
        builder.1.tolerances.insert("k".into(), 20);
        builder.admit(100_000, 100).admit(110_000, units)
    };
    history(20).passes();
    history(21).violates(too_many);
    history(40).cut(8, 9, 105_000, 105_100).passes();
    history(41).cut(8, 9, 105_000, 105_100).violates(too_many);
    history(21).cut(8, 9, 1_000, 1_100).violates(too_many);
}

#[test]
fn a_refund_takes_effect_within_a_second() {
    let history = || {
        Builder::of(log(3, 60_000))
            .admit(1_000, 3)
            .refund(0, 2, 2_000)
    };
    history().refuse(3_001, 2).passes();
    history().refuse(3_002, 2).violates(refused);
    let reset = || {
        Builder::of(log(3, 60_000))
            .admit(1_000, 3)
            .adjustment(AdjustmentKind::Reset, 2_000, 2_001)
    };
    reset().refuse(3_001, 2).passes();
    reset().refuse(3_002, 2).violates(refused);
}

fn lost(violation: &Violation) -> bool {
    matches!(violation, Violation::Lost { .. })
}

fn invented(violation: &Violation) -> bool {
    matches!(violation, Violation::Invented { .. })
}

#[test]
fn a_rollback_in_flight_at_a_second_fault_may_be_applied_twice() {
    let history = |rolled_back: Option<u64>, second_fault| {
        let mut builder = Builder::of(log(100, 600_000))
            .admit(1_000, 5)
            .cut(1, 9, 2_000, 3_000)
            .answer(2_500, 2, 2)
            .but(|it| (it.by, it.degraded) = (DecidedBy::Fallback, true))
            .cut(1, 9, second_fault, 9_000);
        let rollback = rolled_back.map(|millis| tollgate_sim::history::Rollback {
            key: "k".into(),
            units: 2,
            at: at(millis),
        });
        builder.0.rollbacks.extend(rollback);
        builder
    };
    history(Some(3_001), 3_051).end(5).passes();
    history(Some(3_001), 3_051).end(4).violates(lost);
    history(Some(3_001), 3_052).end(6).violates(lost);
    history(None, 3_050).end(6).violates(lost);
}

#[test]
fn the_final_count_equals_the_admitted_units() {
    let history = || {
        Builder::of(log(100, 600_000))
            .admit(10_000, 7)
            .admit(11_000, 3)
    };
    history().end(10).passes();
    history().end(9).violates(lost);
    history().end(11).violates(invented);
    history().refund(0, 4, 12_000).end(6).passes();
    history().refund(0, 4, 12_000).end(7).violates(invented);
    history().refund(0, 4, 12_000).end(5).violates(lost);
    // Two concurrent owners may have refunded the same units.
    let split = |until| history().held(1, 0, until).held(2, 11_500, 90_000);
    let split = |until| split(until).cut(1, 2, 11_400, until);
    split(12_000).refund(0, 4, 12_000).end(10).passes();
    split(11_999).refund(0, 4, 12_000).end(7).violates(invented);
    // A one-way cut loses the owner's acknowledgement, and the next owner repeats the refund.
    let unacknowledged = |history: Builder| {
        let cut = history.held(1, 0, 90_000).cut(1, 2, 11_990, 13_000);
        cut.pending(2, 12_000).removed(2, 1, 13_000)
    };
    unacknowledged(history())
        .refund(0, 4, 12_000)
        .end(2)
        .passes();
    unacknowledged(history())
        .refund(0, 4, 12_000)
        .end(1)
        .violates(lost);
    let rolled_back = |it: &mut Answer| it.response = Response::Given;
    unacknowledged(history())
        .admit(12_000, 1)
        .but(rolled_back)
        .end(9)
        .passes();
    unacknowledged(history())
        .admit(12_000, 1)
        .but(rolled_back)
        .end(8)
        .violates(lost);
    history().admit(12_000, 1).but(rolled_back).end(10).passes();
    history()
        .admit(12_000, 1)
        .but(rolled_back)
        .end(11)
        .violates(invented);
}

#[test]
fn the_final_count_may_lack_crash_losses_and_include_unanswered_checks() {
    let history = || {
        Builder::of(log(64, 600_000))
            .admit(10_000, 20)
            .admit(10_950, 3)
    };
    let crash = |history: Builder| history.held(1, 0, 11_000).crash(1, 11_000);
    crash(history()).end(21).passes();
    crash(history()).end(20).violates(lost);
    // An owner that was cut off has not replicated the failover counts reported to it either.
    let reported = |history: Builder| history.answer(10_500, 5, 3).but(|it| it.degraded = true);
    crash(reported(history()).cut(1, 2, 10_000, 11_000))
        .end(0)
        .passes();
    crash(reported(history())).end(25).violates(lost);
    let nothing = |it: &mut Answer| it.response = Response::Nothing;
    crash(history())
        .admit(10_990, 5)
        .but(nothing)
        .end(28)
        .passes();
    crash(history())
        .admit(10_800, 5)
        .but(nothing)
        .end(27)
        .violates(invented);
    let paused = Fault::Pause {
        node: node(1),
        since: at(10_940),
        until: at(12_000),
    };
    history().fault(paused).end(24).violates(invented);
    // Only a check that has waited can have lost a response.
    let cut = |history: Builder| history.cut(9, 1, 10_940, 12_000);
    let waited = || history().but(|it| it.answered = Some(at(10_970)));
    cut(history()).end(24).violates(invented);
    cut(waited()).end(26).passes();
    cut(waited()).end(27).violates(invented);
}
