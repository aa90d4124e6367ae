//! `tollgate policies check --envoy` and `tollgate dev --envoy-config`.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::Path,
    process::Stdio,
};

use super::LIMITS;
use crate::harness::{Signal, run, send_signal, text, tollgate};

fn assert_check(folder: &Path, arguments: &str, code: i32, expected: &str) {
    let output = tollgate()
        .args(["policies", "check", "--envoy"])
        .arg(folder)
        .args(arguments.split_whitespace())
        .output()
        .unwrap();
    let printed = text(if code == 0 {
        &output.stdout
    } else {
        &output.stderr
    });
    assert!(
        output.status.code() == Some(code) && printed.contains(expected),
        "{output:?}"
    );
}

#[test]
fn it_explains_which_rule_matches() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("limits"), LIMITS).unwrap();
    for (arguments, expected) in [
        ("site user=a", "rule `user`: 10 per year, named `per-user`"),
        (
            "site staff=",
            "rule `staff`: unlimited, replaces `per-user`",
        ),
        (
            "site path=/files/a user=a",
            "1 per year, shared by all of `/files/*`",
        ),
        (
            "site path=/files/a",
            "rule `path=/files/*` has no rate_limit",
        ),
        (
            "site user=a user=b",
            "no rule under `user` matches `user=b`",
        ),
        ("site path=/", "no top-level rule matches `path=/`"),
        ("site", "no entries"),
        ("other user=a", "unknown domain `other`; configured: site"),
    ] {
        assert_check(folder.path(), &format!("--domain {arguments}"), 0, expected);
    }
    assert_check(folder.path(), "user=a", 2, "--domain");
}

#[test]
fn it_validates_every_visible_file() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path();
    assert_check(&folder.join("nested"), "", 2, "nested: cannot be read");
    fs::create_dir(folder.join("nested")).unwrap();
    for (name, text) in [
        ("a.yaml", LIMITS),
        ("b.yaml", "\u{feff}domain: site\r\n"),
        (".swap", "]"),
    ] {
        fs::write(folder.join(name), text).unwrap();
    }
    assert_check(folder, "--merge-domains", 0, "valid; limits: 9, domains: 1");
    assert_check(folder, "", 2, "b.yaml:1:1: domain: duplicate domain `site`");
    assert_check(folder, "", 2, "\n 1 | domain: site\n");
    fs::write(folder.join("b.yaml"), "#".repeat((4 << 20) + 1)).unwrap();
    assert_check(folder, "", 2, "b.yaml: file is larger");
}

#[test]
fn the_folder_may_follow_an_equals_sign() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("limits"), LIMITS).unwrap();
    let flag = format!("--envoy={}", folder.path().display());
    let output = run(&["policies", "check", &flag, "--domain=site", "user=a"]);
    assert!(text(&output.stdout).contains("10 per year"), "{output:?}");
}

#[test]
fn a_folder_without_files_fails() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path();
    fs::create_dir(folder.join("config")).unwrap();
    assert_check(folder, "", 2, "has no files");
}

#[test]
fn subfolders_are_read_and_their_invalid_files_fail() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path();
    fs::create_dir_all(folder.join("a/b")).unwrap();
    std::os::unix::fs::symlink("..", folder.join("a/loop")).unwrap();
    fs::write(folder.join("site.yaml"), LIMITS).unwrap();
    let front = "\u{feff}name: front\r\ndomain: front\r\ndescriptors: [{key: k, rate_limit: {unit: HOUR, requests_per_unit: 7}}]";
    fs::write(folder.join("a/b/front.yaml"), front).unwrap();
    assert_check(folder, "--domain front k=1", 0, "7 per hour");

    fs::write(folder.join("a/backup.yaml"), LIMITS).unwrap();
    fs::write(folder.join("a/binary"), [0xff]).unwrap();
    assert_check(folder, "", 2, "backup.yaml:1:1: domain: duplicate domain");
    assert_check(folder, "", 2, "binary: cannot be read");
}

#[test]
fn dev_names_its_copy_of_the_folder() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("site")).unwrap();
    fs::write(folder.path().join("site/limits"), LIMITS).unwrap();
    let mut dev = tollgate()
        .args(["dev", "--nodes", "1", "--base-port", "0", "--envoy-config"])
        .arg(folder.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let copied = BufReader::new(dev.stdout.as_mut().unwrap())
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.contains("Ctrl-C"))
        .find_map(|line| {
            let (copy, _) = line.split_once("copied to ")?.1.rsplit_once(';')?;
            fs::read_to_string(Path::new(copy).join("site/limits")).ok()
        });
    send_signal(dev.id(), Signal::Terminate);
    dev.wait().unwrap();
    assert_eq!(copied.as_deref(), Some(LIMITS));
}
