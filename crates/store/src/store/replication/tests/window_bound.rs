//! The default sliding window beside a `sliding-log` on the same input: it never counts less (P1), and wastes little.

use proptest::{prelude::*, sample::Index, test_runner::RngSeed};
use tollgate_limit::{MAX_SLICES, SlidingLog};

use super::{
    continuation::{fail_over, first_owner, hand_off, member, settle},
    *,
};

const WINDOW: u64 = 60 * SECOND;
const MILLISECOND: u64 = SECOND / 1_000;
const LIMITS: [u64; 4] = [1, 5, 100, 1_000];

fn log(limit: u64) -> Rule {
    let window = window(60_000);
    Algorithm::SlidingLog(SlidingLog { limit, window }).into()
}

fn at(nanos: u64) -> Nanos {
    NOW.saturating_add(Nanos::new(nanos))
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Check {
        cost: u64,
    },
    /// A settlement above the estimate.
    Force {
        cost: u64,
    },
    /// A refund by receipt, or a settlement below the estimate.
    Rollback {
        charge: Index,
        part: Index,
    },
    RefundOldest {
        cost: u64,
    },
    SetLimit {
        limit: u64,
    },
    /// The next call has a time before the last one.
    StepBack {
        nanos: u64,
    },
    HandOff {
        ahead: u64,
    },
    /// A new owner starts a series of its own, which may be folded later.
    FailOver,
    Settle,
}

/// Each action comes after a pause, in thousandths of a slice.
fn actions(with_other_stores: bool) -> impl Strategy<Value = Vec<(u64, Action)>> {
    let cost = || prop_oneof![3 => Just(1), 2 => 1_u64..12];
    let moves = u32::from(with_other_stores);
    let action = prop_oneof![
        24 => cost().prop_map(|cost| Action::Check { cost }),
        1 => cost().prop_map(|cost| Action::Force { cost }),
        4 => any::<(Index, Index)>().prop_map(|(charge, part)| Action::Rollback { charge, part }),
        1 => cost().prop_map(|cost| Action::RefundOldest { cost }),
        1 => (1_u64..3_000).prop_map(|limit| Action::SetLimit { limit }),
        1 - moves => (0..WINDOW / 4).prop_map(|nanos| Action::StepBack { nanos }),
        moves => (0..WINDOW).prop_map(|ahead| Action::HandOff { ahead }),
        2 * moves => Just(Action::FailOver),
        moves => Just(Action::Settle),
    ];
    let pause = prop_oneof![2 => Just(0), 8 => 0_u64..150, 2 => 0_u64..2_000, 1 => 0_u64..20_000];
    prop::collection::vec((pause, action), 1..150)
}

/// A window, and a log that is charged whatever the window admits. Only the window moves between stores.
struct Pair {
    rule: Rule,
    owner: Store,
    /// How far the owner's clock is ahead of the log's.
    ahead: u64,
    oracle: Store,
    charges: Vec<Receipt>,
    /// The time and the units of each charge, and of each refund with the time of its charge.
    history: Vec<(u64, i64)>,
    stores: u64,
    /// Whether a store may have rounded its clock lead. Its slices then differ slightly from those of other series.
    has_rounded: bool,
    /// The units refunded since the first failover, if there was one.
    late_refunds: Option<u64>,
}

struct Receipt {
    at: u64,
    units: u64,
    slice: u64,
    log_entry: u64,
    /// The number of the store that made the charge.
    store: u64,
}

impl Pair {
    fn new(rule: Rule) -> Self {
        Self {
            rule,
            owner: first_owner(),
            ahead: 0,
            oracle: store_of(1_000),
            charges: Vec::new(),
            history: Vec::new(),
            stores: 1,
            has_rounded: false,
            late_refunds: None,
        }
    }

