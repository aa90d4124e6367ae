//! The body of `GET /v1/cluster/warnings`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The problems of the whole cluster.
#[doc(hidden)]
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct ClusterWarnings {
    /// Most urgent first.
    pub warnings: Vec<ClusterWarning>,
    /// The members that have reported.
    pub members: Vec<MemberPolicies>,
}

/// The problems of the whole cluster, as far as the caller may see them.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ClusterWarningsBody {
    /// Most urgent first.
    pub(crate) warnings: Vec<ClusterWarning>,
    /// The members that have reported.
    pub(crate) members: Vec<MemberPolicies>,
    /// The `policies` of the caller's token, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scope: Option<BTreeSet<String>>,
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
