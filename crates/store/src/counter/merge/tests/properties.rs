//! Properties of merging under arbitrary charges, refunds and delivery orders.

use proptest::prelude::*;
use tollgate_limit::{
    Algorithm, Nanos, Rule,
    series::{SeriesUpdate, SeriesWords},
};

use super::{
    Node, Remote, SLICE, START, Sent, SeriesRef, UNIX_ORIGIN, WINDOW, empty_total, leaky_bucket,
    log, sliding, summed, token_bucket,
};
use crate::{
    algorithm::admission::Usage as _,
    counter::{ClockReading, merge},
};

#[derive(Clone, Debug)]
enum Step {
    Charge {
        node: usize,
        units: u64,
    },
    RefundCharge {
        node: usize,
        charge: prop::sample::Index,
    },
    Send {
        node: usize,
    },
    Deliver {
        to: usize,
        sent: prop::sample::Index,
    },
    Pass {
        nanos: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let node = 0..3_usize;
    let index = any::<prop::sample::Index>();
    prop_oneof![
        4 => (node.clone(), 1..9_u64).prop_map(|(node, units)| Step::Charge { node, units }),
        3 => (node.clone(), index).prop_map(|(node, charge)| Step::RefundCharge { node, charge }),
        3 => node.clone().prop_map(|node| Step::Send { node }),
        6 => (node, any::<prop::sample::Index>())
            .prop_map(|(to, sent)| Step::Deliver { to, sent }),
        3 => (0..SLICE).prop_map(|nanos| Step::Pass { nanos }),
    ]
}

#[derive(Clone, Copy, Debug)]
struct Charged {
    at: u64,
    units: u64,
    writer: usize,
    version: u64,
    position: u64,
    refunded: bool,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Three stores with equal clocks converge on the usage of one counter that received everything.
    #[test]
    fn any_delivery_order_gives_the_same_total(
        steps in prop::collection::vec(step(), 1..60),
        order in prop::collection::vec(any::<(usize, usize)>(), 40),
    ) {
        for rule in summed() {
            let mut nodes = [0, 1, 2].map(|number| Node::new(rule, number, 0));
            let mut reference = Node::new(rule, 3, 0);
            let (mut now, mut issued, mut in_flight) = (START, Vec::<Charged>::new(), Vec::<Sent>::new());
            for step in &steps {
                match step {
                    Step::Charge { node, units } => {
                        let number = issued.len() as u64 + 1;
                        let position = nodes[*node].charge(now, *units, number);
                        prop_assert_eq!(position, reference.charge(now, *units, number));
                        let version = nodes[*node].version;
                        let (at, units) = (now, *units);
                        issued.push(Charged { at, units, writer: *node, version, position, refunded: false });
                    }
                    Step::RefundCharge { node, charge } if !issued.is_empty() => {
                        let charge = charge.index(issued.len());
                        let charge = &mut issued[charge];
                        let node = &mut nodes[*node];
                        let known = node.remote.get(&charge.writer).map(|series| series.version);
                        let known = node.number == charge.writer || known >= Some(charge.version);
                        if known && !charge.refunded {
                            charge.refunded = true;
                            let refunded_units = node.refund_at(now, charge.position, charge.units);
                            let refunded_units = u64::try_from(refunded_units).expect("a refund never charges");
                            reference.refund_at(now, charge.position, refunded_units);
                        }
                    }
                    Step::Send { node } => in_flight.extend(nodes[*node].send(now)),
                    Step::Deliver { to, sent } if !in_flight.is_empty() => {
                        let sent = &in_flight[sent.index(in_flight.len())];
                        nodes[*to].merge_with_offset(now, sent, 0);
                    }
                    Step::Pass { nanos } => now += nanos,
                    Step::RefundCharge { .. } | Step::Deliver { .. } => {}
                }
            }
            let last: Vec<_> = nodes.iter().flat_map(|node| node.send(now)).collect();
            for (node, sent) in &order {
                if !last.is_empty() {
                    nodes[node % 3].merge_with_offset(now, &last[sent % last.len()], 0);
                }
            }
            let mut fresh = Node::new(rule, 4, 0);
            for sent in &last {
                nodes.iter_mut().for_each(|node| node.merge_with_offset(now, sent, 0));
                fresh.merge_with_offset(now, sent, 0);
            }
            for later in 0..12 {
                let mut then = now + later * SLICE / 2;
                if let Algorithm::SlidingWindow(_) = rule.algorithm {
                    let unrefunded = issued.iter().filter(|it| !it.refunded && then - it.at < WINDOW);
                    let exact: u64 = unrefunded.map(|it| it.units).sum();
                    prop_assert!(nodes.iter().chain([&fresh]).all(|node| node.used(then) >= exact));
                    // Within the oldest slice, the hints depend on how its units are split among the writers.
                    then = then.next_multiple_of(SLICE);
                }
                let used = reference.used(then);
                prop_assert_eq!(fresh.used(then), used, "combined, {:?}", rule);
                for node in &nodes {
                    prop_assert_eq!(node.used(then), used, "node {}, {:?}", node.number, rule);
                }
            }
        }
    }