    fn apply(&mut self, now: u64, action: Action) {
        let local = at(now + self.ahead);
        let requests = |cost| {
            (
                request(key(1), self.rule, cost),
                request(key(1), log(10_000), cost),
            )
        };
        match action {
            Action::Check { cost } => {
                let (window, log) = requests(cost);
                let verdict = self.owner.decide(local, &window, Mode::Consume);
                if verdict.is_allowed() {
                    let logged = self.oracle.decide(at(now), &log, Mode::Consume);
                    assert!(logged.used <= self.rule.capacity());
                    self.charges.push(Receipt {
                        at: now,
                        units: cost,
                        slice: verdict.charged_slice,
                        log_entry: logged.charged_slice,
                        store: self.stores,
                    });
                    self.history.push((now, cost.cast_signed()));
                }
            }
            Action::Force { cost } => {
                self.adjust(now, requests(cost), [Change::Charge; 2]);
                self.history.push((now, cost.cast_signed()));
            }
            Action::RefundOldest { cost } => {
                self.adjust(now, requests(cost), [Change::Refund; 2]);
                self.late_refunds = self.late_refunds.map(|sum| sum + cost);
                // It may have taken the units of any receipt.
                self.charges.clear();
            }
            Action::Rollback { charge, part } if !self.charges.is_empty() => {
                let charge = self.charges.swap_remove(charge.index(self.charges.len()));
                let units = part.index(charge.units as usize) as u64 + 1;
                let age = Nanos::new(now.saturating_sub(charge.at));
                let mut refunds =
                    [charge.slice, charge.log_entry].map(|slice| Change::Rollback { slice, age });
                // A position means nothing in another store, and a node drops the refund of an expired charge.
                if charge.store != self.stores {
                    if age.as_nanos() >= WINDOW {
                        return;
                    }
                    refunds[0] = Change::RefundOf { age };
                }
                self.adjust(now, requests(units), refunds);
                self.late_refunds = self.late_refunds.map(|sum| sum + units);
                self.history.push((charge.at, -units.cast_signed()));
            }
            Action::SetLimit { limit } => {
                let Algorithm::SlidingWindow(old) = self.rule.algorithm else {
                    unreachable!()
                };
                self.rule = rule(limit, 60, old.slices);
            }
            Action::HandOff { ahead } => self.hand_off(now, ahead),
            Action::FailOver => {
                let writer = self.next_writer();
                self.owner = fail_over(&self.owner, writer, local, &SlotSet::all());
                self.late_refunds.get_or_insert(0);
            }
            Action::Settle => settle(&self.owner, local),
            Action::Rollback { .. } | Action::StepBack { .. } => {}
        }
    }

    fn hand_off(&mut self, now: u64, ahead: u64) {
        let next = member(self.next_writer());
        hand_off(
            (&self.owner, at(now + self.ahead)),
            (&next, at(now + ahead)),
            &SlotSet::all(),
        );
        (self.owner, self.ahead) = (next, ahead);
        self.has_rounded |= [ahead, self.slice()]
            .iter()
            .any(|it| !it.is_multiple_of(MILLISECOND));
    }

    fn slice(&self) -> u64 {
        let Algorithm::SlidingWindow(window) = self.rule.algorithm else {
            return 0;
        };
        WINDOW.div_ceil(window.slices.into())
    }

    fn next_writer(&mut self) -> u64 {
        self.stores += 1;
        self.stores
    }

    fn adjust(
        &self,
        now: u64,
        (window, log): (CounterRequest, CounterRequest),
        changes: [Change; 2],
    ) {
        self.owner.adjust(at(now + self.ahead), &window, changes[0]);
        self.oracle.adjust(at(now), &log, changes[1]);
    }

    /// Compares the two whenever the log is about to lose a unit, which is when the window is most likely too low.
    ///
    /// The only exception is that of decision 22: where slices differ, a refunded number of units can leave a slice early.
    fn verify_from(&self, mut now: u64) -> Result<(), TestCaseError> {
        let early = self.late_refunds.filter(|_| self.has_rounded).unwrap_or(0);
        let used = |time| self.owner.read(at(time + self.ahead), key(1), &self.rule);
        let used = |time| used(time).map_or(0, |verdict| verdict.used);
        while let Some(exact) = self.oracle.read(at(now), key(1), &log(10_000)) {
            now += exact.more_after.as_nanos();
            let counted = used(now - 1) + early;
            let counted = counted.min(used(now - 1 - self.slice()).max(used(now - 1)));
            prop_assert!(counted >= exact.used, "{counted} < {} at {now}", exact.used);
        }
        Ok(())
    }

    /// Verifies the usage from above, whenever a charge or a refund reaches the end of its span.
    fn verify_at_most(&self, now: u64, spans: Spans) -> Result<(), TestCaseError> {
        let end = |&(at, units): &(u64, i64)| {
            at + if units < 0 {
                spans.refund
            } else {
                spans.charge
            }
        };
        let ends = self.history.iter().map(end);
        for time in ends.filter(|end| *end > now).chain([now]) {
            let live = self.history.iter().filter(|entry| end(entry) > time);
            let most: i64 = live.map(|(_, units)| units).sum();
            let counted = self.owner.read(at(time + self.ahead), key(1), &self.rule);
            let counted = counted.map_or(0, |verdict| verdict.used.cast_signed());
            prop_assert!(counted <= most, "{counted} > {most} at {time}");
        }
        Ok(())
    }
}

