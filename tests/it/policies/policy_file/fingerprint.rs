//! A policy file has the same fingerprint in every release that can read it, or a mixed cluster would report that its
//! policies differ.
//!
//! The fingerprint hashes `Debug` output. If this test fails, restore that output and leave the values alone: a new
//! field must appear only when it is set, as in the `Debug` of `LimitOptions`.

use std::fs;

use super::accepted;

/// Each file has the settings that a release added. The value is `policies` in that release's `/v1/cluster`.
const RELEASED: [(&str, &str); 5] = [
    ("0.1.0", "b4d7cbaf33300fe9"),
    ("0.2.0", "4ac0aef90e3bf85a"),
    ("0.3.0", "d5d90308d9d97f0f"),
    ("0.4.0", "f24c52d6aa3b9b94"),
    ("0.8.0", "a64c1d2263768dcb"),
];

fn policies_of(release: &str) -> String {
    let root = env!("CARGO_MANIFEST_DIR");
    fs::read_to_string(format!("{root}/tests/data/fingerprints/{release}.toml")).unwrap()
}

#[test]
fn the_fingerprint_never_changes_between_releases() {
    for (release, expected) in RELEASED {
        let fingerprint = accepted(&policies_of(release)).policies.fingerprint();
        assert_eq!(format!("{fingerprint:016x}"), expected, "{release}");
    }
}

/// `.ci/long` selects tests by this module's name.
mod upgrade {
    use super::{RELEASED, policies_of};
    use crate::harness::{Dev, DevOptions, PATIENT, previous_is_at_least, previous_release};

    #[test]
    #[ignore = "long tier"]
    fn the_previous_release_reports_the_pinned_fingerprints() {
        for (release, expected) in RELEASED.into_iter().filter(|it| previous_is_at_least(it.0)) {
            let options = DevOptions {
                nodes: 1,
                policies: &policies_of(release),
                more: &PATIENT,
            };
            let dev = Dev::start_program(previous_release().as_ref(), &options);
            let cluster = dev.node(0).get("/v1/cluster").unwrap().body;
            assert_eq!(cluster["policies"], expected, "{release}");
        }
    }
}
