//! The repository's own files: its manual, manifests and layout.

mod commands_page;
mod generated_pages;
mod import_cycles;
mod links;
pub(crate) mod manifests;
mod monitoring_pages;
mod readme;
mod reference_tables;
mod rust_examples;
mod tidy;
