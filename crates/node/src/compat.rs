//! The names that public items had in earlier releases. Each one leads to the item under its current name.
//!
//! An enum is re-exported, because its variants cannot be imported through a type alias.

use tollgate_limit::NodeId;

use crate::{View, gossip::Control};

#[deprecated(since = "0.3.0", note = "renamed to `SpanOperation`")]
pub use crate::SpanOperation as Did;

impl Control {
    /// The former name of [`Self::rejoin`].
    #[deprecated(since = "0.3.0", note = "renamed to `rejoin`")]
    pub fn renew(&self) {
        self.rejoin();
    }

    /// The former name of [`Self::fetch_member_list`].
    #[deprecated(since = "0.3.0", note = "renamed to `fetch_member_list`")]
    pub fn pull(&self, from: &NodeId) {
        self.fetch_member_list(from);
    }

    /// The former name of [`Self::report_counters_received`].
    #[deprecated(since = "0.3.0", note = "renamed to `report_counters_received`")]
    pub fn warm(&self, view: &View) {
        self.report_counters_received(view);
    }
}