    /// With unrelated clocks and arbitrary delays, a node with all series counts at least the last window's
    /// charges, and they expire within two further slices plus the delays.
    #[test]
    fn counts_never_expire_early(
        steps in prop::collection::vec(step(), 1..50),
        clock_leads in prop::array::uniform4(0..1_u64 << 50),
        delays in prop::collection::vec(0..SLICE, 3),
    ) {
        for rule in [sliding(), log()] {
            let mut nodes = [0, 1, 2, 3].map(|number| Node::new(rule, number, clock_leads[number]));
            let (mut now, mut issued, mut in_flight) = (START, Vec::<Charged>::new(), Vec::<Sent>::new());
            for step in &steps {
                match step {
                    Step::Charge { node, units } => {
                        let node = &mut nodes[*node];
                        node.charge(now, *units, 0);
                        let (version, writer) = (node.version, node.number);
                        let (at, units) = (now, *units);
                        issued.push(Charged { at, units, writer, version, position: 0, refunded: false });
                    }
                    Step::Send { node } => in_flight.extend(nodes[*node].send(now)),
                    Step::Deliver { to, sent } if !in_flight.is_empty() => {
                        let sent = &in_flight[sent.index(in_flight.len())];
                        nodes[*to].merge(now, sent);
                    }
                    Step::Pass { nanos } => now += nanos,
                    Step::RefundCharge { .. } | Step::Deliver { .. } => {}
                }
            }
            let last: Vec<_> = nodes[..3].iter().map(|node| node.send(now)).collect();
            for (sent, delay) in last.iter().zip(&delays) {
                now += delay;
                sent.iter().for_each(|sent| nodes[3].merge(now, sent));
            }
            let total: u64 = issued.iter().map(|issued| issued.units).sum();
            for later in 0..16 {
                let then = now + later * SLICE / 2;
                let within = |age: u64| -> u64 {
                    issued.iter().filter(|issued| then - issued.at < age).map(|issued| issued.units).sum()
                };
                let used = nodes[3].used(then);
                prop_assert!(used >= within(WINDOW), "{used} < {} of {total}", within(WINDOW));
            }
            // A series may have been relayed, with delays of at most the length of the run.
            let end = now + (now - START) + WINDOW + 3 * SLICE;
            prop_assert_eq!(nodes[3].used(end), 0);
        }
    }

    /// One hop delays expiry by the transit time, and in a sliding window by at most one more slice.
    #[test]
    fn counts_expire_late_by_a_bounded_time(
        charges in prop::collection::vec((1..9_u64, 0..SLICE), 1..9),
        clock_leads in prop::array::uniform2(0..1_u64 << 50),
        delay in 0..SLICE,
    ) {
        // A window counts its oldest slice in full.
        for (rule, slices) in [(sliding(), 2), (log(), 0)] {
            let mut writer = Node::new(rule, 0, clock_leads[0]);
            let mut other = Node::new(rule, 1, clock_leads[1]);
            let mut now = START;
            for (units, nanos) in &charges {
                writer.charge(now, *units, 0);
                now += nanos;
            }
            let sent = writer.send(now);
            sent.iter().for_each(|sent| other.merge(now + delay, sent));
            for then in (now + delay..now + 2 * WINDOW).step_by(SLICE as usize / 3) {
                let (mut at, mut most) = (START, 0);
                for (units, nanos) in &charges {
                    let is_young = then - at < WINDOW + slices * SLICE + delay;
                    most += if is_young { *units } else { 0 };
                    at += nanos;
                }
                prop_assert!(other.used(then) <= most, "{} > {most}, {rule:?}", other.used(then));
            }
        }
    }