/// How long after a charge it may still count, and how long its refund must.
#[derive(Clone, Copy)]
struct Spans {
    charge: u64,
    refund: u64,
}

impl Spans {
    fn both(span: u64) -> Self {
        Self {
            charge: span,
            refund: span,
        }
    }
}

/// Leaves out refunds by key, which name no units, and changes of the limit.
fn stays_within(
    rule: Rule,
    spans: Spans,
    actions: Vec<(u64, Action)>,
) -> Result<(), TestCaseError> {
    let mut pair = Pair::new(rule);
    let mut now = WINDOW;
    for (index, (pause, action)) in actions.into_iter().enumerate() {
        now += WINDOW / 10 * pause / 1_000;
        if !matches!(
            action,
            Action::RefundOldest { .. } | Action::SetLimit { .. }
        ) {
            pair.apply(now, action);
        }
        if index % 16 == 0 {
            pair.verify_at_most(now, spans)?;
        }
    }
    pair.verify_from(now)?;
    pair.verify_at_most(now, spans)
}

fn never_counts_less(
    limit: u64,
    slices: u8,
    actions: Vec<(u64, Action)>,
) -> Result<(), TestCaseError> {
    let mut pair = Pair::new(rule(limit, 60, slices));
    let (mut now, mut back) = (WINDOW, 0);
    for (index, (pause, action)) in actions.into_iter().enumerate() {
        now += WINDOW / u64::from(slices) * pause / 1_000;
        pair.apply(now - back, action);
        back = if let Action::StepBack { nanos } = action {
            nanos
        } else {
            0
        };
        if index % 16 == 0 {
            pair.verify_from(now)?;
        }
    }
    pair.verify_from(now)
}

fn seeded(cases: u32) -> ProptestConfig {
    ProptestConfig {
        rng_seed: RngSeed::Fixed(151),
        failure_persistence: None,
        ..ProptestConfig::with_cases(cases)
    }
}

fn any_limit() -> impl Strategy<Value = u64> {
    prop_oneof![1_u64..30, 30_u64..3_000]
}

proptest! {
    #![proptest_config(seeded(1_000))]

    #[test]
    fn one_store_never_counts_less_than_a_log(
        limit in any_limit(),
        slices in 2..=MAX_SLICES,
        actions in actions(false),
    ) {
        never_counts_less(limit, slices, actions)?;
    }

    #[test]
    fn handoffs_and_failovers_never_count_less_than_a_log(
        limit in any_limit(),
        slices in 2..=MAX_SLICES,
        actions in actions(true),
    ) {
        never_counts_less(limit, slices, actions)?;
    }

    /// No clock lead is rounded, so the bound has no exception.
    #[test]
    fn refunds_after_failovers_take_no_unit_early_if_all_slices_agree(
        limit in any_limit(),
        slices in (2..=MAX_SLICES).prop_filter("whole milliseconds", |it| 60_000_u32.is_multiple_of((*it).into())),
        mut actions in actions(true),
    ) {
        for (_, action) in &mut actions {
            if let Action::HandOff { ahead } = action {
                *ahead -= *ahead % MILLISECOND;
            }
        }
        never_counts_less(limit, slices, actions)?;
    }

    #[test]
    fn handoffs_keep_no_unit_more_than_a_slice_too_long(
        limit in any_limit(),
        slices in 2..=MAX_SLICES,
        mut actions in actions(true),
    ) {
        for (_, action) in &mut actions {
            if matches!(action, Action::FailOver) {
                *action = Action::HandOff { ahead: 0 };
            }
        }
        let slice = WINDOW.div_ceil(slices.into());
        stays_within(rule(limit, 60, slices), Spans::both(slice * (u64::from(slices) + 1)), actions)?;
    }

    /// A refund in a series of its own overlaps two slices of the next store, and takes from the older one. It
    /// also leaves the window with that one.
    #[test]
    fn failovers_keep_no_unit_more_than_two_slices_too_long(
        limit in any_limit(),
        slices in 2..=MAX_SLICES,
        actions in actions(true),
    ) {
        let slice = WINDOW.div_ceil(slices.into());
        let spans = Spans {
            charge: slice * (u64::from(slices) + 2),
            refund: slice * (u64::from(slices) - 1),
        };
        stays_within(rule(limit, 60, slices), spans, actions)?;
    }

    #[test]
    fn handoffs_and_failovers_keep_a_log_exact(limit in any_limit(), actions in actions(true)) {
        stays_within(log(limit), Spans::both(WINDOW), actions)?;
    }

    /// Three writers with unrelated clocks charge and refund at once, and exchange their series at random.
    #[test]
    fn merges_never_count_less_than_a_log(
        limit in any_limit(),
        slices in 2..=MAX_SLICES,
        clocks in prop::array::uniform3(0..WINDOW),
        steps in prop::collection::vec((0_u64..400, 0_usize..3, 1_u64..6, 0_u8..8), 1..80),
    ) {
        let mut pair = Pair::new(rule(limit, 60, slices));
        let stores = [store_of(1), store_of(2), store_of(3)];
        let send = |from: usize, to: usize, now: u64| {
            let series = exported(&stores[from], at(now + clocks[from]), &SlotSet::all());
            merge_all(&stores[to], at(now + clocks[to]), &series);
        };
        let mut now = WINDOW;
        for (pause, writer, cost, kind) in steps {
            now += WINDOW / u64::from(slices) * pause / 1_000;
            let (store, local) = (&stores[writer], at(now + clocks[writer]));
            let window = request(key(1), pair.rule, cost);
            let verdict = store.decide(local, &window, Mode::Consume);
            if verdict.is_allowed() && kind == 0 {
                let (slice, age) = (verdict.charged_slice, Nanos::ZERO);
                store.adjust(local, &window, Change::Rollback { slice, age });
            } else if verdict.is_allowed() {
                pair.oracle.decide(at(now), &request(key(1), log(10_000), cost), Mode::Consume);
            }
            if kind >= 6 {
                send(writer, (writer + usize::from(kind) - 5) % 3, now);
            }
        }
        for (from, to) in [(1, 0), (2, 0), (0, 1), (0, 2)] {
            send(from, to, now);
        }
        for (store, ahead) in stores.into_iter().zip(clocks) {
            (pair.owner, pair.ahead) = (store, ahead);
            pair.verify_from(now)?;
        }
    }
}

