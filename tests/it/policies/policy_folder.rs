//! A folder of policy files, in the commands and on running nodes.

mod startup;

use std::{fs, os::unix::fs::symlink, path::Path, time::Duration};

use serde_json::json;
use tempfile::TempDir;

use crate::{
    harness::{Dev, DevOptions, PATIENT, Signal, assert_exit, send_signal, until},
    protocols::listeners::restart_with,
};

const PATIENCE: Duration = Duration::from_secs(60);

fn policy(name: &str, limit: u64) -> String {
    format!("[[limit]]\npolicy = '{name}'\nname = 'all'\nlimit = {limit}\nwindow = '1h'\n")
}

/// Replaces a file in one step.
fn write(folder: &Path, name: &str, text: &str) {
    fs::write(folder.join(".new"), text).unwrap();
    fs::rename(folder.join(".new"), folder.join(format!("{name}.toml"))).unwrap();
}

/// The files `t0.toml`, `t1.toml` and so on, as Kubernetes mounts them. Each has a policy of its name, with limit 5.
fn teams(count: usize) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    fs::create_dir(path.join("..1")).unwrap();
    symlink("..1", path.join("..data")).unwrap();
    for name in (0..count).map(|it| format!("t{it}")) {
        write(&path.join("..1"), &name, &policy(&name, 5));
        symlink(
            format!("..data/{name}.toml"),
            path.join(format!("{name}.toml")),
        )
        .unwrap();
    }
    folder
}

/// `dev` gets a link that ends with this call, so that it does not follow a test's later edits to `folder`.
fn start(nodes: u16, folder: &TempDir) -> Dev {
    let parent = tempfile::tempdir().unwrap();
    let link = parent.path().join("policies");
    symlink(folder.path(), &link).unwrap();
    Dev::start(&DevOptions {
        nodes,
        policies: "",
        more: &[&PATIENT[..], &["--policies", link.to_str().unwrap()]].concat(),
    })
}

/// Waits until every node has these remaining quotas, and an error with all of `words`, or none without words.
fn until_state(cluster: &Dev, remaining: &[(&str, Option<u64>)], words: &[&str]) {
    for mut node in (0..cluster.nodes.len()).map(|it| cluster.node(it)) {
        until(&format!("{remaining:?} and {words:?}"), PATIENCE, || {
            let error = node.get("/v1/cluster").unwrap().body["policies_error"].take();
            let is_reported = error.is_null() == words.is_empty()
                && words.iter().all(|it| error.to_string().contains(it));
            let is_live = remaining.iter().all(|(policy, expected)| {
                let peek = json!({"policy": policy, "attributes": {}, "peek": true}).to_string();
                node.post("/v1/check", peek).unwrap().limit()["remaining"].as_u64() == *expected
            });
            (is_reported && is_live).then_some(())
        });
    }
}

#[test]
fn a_broken_file_keeps_its_last_version_and_holds_back_no_other() {
    let source = teams(40);
    let cluster = start(2, &source);
    let live = &cluster.folder.join("policies");
    write(live, "t7", "[[limit]\n");
    write(live, "t8", &policy("t8", 80));
    until_state(
        &cluster,
        &[("t7", Some(5)), ("t8", Some(80))],
        &["t7.toml:1"],
    );

    let expect = format!("status --to {} --expect .", cluster.nodes[1].http);
    assert_exit(live, &expect, 2, "t7.toml:1");
    // The members run these very policies, but have rejected a file.
    write(source.path(), "t8", &policy("t8", 80));
    let printed = assert_exit(source.path(), &expect, 1, "t7.toml:1");
    assert!(!printed.contains("differs"), "{printed}");

    write(live, "t8", "");
    fs::write(live.join("t9.toml"), [0xff]).unwrap();
    write(live, "new", "limit = 3");
    fs::remove_file(live.join("t10.toml")).unwrap();
    until_state(
        &cluster,
        &[
            ("t7", Some(5)),
            ("t8", Some(80)),
            ("t9", Some(5)),
            ("t10", None),
        ],
        &["t7.toml", "t8.toml", "t9.toml", "new.toml"],
    );
    assert_eq!(cluster.node(0).metric("tollgate_policies_rejected"), 1);

    for name in ["t7", "t8", "t9", "new"] {
        write(live, name, &policy(name, 6));
    }
    until_state(&cluster, &[("t7", Some(6)), ("new", Some(6))], &[]);
}

