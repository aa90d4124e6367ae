//! After any operations on several stores, with messages delayed, duplicated and reordered, all
//! stores report the same usage.

use proptest::{prelude::*, sample::Index};
use tollgate_limit::{Alignment, Concurrency, FixedWindow, LeakyBucket, SlidingLog, TokenBucket};

use super::*;

const STORES: u64 = 3;
const KEYS: u64 = 2;
/// Each `Forget` adds a writer, and compaction starts at eight.
const MAX_FORGETS: usize = 4;

#[derive(Clone, Debug)]
enum Step {
    Decide {
        store: u64,
        key: u64,
        cost: u64,
    },
    Charge {
        store: u64,
        key: u64,
        cost: u64,
    },
    Refund {
        store: u64,
        key: u64,
        cost: u64,
    },
    Rollback {
        store: u64,
        charge: Index,
        cost: u64,
    },
    /// The store that made a charge refunds it, once.
    Undo {
        charge: Index,
    },
    Reset {
        store: u64,
        key: u64,
    },
    Send {
        store: u64,
        mode: SendMode,
    },
    Deliver {
        store: u64,
        message: Index,
    },
    Forget {
        store: u64,
    },
}

#[derive(Clone, Copy, Debug)]
enum SendMode {
    Due,
    Export,
    Own,
    Seal,
}

fn step() -> impl Strategy<Value = Step> {
    let store = 0..STORES;
    let of = || (store.clone(), 0..KEYS, 1_u64..4);
    let mode = prop_oneof![
        3 => Just(SendMode::Due),
        2 => Just(SendMode::Export),
        1 => Just(SendMode::Own),
        1 => Just(SendMode::Seal),
    ];
    prop_oneof![
        8 => of().prop_map(|(store, key, cost)| Step::Decide { store, key, cost }),
        2 => of().prop_map(|(store, key, cost)| Step::Charge { store, key, cost }),
        4 => of().prop_map(|(store, key, cost)| Step::Refund { store, key, cost }),
        4 => (store.clone(), any::<Index>(), 1_u64..4)
            .prop_map(|(store, charge, cost)| Step::Rollback { store, charge, cost }),
        1 => (store.clone(), 0..KEYS).prop_map(|(store, key)| Step::Reset { store, key }),
        6 => (store.clone(), mode).prop_map(|(store, mode)| Step::Send { store, mode }),
        10 => (store.clone(), any::<Index>())
            .prop_map(|(store, message)| Step::Deliver { store, message }),
        1 => store.prop_map(|store| Step::Forget { store }),
    ]
}

/// No time passes, so nothing drains.
fn buckets() -> Vec<Rule> {
    let (limit, window) = (1000, window(60_000));
    let token = TokenBucket::new(limit, window, limit);
    let leaky = LeakyBucket::new(limit, window, limit);
    vec![
        Algorithm::TokenBucket(token).into(),
        Algorithm::LeakyBucket(leaky).into(),
    ]
}

/// The algorithms whose series can simply be added.
fn rules() -> Vec<Rule> {
    let (limit, window) = (40, window(60_000));
    let alignment = Alignment::Epoch(window);
    vec![
        per_minute(limit),
        rule(limit, 60, 1),
        rule(limit, 60, 10),
        Algorithm::SlidingLog(SlidingLog { limit, window }).into(),
        Algorithm::FixedWindow(FixedWindow::new(limit, alignment)).into(),
        Algorithm::Concurrency(Concurrency { limit, ttl: window }).into(),
    ]
}

#[derive(Clone, Copy, Debug)]
struct Charged {
    store: u64,
    key: u64,
    slice: u64,
    cost: u64,
}

struct World {
    rule: Rule,
    stores: Vec<Store>,
    messages: Vec<Vec<Series>>,
    charges: Vec<Charged>,
    /// For each key, the sum of the changes that each store observed in its own calls.
    sums: Vec<i64>,
    forgotten: usize,
}

impl World {
    fn new(rule: Rule) -> Self {
        Self {
            rule,
            stores: (1..=STORES).map(store_of).collect(),
            messages: Vec::new(),
            charges: Vec::new(),
            sums: vec![0; KEYS as usize],
            forgotten: 0,
        }
    }

    fn request(&self, key: u64, cost: u64) -> CounterRequest {
        request(key_in_shard(key, key), self.rule, cost)
    }

    fn store(&self, store: u64) -> &Store {
        &self.stores[store as usize]
    }

    fn used(&self, store: u64, key: u64) -> i64 {
        used(self.store(store), &self.request(key, 1)).cast_signed()
    }

