//! The body of `GET /v1/cluster/warnings`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The problems of the whole cluster.
#[doc(hidden)]
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
pub struct ClusterWarnings {
    /// Most urgent first.
    pub warnings: Vec<ClusterWarning>,
    /// The members that have reported.
    pub members: Vec<MemberPolicies>,
}

/// One problem.
#[doc(hidden)]
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct ClusterWarning {
    /// A stable name, such as `limit_skipped`. Later releases may add others.
    pub kind: String,
    /// The cause and the remedy.
    pub message: String,
    /// The members that have the problem; empty if it concerns the whole cluster.
    pub members: Vec<String>,
    /// The policy, if the problem concerns only one.
    pub policy: Option<String>,
}

/// The policies that one member runs.
#[doc(hidden)]
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct MemberPolicies {
    pub id: String,
    /// The fingerprint of each policy's limits and response settings, by name.
    pub policies: BTreeMap<String, String>,
}