#[test]
fn a_policy_moves_with_its_counts_only_when_its_file_gives_it_up() {
    let cluster = start(1, &teams(3));
    let (live, url) = (&cluster.folder.join("policies"), cluster.urls());
    assert_exit(live, &format!("check --to {url} --policy t1"), 0, "");
    write(live, "t0", &(policy("t0", 9) + &policy("t1", 100)));
    let unchanged = [("t0", Some(5)), ("t1", Some(4)), ("t2", Some(5))];
    until_state(
        &cluster,
        &unchanged,
        &["t0.toml:7:10", "already defined in", "t1.toml"],
    );

    // This version is rejected too, so the file keeps its policy.
    write(live, "t1", &policy("t2", 100));
    until_state(&cluster, &unchanged, &["are invalid", "t0.toml", "t1.toml"]);

    fs::remove_file(live.join("t1.toml")).unwrap();
    let moved = [("t0", Some(9)), ("t1", Some(99)), ("t2", Some(5))];
    until_state(&cluster, &moved, &[]);

    fs::rename(live, cluster.folder.join("away")).unwrap();
    until_state(&cluster, &moved, &["cannot be read"]);
    fs::create_dir(live).unwrap();
    until_state(&cluster, &moved, &["contains no limits"]);
}

#[test]
fn commands_read_a_folder_and_reject_any_mistake_in_it() {
    let folder = teams(2);
    let path = folder.path();
    let from_windows = format!("\u{feff}{}", policy("w", 1).replace('\n', "\r\n"));
    fs::write(path.join("W.TOML"), from_windows).unwrap();
    for ignored in ["README.md", "t0.toml~", ".#t0.toml"] {
        fs::write(path.join(ignored), "not TOML").unwrap();
    }
    assert_exit(path, "policies check .", 0, "policies: 3");
    fs::write(
        path.join("log"),
        include_str!("../../data/access-excerpt.log"),
    )
    .unwrap();
    let backtest = "backtest --log log --policies .";
    assert_exit(path, backtest, 0, "t1");

    fs::create_dir(path.join("team")).unwrap();
    assert_exit(path, "policies check .", 2, "subfolders");

    write(path, "u", "[[policy]]\nname = 't0'\ndeny_status = 403");
    assert_exit(path, "policies check .", 2, "already defined in ./t0.toml");
    write(path, "t0-old", &policy("t0", 1));
    assert_exit(path, "policies check .", 2, "t0-old.toml:2:10");
    fs::remove_file(path.join("t0-old.toml")).unwrap();
    write(path, "u", &policy("t0", 1));
    let error = "u.toml:2:10: policy: \"t0\" is already defined in ./t0.toml";
    for command in ["policies check .", "dev --policies .", backtest] {
        assert_exit(path, command, 2, error);
    }
}

#[test]
fn expect_names_the_members_and_policies_that_differ() {
    let source = teams(3);
    let (mut cluster, path) = (start(2, &source), source.path());
    restart_with(&mut cluster, &format!("policies = {path:?}"));
    let expect = format!("status --to {} --expect .", cluster.nodes[0].http);
    let wait = format!("{expect} --wait 60s");
    assert_exit(path, &wait, 0, "every member runs");

    let change = |folder: &Path| {
        let settings = "[[policy]]\nname = 't0'\ndeny_status = 403";
        write(folder, "t0", &(policy("t0", 5) + settings));
        write(folder, "t1", &policy("t1", 6));
        write(folder, "t2", &policy("t3", 5));
    };
    change(path);
    until("the first node has the change", PATIENCE, || {
        let printed = assert_exit(path, &format!("{expect} --wait 1ms"), 1, "");
        let differences = ":\n  n2: policy t0 differs\n  n2: policy t1 differs\n  \
                           n2: policy t2 is not expected\n  n2: policy t3 is missing\n";
        printed.ends_with(differences).then_some(())
    });
    change(&cluster.folder.join("policies"));
    assert_exit(path, &wait, 0, "every member runs");

    send_signal(cluster.nodes[1].pid, Signal::Kill);
    until("the lost member is reported as down", PATIENCE, || {
        let printed = assert_exit(path, &expect, 1, "does not match");
        printed.contains("\n  member n2 went down").then_some(())
    });
}

#[test]
fn placeholders_and_skipped_files_cause_only_warnings() {
    let source = teams(1);
    let (mut cluster, path) = (start(1, &source), source.path());
    write(path, "empty", "# x");
    let warning = "empty.toml: cannot be read: it has no limits";
    assert_exit(path, "policies check .", 2, warning);
    restart_with(&mut cluster, &format!("policies = {path:?}"));
    cluster.until_logged(0, warning, 1);

    fs::create_dir(path.join("sub")).unwrap();
    fs::write(path.join("shop.tml"), policy("shop", 1)).unwrap();
    let expect = format!(
        "status --to {} --expect . --wait 60s",
        cluster.nodes[0].http
    );
    let unknown = cluster.node(0).get("/v1/forward-auth/unknown").unwrap();
    assert_eq!(unknown.status, 404);
    for warning in [warning, "warning: ./sub", "warning: ./shop.tml"] {
        assert_exit(path, &expect, 0, warning);
    }
}