    /// Runs a call and adds the change in usage to `sums`.
    fn observe<T>(
        &mut self,
        store: u64,
        key: u64,
        call: impl FnOnce(&Store, &CounterRequest) -> T,
        cost: u64,
    ) -> T {
        let before = self.used(store, key);
        let done = call(self.store(store), &self.request(key, cost));
        self.sums[key as usize] += self.used(store, key) - before;
        done
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Decide { store, key, cost } => {
                let decide = |store: &Store, request: &CounterRequest| {
                    store.decide(NOW, request, Mode::Consume)
                };
                let verdict = self.observe(*store, *key, decide, *cost);
                if verdict.is_allowed() {
                    self.charges.push(Charged {
                        store: *store,
                        key: *key,
                        slice: verdict.charged_slice,
                        cost: *cost,
                    });
                }
            }
            Step::Charge { store, key, cost } => self.adjust(*store, *key, *cost, Change::Charge),
            Step::Refund { store, key, cost } => self.adjust(*store, *key, *cost, Change::Refund),
            Step::Rollback {
                store,
                charge,
                cost,
            } => {
                if !self.charges.is_empty() {
                    let Charged { key, slice, .. } = *charge.get(&self.charges);
                    self.adjust(*store, key, *cost, refund_at(slice));
                }
            }
            Step::Undo { charge } => self.undo(*charge),
            Step::Reset { store, key } => self.adjust(*store, *key, 1, Change::Reset),
            Step::Send { store, mode } => {
                let message = self.message(*store, *mode);
                self.messages.push(message);
            }
            Step::Deliver { store, message } => {
                if !self.messages.is_empty() {
                    let message: &Vec<Series> = message.get(&self.messages);
                    merge_all(self.store(*store), NOW, message);
                }
            }
            Step::Forget { store } => {
                if self.forgotten < MAX_FORGETS {
                    self.forgotten += 1;
                    // Export first, so that no count is lost.
                    let sent = self.message(*store, SendMode::Export);
                    self.messages.push(sent);
                    self.store(*store).forget(&SlotSet::all());
                }
            }
        }
    }

    fn undo(&mut self, charge: Index) {
        if self.charges.is_empty() {
            return;
        }
        let charge = charge.index(self.charges.len());
        let Charged {
            store,
            key,
            slice,
            cost,
        } = self.charges.swap_remove(charge);
        let age = Nanos::MAX;
        self.adjust(store, key, cost, Change::Rollback { slice, age });
    }

    fn adjust(&mut self, store: u64, key: u64, cost: u64, change: Change) {
        self.observe(
            store,
            key,
            |store, request| store.adjust(NOW, request, change),
            cost,
        );
    }

    fn message(&self, store: u64, mode: SendMode) -> Vec<Series> {
        let (store, all) = (self.store(store), SlotSet::all());
        let mut out = Vec::new();
        match mode {
            SendMode::Due => out = due(store, NOW),
            SendMode::Export => store.export(NOW, &all, &mut out),
            SendMode::Own => store.export_local(NOW, &all, &mut out),
            SendMode::Seal => {
                store.close(&all);
                store.seal(NOW, &all, false, &mut out);
                store.open(&all);
            }
        }
        out
    }

    /// Delivers every message to every store, in a different order for each, and then exchanges
    /// full exports.
    fn deliver_all(&self) {
        for store in 0..STORES {
            let mut messages = self.messages.clone();
            let first = store as usize * messages.len() / STORES as usize;
            messages.rotate_left(first);
            if store == 1 {
                messages.reverse();
            }
            for message in &messages {
                merge_all(self.store(store), NOW, message);
            }
        }
        for _ in 0..3 {
            for from in 0..STORES {
                let message = self.message(from, SendMode::Export);
                for to in 0..STORES {
                    merge_all(self.store(to), NOW, &message);
                }
            }
        }
    }
}

fn after(rule: Rule, steps: &[Step]) -> World {
    let mut world = World::new(rule);
    for step in steps {
        world.step(step);
    }
    world.deliver_all();
    world
}

fn check(rule: Rule, steps: &[Step]) -> Result<(), TestCaseError> {
    let world = after(rule, steps);
    let has_reset = steps.iter().any(|step| matches!(step, Step::Reset { .. }));
    for key in 0..KEYS {
        let used: Vec<_> = (0..STORES).map(|store| world.used(store, key)).collect();
        prop_assert!(
            used.iter().all(|other| *other == used[0]),
            "key {key}: {used:?}"
        );
        if !has_reset {
            prop_assert!(
                used[0] >= world.sums[key as usize],
                "{used:?} of {:?}",
                world.sums
            );
        }
        // Nothing is counted twice.
        let has_no_refund = steps.iter().all(|step| {
            !matches!(
                step,
                Step::Refund { .. } | Step::Rollback { .. } | Step::Undo { .. }
            )
        });
        if !has_reset && has_no_refund {
            prop_assert_eq!(used[0], world.sums[key as usize]);
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn all_stores_converge(
        which in any::<Index>(),
        steps in prop::collection::vec(step(), 1..60),
    ) {
        check(*which.get(&rules()), &steps)?;
    }

    #[test]
    fn without_refunds_every_charge_counts_once_everywhere(
        which in any::<Index>(),
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let charges = |step: &Step| !matches!(
            step,
            Step::Refund { .. } | Step::Rollback { .. } | Step::Reset { .. }
        );
        let steps: Vec<_> = steps.into_iter().filter(charges).collect();
        let rules: Vec<_> = rules().into_iter().chain(buckets()).collect();
        check(*which.get(&rules), &steps)?;
    }

    /// Stores may disagree about concurrent refunds of a bucket. But none under-counts, provided
    /// that no charge is refunded twice.
    #[test]
    fn no_store_under_counts_a_bucket(
        which in any::<Index>(),
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let kept = |step: Step| {
            if let Step::Rollback { charge, .. } = step {
                return Some(Step::Undo { charge });
            }
            (!matches!(step, Step::Reset { .. } | Step::Refund { .. })).then_some(step)
        };
        let steps: Vec<_> = steps.into_iter().filter_map(kept).collect();
        let world = after(*which.get(&buckets()), &steps);
        for (key, sum) in (0..KEYS).zip(&world.sums) {
            let used: Vec<_> = (0..STORES).map(|store| world.used(store, key)).collect();
            prop_assert!(used.iter().all(|used| used >= sum), "{used:?} of {sum}");
        }
    }
}
