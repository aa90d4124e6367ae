//! `tollgate top` in a real terminal: tmux at 80 by 24.

use std::{process::Command, time::Duration};

use tempfile::TempDir;

use super::program;
use crate::{
    harness::{Dev, text, tollgate, until},
    monitoring::watching::cluster_with_traffic,
};

/// A tmux server of the test's own.
struct Tmux(TempDir);

impl Tmux {
    fn run(&self, words: &[&str]) -> String {
        let mut command = Command::new(program("tmux"));
        command.args(["-u", "-f", "/dev/null", "-S"]);
        let output = command
            .arg(self.0.path().join("socket"))
            .args(words)
            .output();
        text(&output.unwrap().stdout)
    }

    /// Waits until the screen has all the parts, and returns it.
    fn until_shown(&self, parts: &[&str]) -> String {
        until(
            &format!("the screen has {parts:?}"),
            Duration::from_secs(60),
            || {
                Some(self.run(&["capture-pane", "-p"]))
                    .filter(|screen| parts.iter().all(|it| screen.contains(it)))
            },
        )
    }
}

impl Drop for Tmux {
    fn drop(&mut self) {
        self.run(&["kill-server"]);
    }
}

#[test]
#[ignore = "needs tmux"]
fn fits_the_screen_and_restores_it_on_q() {
    let cluster = cluster_with_traffic(Dev::start);
    let tmux = Tmux(tempfile::tempdir().unwrap());
    let script = r#"before=$(stty -g); "$0" top --to "$1"; echo "exit $?"; [ "$before" = "$(stty -g)" ] && echo restored; read _"#;
    let binary = tollgate().get_program().to_str().unwrap().to_owned();
    let top = ["sh", "-c", script, &binary, &cluster.nodes[1].http];
    tmux.run(&[&["new-session", "-d", "-x", "80", "-y", "24"][..], &top].concat());
    let screen = tmux.until_shown(&[
        "most refused in 5m",
        "ip=192.0.2.9",
        "default/per-ip",
        "n3",
        "[q]uit",
    ]);
    let first = screen.lines().next().unwrap();
    assert!(first.contains("3 of 3 members active"), "{screen}");
    tmux.run(&["send-keys", "p"]);
    tmux.until_shown(&["most refused in 15m"]);
    tmux.run(&["send-keys", "q"]);
    let screen = tmux.until_shown(&["exit 0", "restored"]);
    assert!(!screen.contains("members active"), "{screen}");
}
