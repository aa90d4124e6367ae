//! The handoff state machine of one node, in clusters of 3, 50 and 200.
//!
//! The 3-node cluster is the baseline. A node of a larger cluster holds fewer slots, so a message or a
//! membership change must not cost it more. A join exchanges messages with every member.

use std::{hint::black_box, sync::Arc, time::Duration};

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use tollgate_cluster::{Handoff, HandoffAction, HandoffView, Placement};
use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

const NOW: Nanos = Nanos::ZERO;
const BOOT: BootId = BootId(1);

/// The view of the first of `nodes` active members.
fn view(nodes: u32) -> HandoffView {
    let members: Vec<_> = (0..nodes)
        .filter_map(|number| Some((NodeId::new(&format!("node-{number:03}"))?, 1)))
        .collect();
    let placement = Arc::new(Placement::new(&members));
    let mut names = members.into_iter().map(|(node, _)| node);
    HandoffView {
        own: names.next().and_then(|own| placement.index_of(&own)),
        placement,
        phase: Phase::Active,
        prospective: None,
        members: names.map(|node| (node, BOOT, Phase::Active)).collect(),
    }
}

/// Plays peers that respond to every request at once.
fn respond(handoff: &mut Handoff) {
    while let Some(action) = handoff.poll_action() {
        match action {
            HandoffAction::Subscribe(peer, slots) => handoff.handle_copied(NOW, &peer, &slots),
            HandoffAction::Take(peer, slots) => handoff.handle_final(NOW, &peer, &slots),
            HandoffAction::Offer(peer, slots) => handoff.handle_take(NOW, &peer, &slots),
            HandoffAction::Give(peer, slots) => handoff.handle_acked(NOW, &peer, &slots),
            HandoffAction::Open(_)
            | HandoffAction::Close(_)
            | HandoffAction::Forget(_)
            | HandoffAction::Acked(..) => {}
        }
    }
    assert_eq!(handoff.moving(), (0, 0), "the handoff did not finish");
}

fn join(view: &HandoffView) -> Handoff {
    let mut handoff = Handoff::new();
    handoff.handle_view(NOW, view);
    for (peer, ..) in &view.members {
        handoff.handle_source_connected(NOW, peer, BOOT);
        handoff.handle_follower_connected(NOW, peer, BOOT);
    }
    respond(&mut handoff);
    handoff
}

fn handoff(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("handoff");
    for nodes in [3, 50, 200] {
        let (full, smaller) = (view(nodes), view(nodes - 1));
        group.bench_function(BenchmarkId::new("join", nodes), |bench| {
            bench.iter(|| join(black_box(&full)));
        });
        let mut handoff = join(&full);
        group.bench_function(BenchmarkId::new("message", nodes), |bench| {
            bench.iter(|| handoff.handle_owed(NOW, black_box(&SlotSet::new())));
        });
        group.bench_function(BenchmarkId::new("peer fails and returns", nodes), |bench| {
            bench.iter(|| {
                for view in [&smaller, &full] {
                    handoff.handle_view(NOW, view);
                    respond(&mut handoff);
                }
            });
        });
    }
    group.finish();
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_millis(500));
    targets = handoff
}
criterion_main!(benches);
