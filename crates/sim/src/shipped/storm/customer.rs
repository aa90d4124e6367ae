//! The calls for one key of the `storm` profile, whose responses must agree with its [`Ledger`].

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::sleep;
use tollgate_limit::{Action, Call, Cost, DecidedBy, Decision, Receipt};
use tollgate_node::Node;

use super::{
    Weather, is_bucket,
    ledger::{LateCheck, Ledger},
};
use crate::{
    Miscount, Network, Report,
    rig::{Rig, Seat, ask},
};

pub(super) const LIMIT: u64 = 10_000;
const OPENING_UNITS: u64 = 6_000;
/// A permit is one unit, and every change of a key replicates all its permits.
const OPENING_PERMITS: u64 = 600;
/// What a bucket drains in an hour for each fault.
const MAX_DRAINED: u64 = 7;
/// The most responses that one check can lose: its owner's and its standby's.
const MAX_LOST_RESPONSES: u64 = 2;

/// What a customer does besides sending checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Habit {
    Nothing,
    /// Gives back some of its charges, through any node.
    Refunds,
    /// Has its key reset while the cluster is calm, and uses its opening units again.
    Resets,
}

impl Habit {
    pub(super) const ALL: [Self; 3] = [Self::Nothing, Self::Refunds, Self::Resets];
}

pub(super) struct Customer {
    rig: Rig,
    limit: String,
    value: String,
    habit: Habit,
    random: StdRng,
    ledger: Ledger,
    /// The most that the key had before any reset.
    most_before_reset: u64,
    /// As of the start of the current call.
    weather: Weather,
    miscount: Miscount,
    receipts: Vec<Receipt>,
    checks: u64,
    degraded: u64,
    /// The first response that broke the ledger.
    trouble: Option<String>,
}

impl Customer {
    /// Charges the opening usage.
    pub(super) fn open(
        rig: &Rig,
        limit: &str,
        habit: Habit,
        random: StdRng,
    ) -> impl Future<Output = Self> + use<> {
        let mut customer = Self {
            rig: rig.clone(),
            limit: limit.to_owned(),
            value: format!("{habit:?}").to_lowercase(),
            habit,
            random,
            ledger: Ledger::default(),
            most_before_reset: 0,
            weather: Weather::default(),
            miscount: Miscount::default(),
            receipts: Vec::new(),
            checks: 0,
            degraded: 0,
            trouble: None,
        };
        async move {
            customer.charge_opening().await;
            customer
        }
    }

    /// Calls about twice a second until the storm is over.
    pub(super) async fn run(mut self, weather: Arc<Mutex<Weather>>) -> Self {
        while !self.weather.is_over {
            sleep(Duration::from_millis(self.random.random_range(0..1_000))).await;
            let now = *weather.lock();
            let before = std::mem::replace(&mut self.weather, now);
            if now.crashes > before.crashes {
                self.ledger.handle_crash();
            } else if now.is_calm {
                self.ledger.handle_calm();
            }
            if now.faults > before.faults {
                self.ledger.handle_fault();
            }
            self.ledger.advance(self.rig.network());
            // Permits are not saved.
            if now.total_crashes > before.total_crashes && self.is_permit() {
                self.ledger.handle_loss_of_all();
            }
            match self.habit {
                Habit::Resets if now.is_calm && self.random.random_ratio(1, 60) => {
                    self.reset().await;
                }
                Habit::Refunds if self.random.random_ratio(1, 4) => self.refund().await,
                Habit::Nothing | Habit::Refunds | Habit::Resets => self.charge(1).await,
            }
            weather.lock().is_over |= self.trouble.is_some();
        }
        self
    }

    /// Compares the final count with the ledger, and adds the results to `report`.
    pub(super) async fn audit(mut self, report: &mut Report) {
        match self.rig.read(Seat(1), &self.limit, &self.value).await {
            Ok(verdict) => {
                self.check_excess(verdict.used, "at the end");
                self.check_loss(verdict.used);
            }
            Err(_) => self.fail("unreachable", 0),
        }
        report.miscount.include(self.miscount);
        report.checks += self.checks;
        report.degraded += self.degraded;
        report.trouble.extend(self.trouble);
    }

    fn is_permit(&self) -> bool {
        self.limit == "permit"
    }

    fn any_entry(&mut self) -> Option<(Seat, Arc<Node>)> {
        let seat = *self.rig.entries().choose(&mut self.random)?;
        Some((seat, self.rig.node(seat)?))
    }

    async fn charge_opening(&mut self) {
        let (calls, units) = match self.is_permit() {
            true => (OPENING_PERMITS, 1),
            false => (1, OPENING_UNITS),
        };
        for _ in 0..calls {
            self.charge(units).await;
        }
        self.ledger.opening = std::mem::take(&mut self.ledger.admitted);
        // The cluster stays calm until these are replicated.
        self.ledger.handle_calm();
        self.receipts.clear();
    }

