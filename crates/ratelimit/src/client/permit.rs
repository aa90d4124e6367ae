//! The guard that holds concurrency permits.

use tollgate_wire::client::AdjustedLimit;

use crate::{CallError, Client, Decision, Receipt};

/// The permits of an admitted [`Client::acquire`]. Dropping it releases them.
///
/// Dropping does not block and works on any thread. The client's runtime sends the release and
/// retries for ten seconds. If that fails or the runtime stops first, the permits expire at their TTL.
#[derive(Debug)]
#[must_use = "dropping a permit releases it"]
pub struct Permit {
    client: Client,
    decision: Decision,
    /// `None` once released, or if no concurrency limit was charged.
    id: Option<Receipt>,
}

impl Permit {
    pub(super) const fn new(client: Client, decision: Decision, id: Option<Receipt>) -> Self {
        Self {
            client,
            decision,
            id,
        }
    }

    /// The answer, and the decision ID for the policy's other limits, which a release does not refund.
    pub const fn decision(&self) -> &Decision {
        &self.decision
    }

    /// Releases the permits and waits for the node's response.
    ///
    /// # Errors
    /// [`CallError`]. The release then continues in the background, as after a drop.
    pub async fn release(mut self) -> Result<Vec<AdjustedLimit>, CallError> {
        let Some(id) = &self.id else {
            return Ok(Vec::new());
        };
        let limits = self.client.release(id).await?;
        self.id = None;
        Ok(limits)
    }

    /// Keeps the permits held and returns their id for [`Client::release`]; `None` if there are none.
    #[must_use]
    pub fn detach(mut self) -> Option<Receipt> {
        self.id.take()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            self.client.release_in_background(id);
        }
    }
}
