//! A model test of the negative cache against an owner's real store, with delayed and lost responses.

use std::collections::{BTreeMap, HashMap};

use proptest::prelude::*;
use tollgate_limit::{
    Algorithm, Alignment, CounterRequest, FixedWindow, KeyHash, LeakyBucket, Mode, Nanos, Rule,
    SlidingLog, SlidingWindow, TokenBucket, Verdict,
};
use tollgate_store::{Store, StoreConfig};

use super::{MAX_REFUSAL_TTL, at, request, window};
use crate::check::negative_cache::{CacheLookup, NegativeCache, ProbeTicket};

/// One rule of each kind, of ten units in a second or so.
pub(super) fn rules() -> Vec<Rule> {
    let (limit, window) = (10, window(997));
    let sliding = |slices| {
        Algorithm::SlidingWindow(SlidingWindow {
            limit,
            window,
            slices,
        })
    };
    let alignment = Alignment::Epoch(window);
    let burst = 7;
    [
        sliding(1),
        sliding(2),
        sliding(10),
        Algorithm::SlidingLog(SlidingLog { limit, window }),
        Algorithm::FixedWindow(FixedWindow::new(limit, alignment)),
        Algorithm::TokenBucket(TokenBucket::new(limit, window, burst)),
        Algorithm::LeakyBucket(LeakyBucket::new(limit, window, 6)),
    ]
    .map(Rule::new)
    .into_iter()
    .chain([Rule {
        set_aside: 3,
        ..Rule::new(sliding(10))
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
    Cancelled,
}

prop_compose! {
    fn step()(
        elapsed in prop_oneof![3 => 0_u64..2_000, 1 => 0_u64..400_000],
        key in 0_u64..2,
        cost in 1_u64..12,
        outbound in 0_u64..30_000,
        inbound in 0_u64..30_000,
        fate in prop_oneof![8 => Just(Fate::Answered), 1 => Just(Fate::Lost), 1 => Just(Fate::Cancelled)],
    ) -> Step {
        Step { elapsed, key, cost, outbound, inbound, fate }
    }
}

enum Event {
    Decide(Request),
    End(Request, Option<Verdict>),
}

struct Request {
    request: CounterRequest,
    step: Step,
    sent_at: Nanos,
    ticket: Option<ProbeTicket>,
}

/// An entry node, the owner of all keys, and the network between them.
struct World {
    owner: Store,
    cache: NegativeCache,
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
            cache: NegativeCache::new(),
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
                Event::Decide(sent) => {
                    let verdict = self.owner.decide(self.now(), &sent.request, Mode::Consume);
                    let inbound = sent.step.inbound;
                    self.schedule(inbound, Event::End(sent, Some(verdict)));
                }
                Event::End(sent, verdict) => self.end(&sent, verdict),
            }
        }
        self.now = end;
    }

    fn end(&mut self, sent: &Request, verdict: Option<Verdict>) {
        let now = self.now();
        if let (Fate::Answered, Some(verdict)) = (sent.step.fate, verdict) {
            let answers = (&[sent.request][..], &[verdict][..]);
            self.cache.handle_answers(sent.sent_at, now, answers, false);
            if verdict.is_allowed() {
                self.admitted.insert(sent.request.key, now);
            } else {
                let refused = self.refused.entry(sent.request.key).or_default();
                *refused = sent.sent_at.max(*refused);
            }
        }
        let Some(ticket) = sent.ticket else { return };
        match sent.step.fate {
            Fate::Answered | Fate::Lost => self.cache.finish_probe(ticket),
            Fate::Cancelled => self.cache.cancel_probe(ticket),
        }
        self.probes.retain(|_, probe| probe.0 != ticket);
    }

    fn request(&mut self, rule: Rule, step: Step) -> Result<(), TestCaseError> {
        let mut request = request(step.key, step.cost);
        request.rule = rule;
        let now = self.now();
        let until = now.saturating_add(DEADLINE);
        let probe = self.probes.get(&request.key).filter(|probe| now < probe.1);
        let ticket = match self.cache.lookup_or_probe(now, until, &request) {
            CacheLookup::Nothing => None,
            CacheLookup::Denied(verdict) => {
                self.hits += 1;
                let owner = self.owner.decide(now, &request, Mode::Peek);
                prop_assert!(
                    !owner.is_allowed(),
                    "{request:?} is refused, but would be admitted"
                );
                prop_assert!(!verdict.is_allowed());
                prop_assert!(verdict.retry_after != Some(Nanos::ZERO));
                let since = self.refused[&request.key];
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
                let admitted = self.admitted.get(&request.key);
                prop_assert!(
                    since.is_none_or(|since| admitted.is_some_and(|at| since <= *at)),
                    "two probes of a key at once"
                );
                self.probes.insert(request.key, (ticket, until));
                Some(ticket)
            }
        };
        let sent = Request {
            request,
            step,
            sent_at: now,
            ticket,
        };
        match step.fate {
            // The request reaches the owner even if its response is lost.
            Fate::Answered | Fate::Lost => self.schedule(step.outbound, Event::Decide(sent)),
            Fate::Cancelled => self.schedule(step.outbound, Event::End(sent, None)),
        }
        Ok(())
    }
}

proptest! {
    /// INV-DENIAL-SOUND: under any delays and losses, the owner would refuse whatever the cache
    /// refuses, and each key has at most one probe in flight.
    #[test]
    fn the_owner_would_refuse_every_cached_refusal(rule in 0_usize..8, steps in prop::collection::vec(step(), 1..300)) {
        let mut world = World::new();
        for step in steps {
            world.run_until(world.now + step.elapsed);
            world.request(rules()[rule], step)?;
        }
        world.run_until(world.now + 1_000_000);
        world.cache.sweep(world.now().saturating_add(at(2_000)));
        prop_assert!(world.cache.is_empty(), "nothing is kept for ever");
    }
}

/// Shows that the property above is not vacuous.
#[test]
fn most_checks_of_a_flood_hit_the_cache() {
    for rule in rules() {
        let mut world = World::new();
        let asked = 3_000;
        for _ in 0..asked {
            let step = Step {
                elapsed: 1_000,
                key: 1,
                cost: 1,
                outbound: 1_000,
                inbound: 1_000,
                fate: Fate::Answered,
            };
            world.run_until(world.now + step.elapsed);
            world.request(rule, step).unwrap();
        }
        assert!(world.hits * 10 > asked * 8, "{rule:?}: {}", world.hits);
    }
}
