//! The node's interface to the operator state: overrides, blocks and switches.

use std::sync::Arc;

use tollgate_cluster::{Switch, report::Switches};
use tollgate_limit::{
    Attributes, Limit, LimitCheck, Override, OverrideChange, OverrideError, OverrideId,
    OverrideSpec, SpecError,
};

use super::Node;

impl Node {
    /// Sets all of these overrides or none. Returns when they are [committed](Self::commit_operator_state).
    ///
    /// # Errors
    /// [`OverrideError`].
    pub async fn set_overrides(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> Result<Vec<OverrideChange>, OverrideError> {
        let changes = self.operator_state.set_overrides(specs)?;
        self.operator_state.commit().await.map(|()| changes)
    }

    /// Why the change that was just committed may be missing on most of the cluster.
    #[must_use]
    pub fn reach_warning(&self) -> Option<&'static str> {
        self.operator_state
            .reach_warning(self.local.degradation.is_cut_off())
    }

    /// Why a new block of an address may refuse more callers, or fewer, than the operator expects.
    #[must_use]
    pub fn network_warnings(&self, value: &Override) -> Vec<String> {
        self.operator_state.index().network_warnings(value)
    }

    /// Whether an override has exactly these attributes, in any spelling.
    #[must_use]
    pub fn override_has_attributes(&self, value: &Override, given: &[(String, String)]) -> bool {
        self.operator_state.index().has_attributes(value, given)
    }

    /// Removes an override. Returns when that is [committed](Self::commit_operator_state).
    ///
    /// # Errors
    /// [`OverrideError`].
    pub async fn remove_override(&self, id: OverrideId) -> Result<(), OverrideError> {
        self.operator_state.remove_override(id)?;
        self.operator_state.commit().await
    }

    /// Waits until the changes so far are on this node's disk, if it has persistence. If a peer is reachable, it also
    /// waits up to a second until one has them.
    ///
    /// # Errors
    /// [`OverrideError::NotSaved`].
    pub async fn commit_operator_state(&self) -> Result<(), OverrideError> {
        self.operator_state.commit().await
    }

    /// At most `count` overrides in the order of their ids, starting after `after`.
    ///
    /// # Errors
    /// [`OverrideError::CatchingUp`].
    pub fn overrides(
        &self,
        after: Option<OverrideId>,
        count: usize,
    ) -> Result<Vec<Arc<Override>>, OverrideError> {
        self.operator_state.list_overrides(after, count)
    }

    /// Why an override does not apply under this node's policies; `None` if it does.
    #[must_use]
    pub fn why_inactive(&self, value: &Override) -> Option<SpecError> {
        self.operator_state.index().validate(value).err()
    }

    /// Why an override may not select the checks that the operator has in mind.
    #[must_use]
    pub fn override_warnings(&self, value: &Override) -> Vec<String> {
        self.operator_state.index().warnings(value)
    }

    /// The override that sets a limit's number for these attributes. [`Limit::rule_under`] gives the resulting rule.
    #[must_use]
    pub fn override_for(
        &self,
        limit: &Limit,
        attributes: &Attributes<'_>,
    ) -> Option<Arc<Override>> {
        let index = self.operator_state.index_if_nonempty()?;
        index
            .find_override(limit, attributes, self.operator_state.unix_ms())
            .cloned()
    }

    /// The block that refuses checks of a policy with these attributes. Such checks are not counted.
    #[must_use]
    pub fn block_for(&self, policy: &str, attributes: &Attributes<'_>) -> Option<LimitCheck> {
        let (index, policies) = (self.operator_state.index_if_nonempty()?, self.policies());
        let policy = (policy, policies.policy(policy)?);
        index.block_check(
            policy,
            attributes,
            self.operator_state.unix_ms(),
            &self.config.node,
        )
    }

    /// Completes a shortened `mask` from a traffic report, if an override has the full one.
    #[must_use]
    pub fn full_mask(&self, mask: &str) -> Option<String> {
        self.operator_state
            .index_if_nonempty()?
            .full_mask(mask)
            .map(str::to_owned)
    }

    /// The attributes that blocks use; `None` if there are no overrides.
    #[must_use]
    pub fn block_attributes(&self) -> Option<Arc<[String]>> {
        Some(Arc::clone(
            self.operator_state.index_if_nonempty()?.block_attributes(),
        ))
    }

    /// The limit under which metrics report blocked checks.
    #[must_use]
    pub fn blocked_limit(&self) -> Arc<Limit> {
        Arc::clone(self.operator_state.index().blocked_limit())
    }

    /// Whether this node has received the cluster's overrides and switches since it started.
    #[must_use]
    pub fn has_operator_state(&self) -> bool {
        self.operator_state.update_caught_up()
    }

    /// Sets the cluster-wide kill or shadow switch. The change reaches every node within a second.
    pub fn set_switch(&self, switch: Switch, on: bool) {
        self.operator_state.set_switch(switch, on);
    }

    /// Whether a switch is on, as far as this node knows.
    #[must_use]
    pub fn is_switched(&self, switch: Switch) -> bool {
        match switch {
            Switch::Kill => self.operator_state.switches.is_killed(),
            Switch::Shadow => self.operator_state.switches.is_shadow(),
        }
    }

    /// The switches as this node knows them.
    #[must_use]
    pub fn switches(&self) -> Switches {
        Switches {
            kill: self.is_switched(Switch::Kill),
            shadow: self.is_switched(Switch::Shadow),
        }
    }
}