/// The times of the checks of clients that keep to `limit`: a poll, a job, and a steady 99%.
fn compliant_traffic(limit: u64, phase: u64) -> [Vec<u64>; 3] {
    let period = WINDOW / 1_000 * 1_002;
    let jobs =
        |size| (0..6).flat_map(move |job| (0..size).map(move |it| job * period + it * 1_000));
    let steady = (0..6 * limit).map(|it| it * (WINDOW * 100 / 99 / limit));
    let traffic = [
        jobs(1).collect(),
        jobs(limit).collect(),
        Vec::from_iter(steady),
    ];
    traffic.map(|times| times.into_iter().map(|time| phase + time).collect())
}

proptest! {
    #![proptest_config(seeded(12))]

    /// The key moves about four times a window, to stores with unrelated clocks.
    #[test]
    fn a_client_that_keeps_to_its_limit_is_never_refused(
        phase in 0..WINDOW,
        clocks in prop::collection::vec(0..WINDOW, 32),
    ) {
        for (limit, moves) in LIMITS.into_iter().flat_map(|limit| [(limit, 0), (limit, 1), (limit, 2)]) {
            for (kind, times) in compliant_traffic(limit, phase).into_iter().enumerate() {
                let mut pair = Pair::new(per_minute(limit));
                let mut next_move = phase + WINDOW / 7;
                for now in times {
                    while moves > 0 && next_move <= now {
                        let ahead = clocks[pair.stores as usize % clocks.len()];
                        pair.apply(next_move, Action::Settle);
                        pair.apply(next_move, Action::HandOff { ahead });
                        if moves == 2 {
                            pair.apply(next_move, Action::FailOver);
                        }
                        next_move += WINDOW / 4 + SECOND;
                    }
                    let before = pair.charges.len();
                    pair.apply(now, Action::Check { cost: 1 });
                    prop_assert!(pair.charges.len() > before, "{limit}, {moves}, {kind} at {now}");
                }
            }
        }
    }
}

#[test]
fn random_traffic_gets_99_percent_of_what_a_log_admits() {
    // Xorshift, for exponential gaps.
    let mut state = 151_u64;
    let mut gap = |mean: f64| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        let uniform = f64::from((state >> 32) as u32 | 1) / f64::from(u32::MAX);
        ((uniform.ln() * mean) as i64).unsigned_abs()
    };
    for (limit, percent) in LIMITS
        .into_iter()
        .flat_map(|limit| [(limit, 90), (limit, 150)])
    {
        let (store, mut now) = (store_of(1), 0);
        let requests = [
            request(key(1), per_minute(limit), 1),
            request(key(2), log(limit), 1),
        ];
        let mut counts = [0_u64; 2];
        for _ in 0..(40 * limit).max(8_000) {
            now += gap(6e12 / f64::from((limit * percent) as u32));
            for (count, request) in counts.iter_mut().zip(&requests) {
                *count += u64::from(store.decide(at(now), request, Mode::Consume).is_allowed());
            }
        }
        let [window, log] = counts;
        assert!(
            window * 100 >= log * 99 && window <= log,
            "{limit} at {percent}%: {counts:?}"
        );
    }
}

