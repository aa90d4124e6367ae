//! Runs the manual's checks of a systemd host's files, beside its node.

use std::{fs, process::Command};

use super::program;
use crate::harness::{Host, text, tollgate};

const GUIDE: &str = include_str!("../../../docs/guide/operations.md");
const UNIT: &str = include_str!("../../../deploy/systemd/tollgate.service");
const AS_THE_NODE: &str = "runuser -u tollgate -- ";

#[test]
#[ignore = "needs GNU env"]
fn the_checks_before_a_restart_and_an_upgrade_find_what_stops_a_start() {
    let guide = GUIDE.replace("\\\n    ", "");
    let checks = Vec::from_iter(guide.lines().filter_map(|it| it.strip_prefix(AS_THE_NODE)));
    assert_eq!(checks.len(), 2, "{checks:?}");
    let setting = |name| UNIT.lines().find_map(|it| it.strip_prefix(name)).unwrap();
    let state = format!("/var/lib/{}", setting("StateDirectory="));
    let (_, arguments) = setting("ExecStart=").split_once(' ').unwrap();
    assert_eq!(setting("User="), "tollgate");

    let host = Host::new();
    let config = format!(
        "quic.listen = '{}'\nhttp.listen = '{}'\n",
        host.quic, host.http
    );
    host.write("node.toml", &config);
    fs::create_dir(host.path("state")).unwrap();
    let mut start = host.command("node --config node.toml");
    let _node = host.start_command(start.env("STATE_DIRECTORY", host.path("state")));
    let binary = tollgate().get_program().display().to_string();
    for (mistake, code) in [("", 0), ("secret_file = 'absent'", 2)] {
        host.write("node.toml", format!("{config}{mistake}"));
        for check in &checks {
            assert!(check.replace(" --check", "").ends_with(arguments));
            let check = check
                .replace(&state, host.path("state").to_str().unwrap())
                .replace("/etc/tollgate", host.directory.path().to_str().unwrap())
                .replace("tollgate.new", "tollgate")
                .replace("/usr/local/bin/tollgate", &binary);
            let (name, words) = check.split_once(' ').unwrap();
            let output = Command::new(program(name)).args(words.split(' ')).output();
            let output = output.unwrap();
            let printed = text(&output.stderr);
            assert_eq!(output.status.code(), Some(code), "{check}: {printed}");
            assert_eq!(printed.contains("absent"), code == 2, "{printed}");
        }
    }
}
