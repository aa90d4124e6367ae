//! Gives `cargo run` the dependency features of `cargo test`, so that the two commands share one build.
//!
//! Cargo unifies the features of the workspace's default members, which include this empty crate. Nothing depends on
//! it, so it does not affect `cargo install` or a build with `--package tollgate`.
