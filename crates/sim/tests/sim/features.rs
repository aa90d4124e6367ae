//! The tests' Cargo features stay out of every release build.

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
fn no_release_build_has_a_pausable_clock() {
    assert!(has_feature(&["--edges=normal,build,dev"], "test-util"));
    assert!(!has_feature(&["--edges=normal,build"], "test-util"));
}

#[test]
fn a_release_build_has_mutants_only_on_request() {
    let on_request = ["--features=tollgate-cluster/sabotage"];
    assert!(has_feature(&on_request, "sabotage"));
    assert!(!has_feature(&["--edges=normal,build"], "sabotage"));
}
