//! The repository's own files: its manual, manifests and layout.

mod generated_pages;
mod import_cycles;
mod links;
pub(crate) mod manifests;
mod readme;
mod reference_tables;
mod tidy;
