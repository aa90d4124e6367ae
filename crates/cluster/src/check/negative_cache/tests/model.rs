//! A model test of the negative cache against an owner's real store, with delayed and lost responses.

use std::collections::{BTreeMap, HashMap};

use proptest::prelude::*;
use tollgate_limit::{
    Algorithm, Alignment, Ask, Cost, FixedWindow, KeyHash, LeakyBucket, Mode, Nanos, OldestSlice,
    Rule, SlidingLog, SlidingWindow, Store, StoreConfig, TokenBucket,
};

use super::{MAX_REFUSAL_TTL, at, window};
use crate::check::negative_cache::{CacheLookup, NegativeCache, ProbeTicket};

/// One rule of each kind, of ten units in a second or so.
pub(super) fn rules() -> Vec<Rule> {
    let (limit, window) = (10, window(997));
    let sliding = |slices, oldest| {
        Algorithm::SlidingWindow(SlidingWindow {
            limit,
            window,
            slices,
            oldest,
        })
    };
    let alignment = Alignment::Epoch(window);
    let burst = 7;
    [
        sliding(1, OldestSlice::Weighted),
        sliding(10, OldestSlice::Weighted),
        sliding(10, OldestSlice::Full),
        Algorithm::SlidingLog(SlidingLog { limit, window }),
        Algorithm::FixedWindow(FixedWindow { limit, alignment }),
        Algorithm::TokenBucket(TokenBucket {
            limit,
            window,
            burst,
        }),
        Algorithm::LeakyBucket(LeakyBucket {
            limit,
            window,
            queue: 6,
        }),
    ]
    .map(Rule::new)
    .into_iter()
    .chain([Rule {
        set_aside: 3,
        ..Rule::new(sliding(10, OldestSlice::Full))
    }])
    .collect()
}

#[derive(Clone, Copy, Debug)]
struct Step {
    elapsed: u64,
    key: u64,
    cost: u64,
    /// The one-way delays to and from the owner, in microseconds.
    outbound: u64,
    inbound: u64,
    fate: Fate,
}

#[derive(Clone, Copy, Debug)]
enum Fate {
    Answered,
    /// The response is lost.
    Lost,
    /// The caller cancels the check.
    Cancelled,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let fate = prop_oneof![
        8 => Just(Fate::Answered),
        1 => Just(Fate::Lost),
        1 => Just(Fate::Cancelled),
    ];
    let elapsed = prop_oneof![3 => 0_u64..2_000, 1 => 0_u64..400_000];
    let step = (
        elapsed,
        0_u64..2,
        1_u64..12,
        0_u64..30_000,
        0_u64..30_000,
        fate,
    );
    let step = step.prop_map(|(elapsed, key, cost, outbound, inbound, fate)| Step {
        elapsed,
        key,
        cost,
        outbound,
        inbound,
        fate,
    });
    prop::collection::vec(step, 1..300)
}

enum Event {
    Decide(Request),
    End(Request, Option<tollgate_limit::Verdict>),
}

struct Request {
    ask: Ask,
    step: Step,
    sent_at: Nanos,
    ticket: Option<ProbeTicket>,
}

/// An entry node, the owner of all keys, and the network between them.
struct World {
    owner: Store,
    denials: NegativeCache,
    now: u64,
    events: BTreeMap<(u64, usize), Event>,
    next_event: usize,
    /// The probes in flight and their deadlines.
    probes: HashMap<KeyHash, (ProbeTicket, Nanos)>,
    /// When each key's last admission was received. It removes the entry, so a second probe may start.
    admitted: HashMap<KeyHash, Nanos>,
    /// When each key's latest refused request was sent.
    refused: HashMap<KeyHash, Nanos>,
    hits: usize,
}

const DEADLINE: Nanos = at(50);

impl World {
    fn new() -> Self {
        Self {
            owner: Store::new(&StoreConfig::default()),
            denials: NegativeCache::new(),
            now: 5_000_000,
            events: BTreeMap::new(),
            next_event: 0,
            probes: HashMap::new(),
            admitted: HashMap::new(),
            refused: HashMap::new(),
            hits: 0,
        }
    }

    fn now(&self) -> Nanos {
        Nanos::new(self.now * 1_000)
    }

    fn schedule(&mut self, after: u64, event: Event) {
        self.next_event += 1;
        self.events
            .insert((self.now + after, self.next_event), event);
    }

    fn run_until(&mut self, end: u64) {
        while let Some(entry) = self.events.first_entry()
            && entry.key().0 <= end
        {
            let ((then, _), event) = entry.remove_entry();
            self.now = then;
            match event {
                Event::Decide(request) => {
                    let verdict = self.owner.decide(self.now(), &request.ask, Mode::Consume);
                    let inbound = request.step.inbound;
                    self.schedule(inbound, Event::End(request, Some(verdict)));
                }
                Event::End(request, verdict) => self.end(&request, verdict),
            }
        }
        self.now = end;
    }

