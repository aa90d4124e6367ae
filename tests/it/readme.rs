//! Runs the README's commands and policy with the built binary, on free ports.

use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{Dev, DevOptions, Host, PATIENT, text, tollgate};

const README: &str = include_str!("../../README.md");
const SAMPLE_POLICIES: &str = include_str!("../../src/command/dev/sample_policies.toml");

#[test]
fn the_commands_and_the_policy_work() {
    let mut terminal = Terminal::new();
    let mut outputs = Vec::new();
    for command in commands() {
        // The first is running now, and the second has its own test below.
        if command != "cargo test" && !command.starts_with("curl ") {
            outputs.push((terminal.run(&command), command));
        }
    }
    for (prefix, expected) in [
        ("tollgate check", "per-ip"),
        ("tollgate status", "3 active"),
        ("tollgate policies check", "6000 per 1m"),
        ("tollgate backtest", "per-ip"),
    ] {
        let found = outputs.iter().find(|(_, line)| line.starts_with(prefix));
        let (output, command) = found.expect(prefix);
        assert!(output.contains(expected), "{command}: {output}");
    }

    // The last command started a cluster with the README's policy.
    for (check, remaining) in [
        ("ip=203.0.113.7", 29),
        (
            "--policy api path=/v1/orders header.x-api-key=k1 plan=pro",
            5999,
        ),
    ] {
        let output = terminal.run(&format!("tollgate check {check}"));
        let response: Value = serde_json::from_str(&output).unwrap();
        assert_eq!(response["limits"][0]["remaining"], remaining, "{output}");
    }
}

mod programs {
    use super::{Terminal, commands};

    #[test]
    #[ignore = "needs curl"]
    fn the_first_check_is_admitted_twenty_times() {
        let commands = commands();
        let curl = commands.iter().find(|it| it.starts_with("curl ")).unwrap();
        let mut terminal = Terminal::new();
        terminal.run(&commands[0]);
        for remaining in (0..20).rev() {
            let response = terminal.run(curl);
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            let header = format!("x-ratelimit-remaining: {remaining}\r");
            assert!(response.contains(&header), "{response}");
        }
        let response = terminal.run(curl);
        assert!(response.starts_with("HTTP/1.1 429"), "{response}");
        assert!(response.contains("retry-after: "), "{response}");
    }
}

/// A shell in a directory laid out like a built checkout, with the README's policy saved in it.
struct Terminal {
    directory: TempDir,
    exports: String,
    cluster: Option<Dev>,
}

impl Terminal {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let debug = root.join("target/debug");
        fs::create_dir_all(&debug).unwrap();
        symlink(tollgate().get_program(), debug.join("tollgate")).unwrap();
        let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
        symlink(tests, root.join("tests")).unwrap();
        fs::write(root.join("policies.toml"), code_blocks("toml")).unwrap();
        Self {
            directory,
            exports: String::new(),
            cluster: None,
        }
    }

    /// Runs a command, which must succeed, and returns its output.
    fn run(&mut self, command: &str) -> String {
        match command.split_whitespace().collect::<Vec<_>>()[..] {
            ["cargo", "run", "--", "dev"] => self.start_cluster(SAMPLE_POLICIES),
            ["tollgate", "dev", "--policies", file] => {
                self.start_cluster(&fs::read_to_string(self.directory.path().join(file)).unwrap());
            }
            ["tollgate", "node" | "keygen", ..] => self.deploy(command),
            ["export", _] => self.exports.push_str(&format!("{command}\n")),
            ["tollgate", "check" | "status", ..] if !command.contains("--to") => {
                return self.shell(&format!("{command} --to http://127.0.0.1:7600"));
            }
            ["curl", ..] | ["tollgate", "check" | "status" | "policies" | "backtest", ..] => {
                return self.shell(command);
            }
            _ => panic!("this test does not know how to run `{command}`"),
        }
        String::new()
    }

    /// Runs a deployment command on loopback. A node exits as soon as it has started.
    fn deploy(&self, command: &str) {
        let host = Host::new();
        let node = format!(
            "node --until-stdin-ends --data-dir {}",
            host.path("data").display()
        );
        let arguments = command
            .replace("tollgate ", "")
            .replace("node", &node)
            .replace("10.0.0.1,10.0.0.2", &host.quic.to_string());
        let output = host
            .command(&arguments)
            .current_dir(&self.directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
    }

    fn start_cluster(&mut self, policies: &str) {
        drop(self.cluster.take());
        self.cluster = Some(Dev::start(&DevOptions {
            nodes: 3,
            policies,
            more: &PATIENT,
        }));
    }

    fn shell(&self, command: &str) -> String {
        let mut script = format!("{}{command}", self.exports);
        let cluster = self.cluster.as_ref().unwrap();
        for (node, port) in cluster.nodes.iter().zip([7600, 7610, 7620]) {
            script = script.replace(
                &format!("127.0.0.1:{port}"),
                node.http.trim_start_matches("http://"),
            );
        }
        let output = Command::new("sh")
            .args(["-c", &script])
            .env("no_proxy", "127.0.0.1")
            .current_dir(&self.directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        assert!(!text(&output.stderr).contains("warning"), "{output:?}");
        text(&output.stdout)
    }
}

/// The README's shell commands in order, without comments.
fn commands() -> Vec<String> {
    let script = code_blocks("sh").replace("\\\n", "");
    let lines = script.lines().filter_map(|line| line.split(" #").next());
    lines.map(|line| line.trim().to_owned()).collect()
}

fn code_blocks(language: &str) -> String {
    let fence = format!("```{language}\n");
    let blocks = README.split(&fence).skip(1);
    blocks.filter_map(|rest| rest.split("```").next()).collect()
}
