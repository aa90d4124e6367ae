//! A token's revocation does not wait for a reload of the policies.

use std::{fs, process::Command};

use tollgate::http_client::Call;

use super::PATIENCE;
use crate::harness::{Host, until};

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
fn a_token_is_revoked_while_a_reload_hangs_in_a_write() {
    let host = Host::new();
    host.write("policies.toml", QUOTA);
    host.write("token", OLD);
    host.write("node.toml", NODE);
    let _node = host.start("--config node.toml");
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
    let pipe = host.path("data/long_limits.new");
    until("the start has saved its list", PATIENCE, || {
        fs::metadata(host.path("data/long_limits")).ok()
    });
    assert!(Command::new("mkfifo").arg(pipe).status().unwrap().success());
    host.write("policies.toml", QUOTA.replace("daily", "renamed"));
    host.until_logged("the reload discards counts", 1);
    host.write("token", NEW);
    until("the old token fails", PATIENCE, || {
        (status(OLD) == 401).then_some(())
    });
    assert_eq!(status(NEW), 200);

    // The token did not wait until the node took the reload for stuck.
    host.until_logged("files take long to load", 1);
    let log = host.read("log");
    assert!(log.find("reloaded a token").unwrap() < log.find("files take long").unwrap());
    assert_eq!(host.logged("new policies are in force"), 0);
}
