//! `cargo run` and `cargo test` share one build, and the tests' Cargo features stay out of the released binary.

use std::{collections::BTreeSet, process::Command};

/// The packages that Cargo resolves, each with its features.
fn resolved(arguments: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--prefix", "none"])
        .args(["--format", "{lib} {f}"])
        .args(arguments)
        .env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../.."))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let tree = String::from_utf8(output.stdout).unwrap();
    let packages = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    packages.map(str::to_owned).collect()
}

fn has_feature(arguments: &[&str], feature: &str) -> bool {
    resolved(arguments)
        .iter()
        .any(|package| package.contains(feature))
}

#[test]
fn the_tests_enable_no_feature_that_would_rebuild_the_program() {
    let run = resolved(&["--edges=normal,build"]);
    let test = resolved(&["--edges=normal,build,dev"]);
    let rebuilt: Vec<_> = run.difference(&test).collect();
    assert!(
        rebuilt.is_empty(),
        "add the tests' further features of these packages to crates/test-features: {rebuilt:#?}"
    );
}

/// Cargo applies the profile's `lto` to a build-time crate only if something also links that crate.
#[test]
fn the_tests_link_no_crate_that_the_program_needs_only_at_build_time() {
    let compiled = resolved(&["--edges=normal,build"]);
    let linked = resolved(&["--edges=normal,no-proc-macro"]);
    let linked_by_tests = resolved(&["--edges=normal,dev,no-proc-macro"]);
    let rebuilt = &(&compiled - &linked) & &linked_by_tests;
    assert!(
        rebuilt.is_empty(),
        "add these to the program's dependencies: {rebuilt:#?}"
    );
}

#[test]
fn the_released_binary_has_no_pausable_clock() {
    assert!(has_feature(&["--edges=normal,build,dev"], "test-util"));
    assert!(!has_feature(
        &["--edges=normal,build", "--package=tollgate"],
        "test-util"
    ));
}

#[test]
fn a_release_build_has_mutants_only_on_request() {
    let on_request = ["--features=tollgate-cluster/sabotage"];
    assert!(has_feature(&on_request, "sabotage"));
    assert!(!has_feature(&["--edges=normal,build"], "sabotage"));
}
