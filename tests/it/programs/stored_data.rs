//! The data directory of every release opens whole.
//!
//! An ID lasts an hour at most, so libfaketime gives the node the time at which the directory was written.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::SystemTime,
};

use serde_json::{Value, json};

use super::{FAKETIME_LIBRARY, program};
use crate::harness::{Host, host::succeeded};

const FIRST_WITH_PERSISTENCE: u32 = 2;
const FIRST_WITH_BLOCKS: u32 = 3;
const LIMITS: [&str; 6] = [
    "sliding-window",
    "sliding-log",
    "fixed-window",
    "token-bucket",
    "leaky-bucket",
    "concurrency",
];

#[test]
#[ignore = "needs faketime"]
fn the_counts_receipts_and_blocks_of_every_release_are_whole() {
    let current: u32 = env!("CARGO_PKG_VERSION_MINOR").parse().unwrap();
    for minor in FIRST_WITH_PERSISTENCE..current {
        let host = Host::new();
        let mut tar = Command::new(program("tar"));
        tar.arg("-xzf").arg(archive(minor));
        succeeded(&tar.current_dir(&host.directory).output().unwrap());
        let facts: Value = serde_json::from_str(&host.read("facts.json")).unwrap();
        let _node = host.start_command(&mut node_at(&host, facts["written_at"].as_u64().unwrap()));
        let mut api = host.api();

        let used = |limit, user| {
            let path = format!("/v1/keys?limit={limit}&attr.user={user}");
            host.api().get(&path).unwrap().body["used"].clone()
        };
        for limit in LIMITS {
            assert_eq!(used(limit, "counted"), 3, "0.{minor}.0, {limit}");
        }
        assert_eq!(used("fixed-window", "open"), 1, "0.{minor}.0");
        let statuses = ["open_receipt", "open_receipt", "used_receipt"].map(|name| {
            let body = json!({"id": facts[name]}).to_string();
            api.post("/v1/refund", body).unwrap().status.as_u16()
        });
        assert_eq!(statuses, [200, 409, 409], "0.{minor}.0");
        assert_eq!(used("fixed-window", "open"), 0, "0.{minor}.0");

        let body = json!({"attributes": {"user": "blocked"}}).to_string();
        let is_blocked = !api.post("/v1/check", body).unwrap().is_allowed();
        assert_eq!(is_blocked, minor >= FIRST_WITH_BLOCKS, "0.{minor}.0");
        assert_eq!(api.metric("tollgate_persistence_damaged"), 0, "0.{minor}.0");
    }
}

fn archive(minor: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/data/releases/0.{minor}.0.tar.gz"))
}

/// The command of a node whose clock shows a minute after this Unix time.
fn node_at(host: &Host, unix_seconds: u64) -> Command {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let offset = (unix_seconds + 60).cast_signed() - now.cast_signed();
    let mut command = host.command("node --config node.toml");
    command
        .env("LD_PRELOAD", FAKETIME_LIBRARY)
        .env("FAKETIME", format!("{offset:+}"))
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command
}
