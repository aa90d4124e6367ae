//! The simulator's Cargo features stay out of the released binary.

use std::process::Command;

/// The packages and features that Cargo resolves for the default members.
fn resolved(edges: &str) -> String {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--prefix", "none"])
        .args(["--format", "{lib} {f}", "--edges", edges])
        .env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../.."))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn only_test_builds_have_mutants_and_a_pausable_clock() {
    let (build, test) = (resolved("normal,build"), resolved("normal,build,dev"));
    for feature in ["sabotage", "test-util"] {
        assert!(test.contains(feature), "`cargo test` lacks {feature}");
        assert!(!build.contains(feature), "`cargo build` has {feature}");
    }
}
