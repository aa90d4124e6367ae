//! A node whose wall clock is wrong, through libfaketime.

use std::{fs, os::unix::fs::PermissionsExt as _};

use super::FAKETIME_LIBRARY;
use crate::{
    harness::{run, text},
    monitoring::warnings::{start, until_no_warning, until_ready, until_warned},
};

#[test]
#[ignore = "needs faketime"]
fn a_wrong_clock_is_named_by_other_members_and_by_a_change() {
    let mut dev = start();
    // A static binary would ignore the library.
    let script = format!(
        "#!/bin/sh\nLD_PRELOAD='{FAKETIME_LIBRARY}' FAKETIME=+30m FAKETIME_DONT_FAKE_MONOTONIC=1 exec '{}' \"$@\"\n",
        env!("CARGO_BIN_EXE_tollgate")
    );
    let wrapper = dev.folder.join("fast-clock");
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let binary = std::mem::replace(&mut dev.program, wrapper);
    dev.stop(0);
    dev.restart(0);
    until_ready(&dev, 0);
    until_warned(&dev, "clock", &["the clock of n1 is 30 min ahead"]);
    let block = run(&[
        "overrides",
        "block",
        "--for",
        "1h",
        "user=a",
        "--to",
        &dev.nodes[0].http,
    ]);
    assert!(
        text(&block.stderr).contains("clock is ahead of"),
        "{block:?}"
    );

    dev.program = binary;
    dev.stop(0);
    dev.restart(0);
    until_ready(&dev, 0);
    until_no_warning(&dev);
}
