//! Neither a token's revocation nor a reload of the policies waits for the data directory.

use std::{
    fs::{self, File},
    process::Command,
};

use tollgate::http_client::Call;

use super::PATIENCE;
use crate::harness::{Host, Signal, send_signal, until};

const OLD: &str = "the-secret-value-of-the-old-token";
const NEW: &str = "the-secret-value-of-the-new-token";
const QUOTA: &str = "[[limit]]\nname = 'daily'\nlimit = 5\nwindow = '1d'\n";
const NODE: &str = "data_dir = 'data'
policies = 'policies.toml'
[persistence]
[[http.token]]
name = 'admin'
file = 'token'
role = 'operator'
";

#[test]
fn files_are_reloaded_while_writes_to_the_data_directory_hang() {
    let host = Host::new();
    host.write("policies.toml", QUOTA);
    host.write("token", OLD);
    host.write("node.toml", NODE);
    let node = host.start("--config node.toml");
    let status = |token| {
        let call = Call {
            method: "GET".parse().unwrap(),
            path: "/v1/overrides",
            token: Some(token),
            body: String::new().into(),
        };
        host.api().call(call).unwrap().status
    };
    assert_eq!(status(OLD), 200);

    // Opening a pipe for writing blocks until it has a reader.
    until("the start has saved its list", PATIENCE, || {
        fs::metadata(host.path("data/long_limits")).ok()
    });
    let pipes =
        ["long_limits", "last_good_policies"].map(|it| host.path(&format!("data/{it}.new")));
    assert!(
        Command::new("mkfifo")
            .args(pipes)
            .status()
            .unwrap()
            .success()
    );
    for (count, name) in (1..).zip(["second", "third", "fourth"]) {
        host.write("policies.toml", QUOTA.replace("daily", name));
        host.until_logged("new policies are in force", count);
    }
    host.write("token", NEW);
    until("the old token fails", PATIENCE, || {
        (status(OLD) == 401).then_some(())
    });
    assert_eq!(status(NEW), 200);

    // Once the writes end, those of the last reload follow, even if the node is stopping.
    send_signal(node.0.id(), Signal::Terminate);
    host.until_logged("the node leaves", 1);
    for name in ["long_limits", "last_good_policies"] {
        let (pipe, moved) = (host.path(&format!("data/{name}.new")), host.path(name));
        fs::rename(pipe, &moved).unwrap();
        let _reader = File::options().read(true).write(true).open(moved).unwrap();
        until("the last version is saved", PATIENCE, || {
            let saved = host.read(&format!("data/{name}"));
            saved.contains("fourth").then_some(())
        });
    }
}