/// As after a restart of all nodes, when a check is quicker than the saved counts.
#[test]
fn a_steady_client_is_not_refused_if_its_counts_arrive_after_its_next_check() {
    let (one, gap) = (request(key(1), per_minute(1_000), 1), WINDOW / 990);
    for ahead in (0..6).map(|second| second * SECOND + 123_456) {
        let (old, new) = (store_of(1), store_of(2));
        for turn in 0..3_000 {
            let now = turn * gap;
            if turn == 1_501 {
                let saved = exported(&old, at(now), &SlotSet::all());
                merge_all(&new, at(now + ahead), &saved);
            }
            let (store, local) = if turn < 1_500 {
                (&old, now)
            } else {
                (&new, now + ahead)
            };
            let verdict = store.decide(at(local), &one, Mode::Consume);
            assert!(verdict.is_allowed(), "{ahead} ahead, turn {turn}");
            assert!(turn <= 1_500 || verdict.used >= 990, "{verdict:?}");
        }
    }
}

/// An age is too high by its margin, and too low if the clocks of two nodes differ.
#[test]
fn a_settlement_after_a_handoff_spares_earlier_units() {
    for rule in [per_minute(1_000), log(1_000)] {
        for age in [10, 12, 1] {
            let mut pair = Pair::new(rule);
            pair.apply(0, Action::Check { cost: 500 });
            pair.apply(30 * SECOND, Action::Check { cost: 500 });
            pair.apply(35 * SECOND, Action::HandOff { ahead: 0 });
            let age = Nanos::new(age * SECOND);
            let refund = request(key(1), rule, 490);
            pair.owner
                .adjust(at(40 * SECOND), &refund, Change::RefundOf { age });
            let used = [40, 67].map(|second| used_at(&pair.owner, at(second * SECOND), &refund));
            assert_eq!(used, [510, 10], "{rule:?}, {age:?}");
        }
    }
}

#[test]
fn a_series_without_hints_counts_in_full_until_its_slices_end() {
    let (old, new) = (store_of(1), store_of(2));
    let half = request(key(1), per_minute(100), 50);
    let start = 6 * SECOND - NOW.as_nanos() % (6 * SECOND);
    old.decide(at(start + SECOND), &half, Mode::Consume);
    old.decide(at(start + 20 * SECOND), &half, Mode::Consume);
    let mut series = exported(&old, at(start + 20 * SECOND), &slot_of(&half));
    assert_eq!(series[0].take_hints().count(), 3);
    assert_eq!(
        merge_all(&new, at(start + 20 * SECOND), &series),
        [MergeOutcome::Taken]
    );
    let used = |time| {
        new.read(at(start + time), half.key, &half.rule)
            .map_or(0, |it| it.used)
    };
    let times = [66 * SECOND - 1, 66 * SECOND, 80 * SECOND - 1, 80 * SECOND];
    assert_eq!(times.map(used), [100, 50, 50, 0]);
}

/// The first owner's units have left the window, but still lie in the oldest slice of a later owner's total.
#[test]
fn dropping_an_expired_series_adds_no_usage() {
    for ahead in 0..6 {
        let mut pair = Pair::new(per_minute(100));
        pair.apply(2 * SECOND + SECOND / 2, Action::Check { cost: 5 });
        let ahead = ahead * SECOND;
        pair.apply(4 * SECOND, Action::HandOff { ahead });
        pair.apply(4 * SECOND, Action::FailOver);
        pair.apply(7 * SECOND, Action::Check { cost: 9 });
        pair.apply(20 * SECOND, Action::FailOver);
        pair.apply(20 * SECOND, Action::Check { cost: 1 });
        let (now, one) = (66 * SECOND, request(key(1), pair.rule, 1));
        let before = used_at(&pair.owner, at(now + ahead), &one);
        pair.owner.sweep(at(now + ahead), SHARD_COUNT);
        pair.apply(now, Action::Settle);
        pair.apply(now, Action::HandOff { ahead: 0 });
        let after = used_at(&pair.owner, at(now), &one);
        assert!((10..=before).contains(&after), "{before}, then {after}");
    }
}
