//! Decision IDs, and the actual costs that settle them.

use std::fmt;

use tollgate_limit::Nanos;
use tollgate_wire::client::{Answer, ReceiptedAnswer};

/// The answer to a check, with the decision ID for adjusting its charge.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the check may have been refused"]
pub struct Decision {
    /// Whether the check was admitted, and the state of each limit.
    pub answer: Answer,
    /// Valid for one settle, refund or report.
    pub receipt: Receipt,
    /// For each limit of the answer, the time to regain its whole capacity. It differs from the
    /// window only for buckets.
    pub refill_times: Vec<Nanos>,
}

impl Decision {
    pub(crate) fn new(response: ReceiptedAnswer) -> Self {
        Self {
            answer: response.answer,
            receipt: Receipt(response.receipt),
            refill_times: response.refill_times,
        }
    }
}

/// A decision ID or permit ID: the `id` or `permit_id` of the HTTP API. Either protocol accepts it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Receipt(String);

impl Receipt {
    /// The text to store or pass to another process. [`Receipt::from`] restores it.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<String> for Receipt {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&str> for Receipt {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The actual costs of a reservation, each 0 to 2^53. A limit whose cost is absent keeps its estimate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Usage {
    pub(crate) cost: Option<u64>,
    pub(crate) attributes: Vec<(String, u64)>,
}

impl Usage {
    /// Starts without costs. Set at least one.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the cost for limits that charge the request's cost.
    pub const fn cost(mut self, cost: u64) -> Self {
        self.cost = Some(cost);
        self
    }

    /// Sets the cost for limits that charge the attribute `name`.
    pub fn attribute(mut self, name: impl Into<String>, cost: u64) -> Self {
        self.attributes.push((name.into(), cost));
        self
    }
}
