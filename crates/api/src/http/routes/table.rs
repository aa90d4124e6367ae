//! The table of endpoints, from which [`Endpoint`], authorization, the router and the OpenAPI document follow.
//!
//! An entry gives an endpoint's name, its label in metrics, its access and its routes:
//!
//! ```text
//! Name("label", access) {
//!     method "path" => handler, operation;
//! }
//! ```
//!
//! A route without a handler bypasses the router, and [`Http`](crate::Http) dispatches it. A route without an operation
//! is left out of the document. All routes of an endpoint must have the path of the first, up to any `{`, apart from
//! the page's files.

#[cfg(feature = "http")]
use std::sync::Arc;

#[cfg(feature = "http")]
use axum::{Router, routing};

#[cfg(all(feature = "http", not(feature = "all-protocols")))]
use super::absent::openapi;
#[cfg(feature = "all-protocols")]
use super::monitoring::openapi;
#[cfg(feature = "http")]
use super::{
    adjust, admin, envoy, explain, inspection, keys, monitoring, overrides, records, switches,
};
#[cfg(feature = "http")]
use crate::{http::Shared, limiter::Limiter, operator::Operator};
use crate::{http::endpoint::Access, token::Role};
#[cfg(feature = "all-protocols")]
use crate::{
    http::openapi::{
        Route, descriptions,
        envoy::EnvoyRequest,
        operation::{Operation, PLAIN, ResponseKind},
        overrides::{OverridesSet, RemoveOverrides, SetOverrides},
        parameters, requests, responses,
    },
    operator::{
        ClusterEvents,
        cluster_traffic::ClusterTrafficBody,
        json::{ClusterBody, ExplanationBody, SwitchesBody, TrafficBody},
        overrides::OverridesBody,
        policies::PoliciesBody,
        refusals::ErasedBody,
        tenants::TenantsBody,
        usage::UsageBody,
        warnings::ClusterWarnings,
    },
    tap::TappedChecks,
};

