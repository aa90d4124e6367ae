//! Converts the released methods of [`Operator`] to `Metrics`, and keeps the former names of public items.

use crate::operator::{HandoffView, Metrics, Operator};

impl Metrics {
    /// The metrics that an operator's released methods provide. The others have their defaults.
    pub fn from_released(operator: &(impl Operator + ?Sized)) -> Self {
        Self {
            base: operator.metrics(),
            connectivity: operator.connectivity(),
            persistence: operator.persistence(),
            overrides: operator.overrides().map(|store| store.override_metrics()),
            renews_certificate: operator.renews_certificate(),
            ..Self::default()
        }
    }
}

/// The former name of [`HandoffView`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `HandoffView`")]
pub type MotionView = HandoffView;
