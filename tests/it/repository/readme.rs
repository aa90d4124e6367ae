//! Runs the commands and policies of the README and of "Write limits" with the built binary, on free ports.

use std::{fs, os::unix::fs::symlink, process::Command};

use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{Dev, DevOptions, PATIENT, text, tollgate};

const GUIDE: &str = include_str!("../../../docs/guide/policies.md");
const README: &str = include_str!("../../../README.md");
const SAMPLE_POLICIES: &str = include_str!("../../../src/command/dev/sample_policies.toml");

#[test]
fn the_commands_and_the_policy_work() {
    let mut terminal = Terminal::new(README);
    let mut outputs = String::new();
    for command in commands(README) {
        // The first is running now, and the others have tests of their own.
        if !["cargo test", "docker/chaos"].contains(&&*command) && !command.contains("curl ") {
            outputs.push_str(&terminal.run(&command));
        }
    }
    assert!(outputs.contains("3 active"), "{outputs}");

    // The last command started a cluster with the README's policy.
    for (key, remaining) in [("a", 19), ("a", 18), ("b", 19)] {
        let response = terminal.check(&format!("header.x-api-key={key}"));
        assert_eq!(response["limits"][0]["remaining"], remaining, "{response}");
    }
}

#[test]
fn the_plans_and_quotas_of_the_guide_work() {
    let (_, section) = GUIDE.split_once("## Plans and quotas").unwrap();
    let mut terminal = Terminal::new(section);
    terminal.run(
        &commands(README)
            .into_iter()
            .find(|it| it.starts_with("export"))
            .unwrap(),
    );
    terminal.run("tollgate dev --policies policies.toml");
    let output = terminal.run(&commands(section)[0]);
    for line in code_blocks(section, "text")[0].lines() {
        let start = line.trim_end_matches("...");
        assert!(output.contains(start), "{line}: {output}");
    }
    for (attributes, remaining) in [
        ("customer=a plan=free", [19, 999]),
        ("customer=b plan=pro", [599, 99_999]),
    ] {
        let response = terminal.check(attributes);
        let left = [0, 1].map(|limit| &response["limits"][limit]["remaining"]);
        assert_eq!(left, remaining, "{response}");
    }
}

mod programs {
    use super::{README, Terminal, code_blocks, commands};

    #[test]
    #[ignore = "needs curl"]
    fn three_nodes_share_the_first_count() {
        let mut terminal = Terminal::new(README);
        let outputs = commands(README)[..2]
            .iter()
            .map(|it| terminal.run(it))
            .collect::<String>();
        assert_eq!(outputs.replace('\r', ""), code_blocks(README, "text")[1]);
    }
}

/// A shell in a directory laid out like a built checkout, with a page's first policy saved in it.
struct Terminal {
    directory: TempDir,
    exports: String,
    cluster: Option<Dev>,
}

impl Terminal {
    fn new(page: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let debug = root.join("target/debug");
        fs::create_dir_all(&debug).unwrap();
        symlink(tollgate().get_program(), debug.join("tollgate")).unwrap();
        fs::write(root.join("policies.toml"), code_blocks(page, "toml")[0]).unwrap();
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
            ["export", _] => self.exports.push_str(&format!("{command}\n")),
            ["tollgate", "check" | "status", ..] => {
                return self.shell(&format!("{command} --to 127.0.0.1:7600"));
            }
            ["for", ..] | ["tollgate", "policies", ..] => return self.shell(command),
            _ => panic!("this test does not know how to run `{command}`"),
        }
        String::new()
    }

    fn check(&mut self, attributes: &str) -> Value {
        serde_json::from_str(&self.run(&format!("tollgate check {attributes}"))).unwrap()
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
            let (_, actual) = node.http.rsplit_once(':').unwrap();
            script = script.replace(&format!(" {port}"), &format!(" {actual}"));
            script = script.replace(&format!(":{port}"), &format!(":{actual}"));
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

/// A page's shell commands in order, without comments. A loop is one command.
fn commands(page: &str) -> Vec<String> {
    let script = code_blocks(page, "sh").concat().replace("\\\n", "");
    let script = script.replace("do\n", "do").replace("\ndone", "; done");
    let lines = script.lines().filter_map(|line| line.split(" #").next());
    lines.map(|line| line.trim().to_owned()).collect()
}

fn code_blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fence = format!("```{language}\n");
    let blocks = page.split(&fence).skip(1);
    blocks.filter_map(|rest| rest.split("```").next()).collect()
}