/// A macro, because a build can lack the handlers or the operations, and the check path matches on an enum.
macro_rules! endpoints {
    ($(
        $(#[$doc:meta])*
        $name:ident($label:literal, $access:expr) {
            $($method:ident $path:literal $(=> $handler:path)? $(, $operation:expr)?;)*
        }
    )*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Endpoint {
            $($(#[$doc])* $name,)*
        }

        impl Endpoint {
            pub(crate) const ALL: [Self; [$($label),*].len()] = [$(Self::$name),*];

            /// The endpoint's path, or the common prefix of its paths. Empty for [`Self::Unknown`].
            pub(crate) const fn path(self) -> &'static str {
                match self {
                    $(Self::$name => const { fixed_prefix(&[$($path),*]) },)*
                }
            }

            /// The value of the `call` label in metrics.
            pub(crate) const fn label(self) -> &'static str {
                match self {
                    $(Self::$name => $label,)*
                }
            }

            /// Who may call the endpoint. `is_safe` tells whether the request's method only reads. If not, the role
            /// `operator` replaces `read`. The role `check` is required only with `http.require_token`.
            pub(crate) const fn access(self, is_safe: bool) -> Access {
                let access = match self {
                    $(Self::$name => $access,)*
                };
                if !is_safe && matches!(access, Access::Scoped(Role::Read)) {
                    return Access::Scoped(Role::Operator);
                }
                access
            }
        }

        /// The routes that have a handler.
        #[cfg(feature = "http")]
        pub(super) fn handlers<L: Limiter, O: Operator>() -> Router<Arc<Shared<L, O>>> {
            Router::new() $($($(.route($path, routing::$method($handler)))?)*)*
        }

        /// The routes that have an operation.
        #[cfg(feature = "all-protocols")]
        pub(in crate::http) fn documented_routes() -> Vec<Route> {
            vec![$($($(Route {
                endpoint: Endpoint::$name,
                method: stringify!($method),
                path: $path,
                operation: $operation,
            },)?)*)*]
        }
    };
}

endpoints! {
    Check("check", Access::Scoped(Role::Check)) {
        post "/v1/check",
            Operation::decision("Decides one check.")
                .description(descriptions::CHECK)
                .parameters([parameters::WAIT, parameters::MAX_WAIT, parameters::PREFER]);
    }
    Checks("checks", Access::Scoped(Role::Check)) {
        post "/v1/checks",
            Operation::json::<responses::Decisions>("Decides up to 1000 independent checks.")
                .description(descriptions::CHECKS)
                .body::<requests::Checks>()
                .errors(&[400, 403, 408, 413, 415]);
    }
    Explain("explain", Access::Scoped(Role::Check)) {
        post "/v1/explain" => explain::explain,
            Operation::json::<ExplanationBody>(
                "Reports which limits of a policy apply to a check, without deciding it.",
            )
            .description(descriptions::EXPLAIN)
            .body::<requests::Check>()
            .errors(Operation::CHECK_ERRORS);
    }
    ForwardAuth("forward_auth", Access::Scoped(Role::Check)) {
        any "/v1/forward-auth/{policy}",
            Operation::new(
                ResponseKind::Proxy,
                "Decides a request on behalf of a reverse proxy. If a path follows the policy, that path \
                 and the query belong to the proxied request and the status parameters are ignored.",
            )
            .description(descriptions::FORWARD_AUTH)
            .parameters([
                parameters::POLICY_IN_PATH,
                parameters::DENY_STATUS,
                parameters::UNDECIDED_STATUS,
                parameters::BODY,
                parameters::REJECTED_STATUS,
            ]);
    }
    CheckRequest("check_request", Access::Scoped(Role::Check)) {
        post "/v1/check-request",
            Operation::new(
                ResponseKind::Middleware,
                "Decides a request that an application's middleware describes.",
            )
            .description(descriptions::CHECK_REQUEST)
            .body::<requests::CheckRequest>()
            .parameters([
                parameters::READING,
                parameters::REPORT,
                parameters::CHARGED,
                parameters::SUPPORTS,
                parameters::MAX_WAIT,
            ]);
    }
    Reserve("reserve", Access::Scoped(Role::Service)) {
        post "/v1/reserve",
            Operation::decision("Charges an estimated cost, to be settled later.")
                .description(descriptions::RESERVE)
                .parameters([parameters::WAIT, parameters::MAX_WAIT]);
    }
    Settle("settle", Access::Scoped(Role::Service)) {
        post "/v1/settle" => adjust::settle,
            Operation::adjustment::<requests::Settle, responses::Adjusted>(
                "Replaces a reservation's estimate with the actual cost.",
            )
            .description(descriptions::SETTLE);
    }
    /// The handler requires the role `service` for a refund that no limit asks for.
    Refund("refund", Access::Scoped(Role::Check)) {
        post "/v1/refund" => adjust::refund,
            Operation::adjustment::<requests::Refund, responses::Adjusted>(
                "Refunds a check by its decision ID, or refunds a cost to the matching limits.",
            )
            .description(descriptions::REFUND);
    }
    Report("report", Access::Scoped(Role::Check)) {
        post "/v1/report" => adjust::report,
            Operation::adjustment::<requests::Report, responses::Adjusted>(
                "Reports success or failure to limits that count failures.",
            )
            .description(descriptions::REPORT);
    }
    Acquire("acquire", Access::Scoped(Role::Service)) {
        post "/v1/acquire",
            Operation::decision("Decides a check and acquires concurrency permits.")
                .description(descriptions::ACQUIRE)
                .parameters([parameters::WAIT, parameters::MAX_WAIT, parameters::SUPPORTS]);
    }
    Release("release", Access::Scoped(Role::Check)) {
        post "/v1/release" => adjust::release,
            Operation::adjustment::<requests::Release, responses::Adjusted>(
                "Releases concurrency permits. Idempotent.",
            )
            .description(descriptions::RELEASE);
    }
    Renew("renew", Access::Scoped(Role::Check)) {
        post "/v1/renew" => adjust::renew,
            Operation::adjustment::<requests::Renew, responses::Renewed>(
                "Renews leased concurrency permits.",
            )
            .description(descriptions::RENEW);
    }
    Pause("pause", Access::Scoped(Role::Service)) {
        post "/v1/pause" => adjust::pause,
            Operation::adjustment::<requests::Pause, responses::Paused>(
                "Refuses the keys of a check on every node, for a time.",
            )
            .description(descriptions::PAUSE);
    }
    Cluster("cluster", Access::Scoped(Role::Read)) {
        get "/v1/cluster" => admin::cluster,
            Operation::json::<ClusterBody>("Returns cluster membership and placement.");
    }
    Traffic("traffic", Access::Scoped(Role::Read)) {
        get "/v1/traffic" => admin::traffic,
            Operation::json::<TrafficBody<'_>>(
                "Returns this node's traffic by limit, and its busiest keys.",
            )
            .description(descriptions::TRAFFIC);
    }
    ClusterTraffic("cluster_traffic", Access::Scoped(Role::Read)) {
        get "/v1/cluster/traffic" => inspection::cluster_traffic,
            Operation::json::<ClusterTrafficBody>(
                "Returns the traffic of all members, with its history and the busiest keys.",
            )
            .description(descriptions::CLUSTER_TRAFFIC)
            .parameters([parameters::PERIOD])
            .errors(&[400]);
    }
    ClusterWarnings("cluster_warnings", Access::Scoped(Role::Read)) {
        get "/v1/cluster/warnings" => inspection::cluster_warnings,
            Operation::json::<ClusterWarnings>(
                "Returns the problems of all members, each with its cause and remedy.",
            )
            .description(descriptions::WARNINGS);
    }
    ClusterEvents("cluster_events", Access::Scoped(Role::Read)) {
        get "/v1/cluster/events" => inspection::cluster_events,
            Operation::json::<ClusterEvents>(
                "Returns the recent thresholds, bans and changes of all members.",
            )
            .description(descriptions::EVENTS);
    }
    ClusterTenants("cluster_tenants", Access::Scoped(Role::Read)) {
        get "/v1/cluster/tenants" => inspection::cluster_tenants,
            Operation::json::<TenantsBody>(
                "Returns each tenant's use and refusals of the limits with `fair_by`.",
            )
            .description(descriptions::TENANTS);
    }
    ClusterTap("cluster_tap", Access::Scoped(Role::Read)) {
        get "/v1/cluster/tap" => inspection::cluster_tap,
            Operation::json::<TappedChecks>(
                "Returns a sample of the checks that all members have received since the previous poll.",
            )
            .description(descriptions::TAP)
            .parameters([
                parameters::TAP_SESSION,
                parameters::ONLY_POLICY,
                parameters::TAP_ATTRIBUTES,
                parameters::TAP_USER_AGENT,
                parameters::TAP_PATH,
            ])
            .errors(&[400]);
    }
    ClusterUsage("cluster_usage", Access::Unscoped(Role::Read)) {
        get "/v1/cluster/usage" => records::member_usage,
            Operation::new(
                ResponseKind::Object,
                "Returns a part of one member's sums of its usage records, for `tollgate usage`.",
            )
            .description(descriptions::CLUSTER_USAGE)
            .parameters([parameters::MEMBER, parameters::POLL])
            .errors(&[400, 503]);
    }
    History("history", Access::Unscoped(Role::Operator)) {
        delete "/v1/history" => records::erase,
            Operation::json::<ErasedBody>("Erases a customer from the history of every member.")
                .description(descriptions::ERASE)
                .parameters([parameters::ERASED_ATTRIBUTE])
                .errors(&[400, 503]);
    }
    Usage("usage", Access::Scoped(Role::Read)) {
        get "/v1/usage" => inspection::usage,
            Operation::json::<UsageBody>(
                "Returns every counter, override and block that applies to some attributes.",
            )
            .description(descriptions::USAGE)
            .parameters([
                parameters::ONLY_POLICY,
                parameters::BARE_VALUE,
                parameters::SINCE,
                parameters::CUSTOMER_ATTRIBUTES,
            ])
            .errors(&[400, 404, 503]);
    }
    Policies("policies", Access::Scoped(Role::Read)) {
        get "/v1/policies" => inspection::policies,
            Operation::json::<PoliciesBody>("Returns the limits that this node has loaded.")
                .description(descriptions::POLICIES)
                .parameters([parameters::NETWORKS]);
    }
    Keys("keys", Access::Scoped(Role::Read)) {
        get "/v1/keys" => keys::read,
            Operation::json::<responses::Counter>("Returns the state of one counter.")
                .description(descriptions::KEY)
                .parameters(parameters::COUNTER)
                .errors(&[400, 403, 404, 503]);
        delete "/v1/keys" => keys::reset,
            Operation::no_content("Resets one counter and lifts its ban or pause.")
                .description(descriptions::RESET)
                .parameters(parameters::COUNTER)
                .errors(&[400, 403, 404, 503]);
    }
    Members("members", Access::Unscoped(Role::Operator)) {
        delete "/v1/members/{id}" => admin::forget_member,
            Operation::no_content(
                "Stops counting a node that is gone for good as a voter, on every member.",
            )
            .parameters([parameters::NODE_IN_PATH])
            .errors(&[404, 409]);
    }
    Overrides("overrides", Access::Scoped(Role::Read)) {
        get "/v1/overrides" => overrides::list,
            Operation::json::<OverridesBody>(
                "Returns one page of the overrides and blocks, in the order of their ids.",
            )
            .parameters([parameters::AFTER, parameters::PAGE_SIZE])
            .errors(&[400, 503]);
        post "/v1/overrides" => overrides::set,
            Operation::json::<OverridesSet>(
                "Gives a limit another number or blocks some attributes, on all nodes.",
            )
            .description(descriptions::SET_OVERRIDES)
            .body::<SetOverrides>()
            .errors(&[400, 404, 408, 409, 413, 415, 503]);
    }
    Override("override", Access::Scoped(Role::Read)) {
        delete "/v1/overrides/{id}" => overrides::remove,
            Operation::no_content("Removes an override or a block, on all nodes.")
                .parameters([parameters::OVERRIDE_IN_PATH])
                .errors(&[400, 404, 503]);
        post "/v1/overrides/remove" => overrides::removal::remove,
            Operation::json::<OverridesBody>(
                "Removes overrides or blocks by id or by key, and returns them with warnings.",
            )
            .description(descriptions::REMOVE_OVERRIDES)
            .body::<RemoveOverrides>()
            .errors(&[400, 404, 408, 409, 413, 415, 503]);
    }
    KillSwitch("kill_switch", Access::Unscoped(Role::Operator)) {
        put "/v1/switches/kill" => switches::kill,
            Operation::json::<SwitchesBody>(
                "Sets the bypass: all nodes admit every check without counting it.",
            )
            .description(descriptions::BYPASS)
            .body::<requests::Switch>()
            .errors(&[400, 408, 413, 415]);
    }
    ShadowSwitch("shadow_switch", Access::Unscoped(Role::Operator)) {
        put "/v1/switches/shadow" => switches::shadow,
            Operation::json::<SwitchesBody>(
                "Sets the shadow switch: all nodes count checks but refuse none.",
            )
            .description(descriptions::SHADOW)
            .body::<requests::Switch>()
            .errors(&[400, 408, 413, 415]);
    }
    EnvoyJson("envoy_json", Access::Unscoped(Role::Check)) {
        post "/json" => envoy::json,
            Operation::new(
                ResponseKind::Envoy,
                "Envoy's `ShouldRateLimit` as proto3 JSON. If the gRPC listener has a token, it requires that \
                 token or the operator token.",
            )
            .body::<EnvoyRequest>()
            .errors(Operation::CHECK_ERRORS);
    }
    Healthcheck("healthcheck", Access::Open) {
        get "/healthcheck" => monitoring::healthcheck,
            Operation::text("Readiness probe of envoyproxy/ratelimit: `OK`, or status 500.")
                .errors(&[500]);
    }
    Livez("livez", Access::Open) {
        get "/livez" => monitoring::livez,
            Operation::text("Liveness probe: `ok` while the process runs.");
    }
    Readyz("readyz", Access::Open) {
        get "/readyz" => monitoring::readyz,
            Operation::text("Readiness probe: 503 while the node is joining or leaving.")
                .description(descriptions::READYZ)
                .errors(&[503]);
    }
    Metrics("metrics", Access::Open) {
        get "/metrics" => monitoring::metrics,
            Operation::new(
                ResponseKind::Text(&["application/openmetrics-text", PLAIN]),
                "Returns metrics as OpenMetrics 1.0, or as Prometheus text 0.0.4 if `Accept` prefers it.",
            );
    }
    OpenApi("openapi", Access::Open) {
        get "/openapi.json" => openapi, Operation::new(ResponseKind::Object, "This document.");
    }
    /// The status page and its files.
    Page("page", Access::Open) {
        get "/" => monitoring::page,
            Operation::new(ResponseKind::Text(&["text/html"]), "The live status page.");
        get "/page.js" => monitoring::script;
        get "/page.css" => monitoring::style;
    }
    /// Any other path. It never reaches a handler.
    Unknown("unknown", Access::Open) {}
}

/// The first of `paths` up to its parameter, if it has one.
const fn fixed_prefix(paths: &[&'static str]) -> &'static str {
    let [path, ..] = paths else { return "" };
    let mut end = 0;
    while end < path.len() && path.as_bytes()[end] != b'{' {
        end += 1;
    }
    path.split_at(end).0
}
