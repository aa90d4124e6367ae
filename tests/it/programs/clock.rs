//! A node whose wall clock is wrong, through libfaketime.

use std::{fs, os::unix::fs::PermissionsExt as _, path::PathBuf};

use super::FAKETIME_LIBRARY;
use crate::{
    harness::{Dev, run, text},
    monitoring::{
        history::assert_ticket_is_answered,
        warnings::{start, until_no_warning, until_ready, until_warned},
    },
};

/// Makes nodes restart with a clock that is off by `offset`. Returns the program that they had.
fn set_clock(dev: &mut Dev, offset: &str) -> PathBuf {
    // A static binary would ignore the library.
    let script = format!(
        "#!/bin/sh\nLD_PRELOAD='{FAKETIME_LIBRARY}' FAKETIME={offset} FAKETIME_DONT_FAKE_MONOTONIC=1 exec '{}' \"$@\"\n",
        env!("CARGO_BIN_EXE_tollgate")
    );
    let wrapper = dev.folder.join("fast-clock");
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    std::mem::replace(&mut dev.program, wrapper)
}

#[test]
#[ignore = "needs faketime"]
fn a_ticket_is_answered_a_day_later() {
    assert_ticket_is_answered(|dev| drop(set_clock(dev, "+1d")));
}

#[test]
#[ignore = "needs faketime"]
fn a_wrong_clock_is_named_by_other_members_and_by_a_change() {
    let mut dev = start();
    let binary = set_clock(&mut dev, "+30m");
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