    /// A refund of another writer's charges survives that writer's next series, whatever its delay.
    #[test]
    fn a_refund_survives_newer_series(
        clock_leads in prop::array::uniform2(0..1_u64 << 50),
        delays in prop::array::uniform3(0..SLICE / 2),
        charges in prop::collection::vec((1..9_u64, 0..SLICE / 3), 1..6),
        more in 0..SLICE / 2,
        part in 1..9_u64,
    ) {
        for rule in [sliding(), log()] {
            let mut writer = Node::new(rule, 0, clock_leads[0]);
            let mut other = Node::new(rule, 1, clock_leads[1]);
            let (mut now, mut sum) = (START, 0);
            for (units, nanos) in &charges {
                writer.charge(now, *units, 0);
                (now, sum) = (now + nanos / 4, sum + units);
            }
            let first = writer.send(now);
            now += delays[0];
            first.iter().for_each(|sent| other.merge(now, sent));
            let back = part.min(sum);
            other.refund(now, back, Nanos::ZERO);
            prop_assert_eq!(other.used(now), sum - back);
            for delay in &delays[1..] {
                writer.charge(now + more, 1, 0);
                sum += 1;
                let sent = writer.send(now + more);
                now += more + delay;
                sent.iter().chain(&first).for_each(|sent| other.merge(now, sent));
                prop_assert_eq!(other.used(now), sum - back, "{:?}", rule);
            }
        }
    }

    #[test]
    fn forged_series_are_harmless(
        forged in prop::collection::vec(any::<(Vec<u64>, u64, u64)>(), 1..4),
        small in any::<bool>(),
        now in any::<u64>(),
    ) {
        let rules: Vec<Rule> = summed().into_iter().chain([token_bucket(), leaky_bucket()]).collect();
        for rule in rules {
            let at = ClockReading { now: Nanos::new(now), unix_origin: UNIX_ORIGIN };
            let remote: Vec<_> = forged
                .iter()
                .enumerate()
                .map(|(index, (words, updated_at, offset))| {
                    let mut words = SeriesWords::from(words.as_slice());
                    if small {
                        words.iter_mut().for_each(|word| *word %= 5);
                    }
                    let _ = merge::is_valid(&rule, &words);
                    words.resize(super::length(&rule), u64::MAX);
                    let _ = merge::is_valid(&rule, &words);
                    if matches!(rule.algorithm, Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_)) {
                        // Add totals of other writers, some of which have a series here.
                        words.extend([index as u64 + 1, *updated_at, *offset, now, 1, now, *offset, *updated_at]);
                    }
                    Remote { writer: index, version: 0, updated_at: Nanos::new(*updated_at), offset: *offset, words }
                })
                .collect();
            let series: Vec<SeriesRef<'_>> = remote.iter().map(Remote::as_series).collect();
            let mut total = empty_total(&rule, at, &series);
            let writers = merge::BucketWriters::new(1, &[2]);
            merge::build_total(&rule, total.edit(), at, &series, writers.deleted);
            for (old, new) in [(None, Some(series[0])), (Some(series[0]), None), (None, None)] {
                let update = SeriesUpdate { writer: series[0].writer, others: &series[1..], old, new };
                merge::update_total(&rule, total.edit(), at, update, writers);
            }
            let two = [series[0], series[series.len() - 1]];
            let (last, compacted) = merge::fold(&rule, at, &two, &[], writers);
            let are_valid = two.iter().all(|source| merge::is_valid(&rule, source.words));
            prop_assert!(last <= at.now);
            prop_assert!(!are_valid || merge::is_valid(&rule, &compacted), "{:?}", compacted);
            let _ = merge::expires_at(&rule, at, series[0]);
            let _ = merge::words_in_use(&rule, series[0].words);
            prop_assert!(total.updated_at <= at.now);
            prop_assert!(merge::local_series(&rule, total.view(), at, &series, writers).len() <= 2 + 3 * 10_000);
            let _ = crate::counter::CounterUsage::at(&rule, total.view(), at).used();
        }
    }
}