    async fn charge(&mut self, units: u64) {
        let Some((seat, node)) = self.any_entry() else {
            return;
        };
        let asked = self.rig.network().now();
        let Some(decision) = self.check(&node, units).await else {
            return self.fail("invalid", 0);
        };
        let answered = self.rig.network().now();
        if !self.rig.is_live_node(seat, &node) {
            self.ledger.lost_responses += MAX_LOST_RESPONSES * units;
            return;
        }
        self.checks += 1;
        for limit in &decision.limits {
            let charged = limit.charged.units();
            let is_by_fallback = limit.decider.reported() == DecidedBy::Fallback;
            self.ledger.admitted += charged;
            match (is_by_fallback, self.is_permit()) {
                (true, _) => self.ledger.fallback_units += charged,
                (false, true) => self.ledger.new_permits += charged,
                (false, false) => self.ledger.add_saved_soon(answered, charged),
            }
            if answered > asked + Network::PROMPT {
                let units = units
                    * if is_by_fallback {
                        MAX_LOST_RESPONSES
                    } else {
                        1
                    };
                self.ledger.add_late(LateCheck {
                    asked,
                    answered,
                    units,
                });
            }
            self.degraded += u64::from(limit.degraded);
            // A node with an old disk lacks the reset until the others have restored theirs.
            let lacks_reset = self.weather.has_old_disk && limit.degraded;
            if lacks_reset && limit.verdict.used <= self.most_before_reset + self.ledger.admitted {
                continue;
            }
            let by = format!("at {seat:?} by {:?}", limit.decider.reported());
            self.check_excess(limit.verdict.used, &by);
            if self.weather.is_calm {
                self.check_loss(limit.verdict.used);
            }
        }
        match decision.is_allowed() {
            true => self.receipts.push(ask::receipt(&node, &decision)),
            false => self.fail("refused", 0),
        }
    }

    async fn check(&self, node: &Arc<Node>, units: u64) -> Option<Decision> {
        let call = match self.is_permit() {
            true => Call::Acquire,
            false => Call::Check,
        };
        let values = [(&*self.limit, &*self.value)];
        let request = ask::request(call, &values, Cost::new(units).ok()?).ok()?;
        Some(node.check(node.now(), &request).ok()?.resolve().await)
    }

    async fn refund(&mut self) {
        let (Some((seat, node)), Some(receipt)) = (self.any_entry(), self.receipts.pop()) else {
            return;
        };
        let action = match self.is_permit() {
            true => Action::Release,
            false => Action::Refund,
        };
        let asked = self.rig.network().now();
        let result = node.actions().act(node.now(), receipt, action).await;
        let is_applied = result.is_ok_and(|limits| limits.iter().all(|it| it.now.is_some()));
        self.ledger.admitted -= 1;
        self.ledger.refunds += 1;
        let is_late = self.rig.network().now() > asked + Network::PROMPT;
        self.ledger.repeated_refunds += u64::from(is_late || !is_applied);
        match is_applied && self.rig.is_live_node(seat, &node) {
            true => self.ledger.unsaved_refunds += 1,
            false => self.ledger.lost_refunds += 1,
        }
    }

    async fn reset(&mut self) {
        let counter = self.rig.counter(&self.limit, &self.value);
        let (Some((_, node)), Some((key, rule))) = (self.any_entry(), counter) else {
            return;
        };
        match node.actions().reset(key, rule).await {
            Ok(()) => {
                let before = std::mem::take(&mut self.ledger).most();
                self.most_before_reset = self.most_before_reset.max(before);
            }
            Err(_) => return self.fail("not reset", 0),
        }
        self.charge_opening().await;
    }

    fn check_excess(&mut self, used: u64, source: &str) {
        // A bucket keeps the fraction of a unit that may have drained before a refund, and a reading rounds it up.
        let rounding = u64::from(is_bucket(&self.limit));
        if used > self.ledger.most() + rounding {
            self.fail(&format!("too high {source}"), used);
        }
    }

    /// For a count of a settled cluster.
    fn check_loss(&mut self, used: u64) {
        let (exact, opening) = (self.ledger.exact(), self.ledger.opening);
        self.miscount.include(Miscount {
            excess: used.saturating_sub(exact),
            loss: exact.saturating_sub(used) * u64::from(!self.is_permit()),
        });
        let least = match self.weather.has_unsafe_skew {
            true => self
                .ledger
                .least()
                .min(opening.saturating_sub(self.ledger.refunds)),
            false => self.ledger.least(),
        };
        // A bucket drains by the wall clock while its node is down.
        let drained =
            u64::from(is_bucket(&self.limit) && self.weather.has_unsafe_skew) * MAX_DRAINED;
        if used + drained < least {
            self.fail("too low", used);
        }
    }

    fn fail(&mut self, problem: &str, used: u64) {
        let (limit, value, at) = (&self.limit, &self.value, self.rig.network().now());
        let ledger = &self.ledger;
        self.trouble.get_or_insert_with(|| {
            format!("{limit}/{value} at {at:?}: {problem}, with {used} for {ledger:?}")
        });
    }
}
