//! Values that the unit tests share.

use tollgate_limit::{Algorithm, Nanos, NodeId, OldestSlice, Rule, SlidingWindow, Window};

pub(crate) const fn at(millis: u64) -> Nanos {
    Nanos::from_millis(millis)
}

pub(crate) fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

pub(crate) fn window(millis: u64) -> Window {
    Window::new(at(millis)).unwrap()
}

pub(crate) fn rule(limit: u64) -> Rule {
    Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit,
        window: window(60_000),
        slices: 10,
        oldest: OldestSlice::Full,
    }))
}