#[test]
fn a_policy_keeps_running_while_a_rejected_file_may_hold_it() {
    let cluster = start(1, &teams(3));
    let (live, url) = (&cluster.folder.join("policies"), cluster.urls());
    assert_exit(live, &format!("check --to {url} --policy t0"), 0, "");
    let moved = policy("t0", 9) + &policy("t1", 9) + &policy("t20", 9);
    write(live, "moved", &(moved + "bad="));
    fs::remove_file(live.join("t0.toml")).unwrap();
    write(live, "t1", &policy("other", 7));
    let kept = [("other", Some(7)), ("t0", Some(4)), ("t1", Some(5))];
    until_state(&cluster, &kept, &["moved.toml"]);

    fs::remove_file(live.join("t2.toml")).unwrap();
    until_state(&cluster, &[("t2", None), ("t0", Some(4))], &["moved.toml"]);
    write(live, "moved", &policy("t0", 9));
    until_state(&cluster, &[("t0", Some(8)), ("t1", None)], &[]);
}

#[test]
fn a_scoped_token_compares_only_its_own_policies() {
    let (source, live) = (teams(2), teams(2));
    let (mut cluster, path) = (start(2, &source), source.path());
    let mut settings = format!("policies = {:?}", live.path());
    for (name, scope) in [("all", ""), ("team", "policies = ['t0']")] {
        let file = path.join(name);
        fs::write(&file, crate::access::tokens::value(name)).unwrap();
        settings = format!(
            "{settings}\n[[http.token]]\nname = '{name}'\nfile = {file:?}\nrole = 'operator'\n{scope}"
        );
    }
    restart_with(&mut cluster, &settings);
    let to = format!("--to {} --token-file", cluster.nodes[0].http);
    let own = format!("status {to} team --expect t0.toml");
    assert_exit(path, &format!("{own} --wait 60s"), 0, "");
    write(path, "t0", &policy("t0", 6));
    assert_exit(path, &own, 1, "policy t0 differs");
    for folder in [live.path(), &cluster.folder.join("policies")] {
        write(folder, "t1", "bad=");
        write(folder, "t0", &policy("t0", 6));
    }
    until("both members reject the file", PATIENCE, || {
        let printed = assert_exit(path, &format!("status {to} all"), 0, "");
        (printed.matches("are not in force").count() == 2).then_some(())
    });
    assert_exit(path, &format!("switch shadow on {to} all"), 0, "");
    let printed = assert_exit(path, &format!("{own} --wait 60s"), 0, "shadow switch is ON");
    assert_eq!(printed.matches("policies_rejected").count(), 1, "{printed}");
    assert!(!printed.contains("t1.toml"), "{printed}");
    assert_exit(path, &format!("status {to} all --expect ."), 1, "t1.toml:1");

    let whole = format!("status {to} team --expect .");
    let printed = assert_exit(
        path,
        &whole,
        1,
        "policy t1 is outside this token's policies",
    );
    assert!(!printed.contains("is missing"), "{printed}");

    // The team sees its own files: one that had its policy, and a new one that names it.
    write(live.path(), "t0", "bad=");
    write(live.path(), "added", &(policy("t0", 1) + "bad="));
    write(
        live.path(),
        "mixed",
        &(policy("t0", 1) + &policy("t1", 1) + "bad="),
    );
    until("all files are rejected", PATIENCE, || {
        assert_exit(path, &format!("status {to} all"), 0, "")
            .contains("mixed.toml")
            .then_some(())
    });
    let printed = assert_exit(path, &format!("status {to} team"), 0, "t0.toml:1");
    assert!(printed.contains("added.toml:6"), "{printed}");
    assert!(
        !printed.contains("t1.toml") && !printed.contains("mixed"),
        "{printed}"
    );
}

/// `.ci/long` selects tests by this module's name.
mod upgrade {
    use super::{Dev, DevOptions, PATIENT, json, policy, restart_with, teams, until_state};
    use crate::harness::{previous_release, tollgate};

    #[test]
    #[ignore = "long tier"]
    fn a_folder_equals_the_file_of_an_older_member() {
        let options = DevOptions {
            nodes: 2,
            policies: &(policy("t1", 5) + &policy("t0", 5)),
            more: &PATIENT,
        };
        let mut cluster = Dev::start_program(previous_release().as_ref(), &options);
        let folder = teams(2);
        cluster.program = tollgate().get_program().into();
        restart_with(&mut cluster, &format!("policies = {:?}", folder.path()));
        // Fingerprints compare only within a release, so the shared counters show it.
        for (node, policy) in [(0, "t0"), (1, "t0"), (1, "t1")] {
            let check = json!({"policy": policy}).to_string();
            assert!(
                cluster
                    .node(node)
                    .post("/v1/check", check)
                    .unwrap()
                    .is_allowed()
            );
        }
        until_state(&cluster, &[("t0", Some(3)), ("t1", Some(4))], &[]);
    }
}
