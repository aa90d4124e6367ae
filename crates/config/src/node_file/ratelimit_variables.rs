//! Finds the variables of envoyproxy/ratelimit that a migrated deployment still sets, and that a node does not read.

use std::env;

use super::raw::{ChargeRefused, RawNode};
use crate::ConfigError;

/// Fails if Envoy's service is on, and a variable is on without the setting that replaces it.
pub(super) fn require_settings(raw: &RawNode) -> Result<(), ConfigError> {
    let (Some(envoy), grpc) = (&raw.envoy, &raw.grpc) else {
        return Ok(());
    };
    let charges_exceeded = envoy.charge_refused == ChargeRefused::Exceeded;
    let replacements = [
        (
            "SHADOW_MODE",
            "envoy.shadow_mode",
            envoy.shadow_mode.is_some(),
        ),
        (
            "LIMIT_RESPONSE_HEADERS_ENABLED",
            "envoy.response_headers",
            envoy.response_headers.is_some(),
        ),
        (
            "NEAR_LIMIT_RATIO",
            "envoy.near_limit_ratio",
            envoy.near_limit_ratio.is_some(),
        ),
        (
            "MERGE_DOMAIN_CONFIG",
            "envoy.merge_domains = true",
            envoy.merge_domains,
        ),
        (
            "RESPONSE_DYNAMIC_METADATA",
            "envoy.metadata = true",
            envoy.metadata,
        ),
        (
            "STOP_CACHE_KEY_INCREMENT_WHEN_OVERLIMIT",
            "envoy.charge_refused = \"exceeded\"",
            charges_exceeded,
        ),
        (
            "GRPC_SERVER_USE_TLS",
            "grpc.certificate and grpc.key",
            grpc.certificate.is_some(),
        ),
        (
            "GRPC_CLIENT_TLS_CACERT",
            "grpc.authority",
            grpc.authority.is_some(),
        ),
        (
            "GRPC_CLIENT_TLS_SAN",
            "grpc.client_names",
            grpc.client_names.is_some(),
        ),
        (
            "GRPC_MAX_CONNECTION_AGE",
            "grpc.max_connection_age",
            grpc.max_connection_age.is_some(),
        ),
    ];
    let mut lacking = replacements
        .into_iter()
        .filter(|(name, _, is_set)| !is_set && is_on(name));
    lacking.next().map_or(Ok(()), |(name, setting, _)| {
        Err(ConfigError::Environment {
            name,
            wrong: "a node does not read this variable of envoyproxy/ratelimit".to_owned(),
            right: format!("set {setting} in node.toml, or unset the variable"),
        })
    })
}

/// The variables that are on, and that no setting replaces.
pub fn unsupported_ratelimit_variables() -> impl Iterator<Item = &'static str> {
    let names = [
        "QUOTA_MODE",
        "LIMIT_PER_UNIT_HEADERS_ENABLED",
        "LIMIT_REQUEST_HEADERS_ENABLED",
        "USE_CALENDAR_MONTH_RATE_LIMIT",
        "USE_CALENDAR_YEAR_RATE_LIMIT",
        "WEEK_RATE_LIMIT_RESET_DAY",
        "HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED",
    ];
    names.into_iter().filter(|name| is_on(name))
}

/// Whether a variable is set, and is not a boolean that Go's `strconv.ParseBool` reads as false.
fn is_on(name: &str) -> bool {
    // For these numbers, 0 differs from the default.
    let is_number = [
        "NEAR_LIMIT_RATIO",
        "GRPC_MAX_CONNECTION_AGE",
        "WEEK_RATE_LIMIT_RESET_DAY",
    ]
    .contains(&name);
    let value = env::var_os(name).unwrap_or_default();
    let is_false = ["false", "f", "0"]
        .iter()
        .any(|it| value.eq_ignore_ascii_case(it));
    !value.is_empty() && (is_number || !is_false)
}
