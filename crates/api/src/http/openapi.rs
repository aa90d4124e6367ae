//! Builds the OpenAPI document of the HTTP API.
//!
//! The schemas of operator responses are derived from their serde bodies. Requests and decisions
//! are parsed and written by hand for speed, so `requests`, `responses` and `envoy` declare types
//! that only describe them. Tests check the document against the server in both directions.

#![expect(dead_code, reason = "schema-only types are never constructed")]

#[cfg(test)]
pub(crate) mod conformance;
mod constraints;
mod descriptions;
mod endpoints;
mod envoy;
mod headers;
mod operation;
mod overrides;
mod requests;
mod responses;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use bytes::Bytes;
use serde_json::{Value, json};
use utoipa::{
    ToSchema,
    openapi::{
        Components, ComponentsBuilder, InfoBuilder, LicenseBuilder, OpenApiBuilder, Paths, RefOr,
        Schema,
        security::{ApiKey, ApiKeyValue, Http, HttpAuthScheme, SecurityScheme},
    },
};

use crate::operator::json::{ClusterBody, ExplanationBody, TrafficBody};
use crate::operator::{
    ClusterEvents, cluster_traffic::ClusterTrafficBody, overrides::OverridesBody,
    policies::PoliciesBody, tenants::TenantsBody, usage::UsageBody, warnings::ClusterWarnings,
};
use crate::tap::TappedChecks;

/// The name of the bearer token's security scheme.
const TOKEN: &str = "token";
/// The name of the security scheme of forward-auth.
const PROXY_TOKEN: &str = "proxyToken";

pub(crate) static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| document().to_string().into());

fn document() -> Value {
    let info = InfoBuilder::new()
        .title("Tollgate")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(descriptions::API))
        .license(Some(
            LicenseBuilder::new()
                .name("MIT OR Apache-2.0")
                .identifier(Some("MIT OR Apache-2.0"))
                .build(),
        ));
    let derived = OpenApiBuilder::new()
        .info(info.build())
        .paths(paths())
        .components(Some(components()))
        .build();
    let mut document = json!(derived);
    let schemas = &mut document["components"]["schemas"];
    constraints::add(schemas);
    // The document of 0.10.0 also has this schema under the name `Motion`,
    // and a generated client has a class for each name.
    schemas["Motion"] = schemas["Handoff"].clone();
    document
}

fn paths() -> Paths {
    let mut paths = Paths::new();
    for endpoint in endpoints::all() {
        for (method, name) in endpoint.methods {
            let operation = operation::operation(&endpoint, name);
            paths.add_path_operation(endpoint.path, vec![method.clone()], operation);
        }
    }
    paths
}

fn components() -> Components {
    let mut token = Http::new(HttpAuthScheme::Bearer);
    let description = "A token with the operation's `x-tollgate-role`. The role `check` is required only with \
                       `http.require_token`. `x-tollgate-scoped` tells whether the token may have `policies`.";
    token.description = Some(description.to_owned());
    let token = SecurityScheme::Http(token);
    let header = ApiKey::Header(ApiKeyValue::new("Tollgate-Token"));
    let mut components = ComponentsBuilder::new()
        .security_scheme(TOKEN, token)
        .security_scheme(PROXY_TOKEN, SecurityScheme::ApiKey(header));
    let schemas = [
        schemas_of::<requests::Check>(),
        schemas_of::<requests::Checks>(),
        schemas_of::<requests::CheckRequest>(),
        schemas_of::<requests::RefundById>(),
        schemas_of::<requests::Refund>(),
        schemas_of::<requests::Settle>(),
        schemas_of::<requests::Report>(),
        schemas_of::<requests::Release>(),
        schemas_of::<requests::Renew>(),
        schemas_of::<responses::Renewed>(),
        schemas_of::<requests::Pause>(),
        schemas_of::<responses::Paused>(),
        schemas_of::<TenantsBody>(),
        schemas_of::<requests::Switch>(),
        schemas_of::<overrides::NewOverrides>(),
        schemas_of::<overrides::SetOverrides>(),
        schemas_of::<overrides::RemoveOverrides>(),
        schemas_of::<overrides::OverridesSet>(),
        schemas_of::<OverridesBody>(),
        schemas_of::<responses::Decision>(),
        schemas_of::<responses::Decisions>(),
        schemas_of::<ExplanationBody>(),
        schemas_of::<responses::Counter>(),
        schemas_of::<responses::Amended>(),
        schemas_of::<responses::ProxyRefusal>(),
        schemas_of::<responses::ShortRefusal>(),
        schemas_of::<responses::InvalidRequest>(),
        schemas_of::<responses::MiddlewareRefusal>(),
        schemas_of::<ClusterBody>(),
        schemas_of::<TrafficBody<'_>>(),
        schemas_of::<ClusterWarnings>(),
        schemas_of::<ClusterEvents>(),
        schemas_of::<TappedChecks>(),
        schemas_of::<ClusterTrafficBody>(),
        schemas_of::<UsageBody>(),
        schemas_of::<PoliciesBody>(),
        schemas_of::<responses::Problem>(),
        schemas_of::<envoy::EnvoyRequest>(),
        schemas_of::<envoy::EnvoyResponse>(),
    ];
    for (name, schema) in schemas.into_iter().flatten() {
        components = components.schema(name, schema);
    }
    components.build()
}

/// The schema of `T` and of every type that it refers to.
fn schemas_of<T: ToSchema>() -> Vec<(String, RefOr<Schema>)> {
    let mut schemas = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut schemas);
    schemas
}