    fn end(&mut self, request: &Request, verdict: Option<tollgate_limit::Verdict>) {
        let now = self.now();
        match (request.step.fate, verdict) {
            (Fate::Answered, Some(verdict)) => {
                self.denials.handle_answers(
                    request.sent_at,
                    now,
                    (&[request.ask], &[verdict]),
                    false,
                );
                if verdict.is_allowed() {
                    self.admitted.insert(request.ask.key, now);
                } else {
                    let refused = self.refused.entry(request.ask.key).or_default();
                    *refused = request.sent_at.max(*refused);
                }
            }
            (Fate::Answered, None) | (Fate::Lost | Fate::Cancelled, _) => {}
        }
        let Some(ticket) = request.ticket else { return };
        match request.step.fate {
            Fate::Answered | Fate::Lost => self.denials.finish_probe(ticket),
            Fate::Cancelled => self.denials.cancel_probe(ticket),
        }
        if self
            .probes
            .get(&ticket.key)
            .is_some_and(|probe| probe.0 == ticket)
        {
            self.probes.remove(&ticket.key);
        }
    }

    fn ask(&mut self, rule: Rule, step: Step) -> Result<(), TestCaseError> {
        let ask = Ask {
            key: KeyHash::from_halves(step.key << 40, step.key),
            rule,
            cost: Cost::new(step.cost).unwrap(),
        };
        let now = self.now();
        let until = now.saturating_add(DEADLINE);
        let probe = self.probes.get(&ask.key).filter(|probe| now < probe.1);
        let ticket = match self.denials.lookup_or_probe(now, until, &ask) {
            CacheLookup::Nothing => None,
            CacheLookup::Denied(verdict) => {
                self.hits += 1;
                let owner = self.owner.decide(now, &ask, Mode::Peek);
                prop_assert!(
                    !owner.is_allowed(),
                    "{ask:?} is refused, but would be admitted"
                );
                prop_assert!(!verdict.is_allowed());
                prop_assert!(verdict.retry_after != Some(Nanos::ZERO));
                let since = self.refused[&ask.key];
                prop_assert!(
                    now < since.saturating_add(MAX_REFUSAL_TTL),
                    "kept for too long"
                );
                return Ok(());
            }
            CacheLookup::Wait(until) => {
                prop_assert_eq!(
                    Some(until),
                    probe.map(|probe| probe.1),
                    "waits without a probe"
                );
                return Ok(());
            }
            CacheLookup::Probe(ticket) => {
                let since = probe.map(|probe| probe.1.saturating_sub(DEADLINE));
                let admitted = self.admitted.get(&ask.key);
                prop_assert!(
                    since.is_none_or(|since| admitted.is_some_and(|at| since <= *at)),
                    "two probes of a key at once"
                );
                self.probes.insert(ask.key, (ticket, until));
                Some(ticket)
            }
        };
        let request = Request {
            ask,
            step,
            sent_at: now,
            ticket,
        };
        match step.fate {
            // The request reaches the owner even if its response is lost.
            Fate::Answered | Fate::Lost => self.schedule(step.outbound, Event::Decide(request)),
            Fate::Cancelled => self.schedule(step.outbound, Event::End(request, None)),
        }
        Ok(())
    }
}

proptest! {
    /// INV-DENIAL-SOUND: under any delays and losses, the owner would refuse whatever the cache
    /// refuses, and each key has at most one probe in flight.
    #[test]
    fn the_owner_would_refuse_it_too(rule in 0_usize..8, steps in steps()) {
        let mut world = World::new();
        for step in steps {
            world.run_until(world.now + step.elapsed);
            world.ask(rules()[rule], step)?;
        }
        world.run_until(world.now + 1_000_000);
        world.denials.sweep(world.now().saturating_add(at(2_000)));
        prop_assert!(world.denials.is_empty(), "nothing is kept for ever");
    }
}

/// Shows that the property above is not vacuous.
#[test]
fn most_checks_of_a_flood_hit_the_cache() {
    for rule in rules() {
        let mut world = World::new();
        let mut asked = 0;
        for _ in 0..3_000 {
            let step = Step {
                elapsed: 1_000,
                key: 1,
                cost: 1,
                outbound: 1_000,
                inbound: 1_000,
                fate: Fate::Answered,
            };
            world.run_until(world.now + step.elapsed);
            world.ask(rule, step).unwrap();
            asked += 1;
        }
        assert!(world.hits * 10 > asked * 8, "{rule:?}: {}", world.hits);
    }
}
