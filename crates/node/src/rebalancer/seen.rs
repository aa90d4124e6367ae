//! What of a view the motion goes by, and what tells one view from another.

use std::sync::Arc;

use tollgate_cluster::{MotionView, Placement};
use tollgate_wire::identity::Phase;

use crate::view::View;

/// What tells one view from another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
    generation: u64,
    placement: u64,
}

impl Seen {
    pub(super) fn of(view: &View) -> Self {
        Self {
            generation: view.identity.generation,
            placement: view.placement.fingerprint(),
        }
    }
}

/// The part of a view that the motion goes by. Updates the placement that a joining node prepares for.
pub(super) fn motion_view(view: &View, prospective: &mut Option<Arc<Placement>>) -> MotionView {
    let phase = view.phase();
    *prospective = (phase == Phase::Joining).then(|| {
        let mut members = vec![(view.identity.node.clone(), view.identity.weight)];
        let active = view.placement.members().iter();
        members.extend(active.map(|member| (member.node.clone(), member.weight)));
        let base = prospective.as_ref().unwrap_or(&view.placement);
        Arc::new(base.with_members(&members))
    });
    let members = view.members.iter();
    MotionView {
        placement: Arc::clone(&view.placement),
        own: view.own,
        phase,
        prospective: prospective.clone(),
        members: members
            .map(|member| (member.node.clone(), member.boot, member.phase))
            .collect(),
    }
}
