//! Stands in for utoipa in a build of `tollgate-api` without the OpenAPI document.
//!
//! Otherwise each `#[derive(ToSchema)]` and each `#[schema]` there would need a condition of its own.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

use proc_macro::TokenStream;

/// Accepts `#[schema]` attributes, and generates nothing.
#[proc_macro_derive(ToSchema, attributes(schema))]
pub fn to_schema(_item: TokenStream) -> TokenStream {
    TokenStream::new()
}
