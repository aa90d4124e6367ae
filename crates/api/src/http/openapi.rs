//! Builds the OpenAPI document of the HTTP API.
//!
//! The schemas of operator responses are derived from their serde bodies. Requests and decisions
//! are parsed and written by hand for speed, so `requests`, `responses` and `envoy` declare types
//! that only describe them. Tests check the document against the server in both directions.

#![expect(dead_code, reason = "schema-only types are never constructed")]

#[cfg(test)]
pub(crate) mod conformance;
mod constraints;
pub(super) mod descriptions;
pub(super) mod envoy;
mod headers;
pub(super) mod operation;
pub(super) mod overrides;
pub(super) mod parameters;
pub(super) mod requests;
pub(super) mod responses;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use bytes::Bytes;
use serde_json::{Value, json};
use utoipa::{
    ToSchema,
    openapi::{
        Components, ComponentsBuilder, HttpMethod, InfoBuilder, LicenseBuilder, OpenApiBuilder,
        Paths, RefOr, Schema,
        security::{ApiKey, ApiKeyValue, Http, HttpAuthScheme, SecurityScheme},
    },
};

use self::operation::Operation;
use super::{endpoint::Endpoint, routes::table::documented_routes};

/// The name of the bearer token's security scheme.
const TOKEN: &str = "token";
/// The name of the security scheme of forward-auth.
const PROXY_TOKEN: &str = "proxyToken";

/// Every method that OpenAPI can describe.
const METHODS: [(HttpMethod, &str); 8] = [
    (HttpMethod::Get, "get"),
    (HttpMethod::Post, "post"),
    (HttpMethod::Put, "put"),
    (HttpMethod::Delete, "delete"),
    (HttpMethod::Options, "options"),
    (HttpMethod::Head, "head"),
    (HttpMethod::Patch, "patch"),
    (HttpMethod::Trace, "trace"),
];

/// One route of the table of endpoints.
pub(super) struct Route {
    pub(super) endpoint: Endpoint,
    /// In lower case, or `any`.
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) operation: Operation,
}

pub(crate) static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| document().to_string().into());

fn document() -> Value {
    let routes = documented_routes();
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
        .paths(paths(&routes))
        .components(Some(components(routes)))
        .build();
    let mut document = json!(derived);
    let schemas = &mut document["components"]["schemas"];
    constraints::add(schemas);
    document
}

fn paths(routes: &[Route]) -> Paths {
    let mut paths = Paths::new();
    for route in routes {
        for (method, name) in METHODS {
            if [name, "any"].contains(&route.method) {
                paths.add_path_operation(route.path, vec![method], operation::build(route, name));
            }
        }
    }
    paths
}

fn components(routes: Vec<Route>) -> Components {
    let mut token = Http::new(HttpAuthScheme::Bearer);
    let description = "A token with the operation's `x-tollgate-role`. The role `check` is required only with \
                       `http.require_token`. `x-tollgate-scoped` tells whether the token may have `policies`.";
    token.description = Some(description.to_owned());
    let token = SecurityScheme::Http(token);
    let header = ApiKey::Header(ApiKeyValue::new("Tollgate-Token"));
    let mut components = ComponentsBuilder::new()
        .security_scheme(TOKEN, token)
        .security_scheme(PROXY_TOKEN, SecurityScheme::ApiKey(header));
    // Only a `ResponseKind`, an error or a hand-written schema refers to these.
    let shared = [
        schemas_of::<requests::RefundById>(),
        schemas_of::<overrides::NewOverrides>(),
        schemas_of::<responses::Decision>(),
        schemas_of::<responses::ProxyRefusal>(),
        schemas_of::<responses::ShortRefusal>(),
        schemas_of::<responses::InvalidRequest>(),
        schemas_of::<responses::MiddlewareRefusal>(),
        schemas_of::<responses::Problem>(),
        schemas_of::<envoy::EnvoyResponse>(),
    ];
    let bodies = routes.into_iter().map(|route| route.operation.schemas);
    for (name, schema) in bodies.chain(shared).flatten() {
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
