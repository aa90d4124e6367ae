//! The program's exit codes and what it prints, without a cluster.

use std::{fs, io};

use crate::harness::{run, text, tollgate};

/// An address with no listener.
const UNREACHABLE: &str = "http://127.0.0.1:9";

fn code(arguments: &[&str]) -> Option<i32> {
    run(arguments).status.code()
}

#[test]
fn wrong_arguments_exit_with_two() {
    for arguments in [
        &["fly"][..],
        &["node"],
        &["check", "ip"],
        &["policies", "check", "/dev/null", "ip=1", "ip=2"],
        &["check", "--to", "ftp://127.0.0.1:7600", "ip=1"],
        &["bench", "--to", "https://127.0.0.1:7600/prefix"],
        &["dev", "--nodes", "0"],
        &["dev", "--check-deadline", "7 parsecs"],
        &["certs", "issue"],
        &["certs", "issue", "--node", "a", "--client", "b"],
        &["certs", "init", "--cluster", "No Such Name"],
        &["replay", "--log", "/nonexistent/access.log"],
    ] {
        assert_eq!(code(arguments), Some(2), "{arguments:?}");
    }
}

#[test]
fn the_exit_code_reports_an_unreachable_node() {
    assert_eq!(code(&["check", "--to", UNREACHABLE, "ip=1"]), Some(2));
    assert_eq!(code(&["health", "--to", UNREACHABLE]), Some(1));
    assert_eq!(code(&["status", "--to", UNREACHABLE]), Some(3));
}

#[test]
fn a_command_without_a_node_says_how_to_get_one() {
    for command in [
        "check ip=1",
        "status",
        "health",
        "top --json",
        "tap",
        "events",
        "bans",
        "keys show ip=1",
        "overrides list",
        "switch",
        "members forget a",
        "policies show",
        "bench",
    ] {
        let arguments = Vec::from_iter(command.split(' ').chain(["--to", UNREACHABLE]));
        let output = run(&arguments);
        let printed = format!("{}{}", text(&output.stdout), text(&output.stderr));
        let advice = "name a running node with --to, or start one with `tollgate dev`";
        assert!(printed.contains(advice), "{command}: {printed}");
    }
}

#[test]
fn the_help_lists_every_command_in_one_group_and_says_where_to_start() {
    let help = text(&run(&["--help"]).stdout);
    for command in tollgate::arguments::CommandLine::parser().get_subcommands() {
        let row = format!("\n  {} ", command.get_name());
        assert_eq!(help.matches(&row).count(), 1, "{row}: {help}");
    }
    for part in [
        "\nRun nodes:\n  dev ",
        "\nWatch a cluster:\n  status ",
        "\nOptions:\n  -h, --help ",
        "\nStart with `tollgate dev`",
    ] {
        assert!(help.contains(part), "{part}: {help}");
    }
    assert_eq!(text(&run(&[]).stderr), help);
    assert!(text(&run(&["keys", "--help"]).stdout).contains("\nCommands:\n  show "));
}

#[test]
fn a_replay_without_a_node_counts_errors() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("access.log");
    let line = "192.0.2.1 - - [17/May/2015:10:05:03 +0000] \"GET / HTTP/1.1\" 200 1\n";
    fs::write(&log, format!("{line}not a line of a log\n{line}")).unwrap();
    let output = run(&[
        "replay",
        "--json",
        "--log",
        &log.display().to_string(),
        "--to",
        UNREACHABLE,
    ]);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let counts = ["sent", "admitted", "errors", "unreadable"].map(|name| &report[name]);
    assert_eq!(counts, [2, 0, 2, 1], "{report}");
    assert_eq!(output.status.code(), Some(3), "nothing was answered");
    fs::write(&log, "not a line of a log\n").unwrap();
    let none = run(&["replay", "--log", &log.display().to_string()]);
    assert_eq!(none.status.code(), Some(2));
    assert!(text(&none.stderr).contains("unrecognised log format"));
}

#[test]
fn certificates_are_made_once_and_keys_are_private() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().display().to_string();
    assert_eq!(
        code(&["certs", "init", "--cluster", "demo", "--out", &path]),
        Some(0)
    );
    let issue = [
        "certs",
        "issue",
        "--node",
        "n1",
        "--authority",
        &path,
        "--out",
        &path,
    ];
    assert_eq!(code(&issue), Some(0));
    let key = fs::read(folder.path().join("n1.key")).unwrap();
    assert_eq!(code(&issue), Some(2), "a key must not be overwritten");
    assert_eq!(fs::read(folder.path().join("n1.key")).unwrap(), key);
    #[cfg(unix)]
    for name in ["authority.key", "hash.key", "n1.key"] {
        use std::os::unix::fs::PermissionsExt as _;
        let mode = fs::metadata(folder.path().join(name))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o077, 0, "{name} is readable by others");
    }
}

#[test]
fn certificate_creation_can_be_repeated_in_a_container() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().display().to_string();
    let init = [
        "certs",
        "init",
        "--cluster",
        "demo",
        "--keep",
        "--out",
        &path,
    ];
    let names = ["certs", "issue", "--node", "n1,n2", "--authority", &path];
    let issue = [&names[..], &["--out", &path, "--replace"]].concat();
    let read = |name: &str| fs::read(folder.path().join(name)).unwrap();
    assert_eq!([code(&init), code(&issue)], [Some(0); 2]);
    let (authority, node) = (read("authority.key"), read("n2.key"));
    assert_eq!([code(&init), code(&issue)], [Some(0); 2]);
    assert_eq!(read("authority.key"), authority);
    assert_ne!(read("n2.key"), node);
    assert_eq!(code(&[&names[..], &["--out", &path]].concat()), Some(2));
    // An incomplete set of files is rejected and left unchanged.
    fs::remove_file(folder.path().join("hash.key")).unwrap();
    assert_eq!(code(&init), Some(2));
}

#[test]
fn certs_writes_all_files_or_none() {
    for there in ["authority.pem", "authority.key", "hash.key", "cluster.toml"] {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(there), "mine").unwrap();
        let path = folder.path().display().to_string();
        let output = run(&["certs", "init", "--cluster", "demo", "--out", &path]);
        assert_eq!(output.status.code(), Some(2), "{there}");
        let message = text(&output.stderr);
        assert!(
            message.contains(&format!(
                "{there}: already exists; refusing to overwrite it"
            )),
            "{message}"
        );
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "{there}");
    }
}

#[test]
fn a_certificate_that_is_never_valid_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().display().to_string();
    let init = ["certs", "init", "--cluster", "demo", "--out", &path];
    assert_eq!(code(&[&init[..], &["--valid-for", "0s"]].concat()), Some(2));
    assert_eq!(code(&init), Some(0));
    let issue = ["certs", "issue", "--node", "n1", "--authority", &path];
    let output = run(&[&issue[..], &["--out", &path, "--valid-for", "0s"]].concat());
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("--valid-for"));
    assert!(!folder.path().join("n1.pem").exists());
}

#[test]
fn a_duplicate_attribute_is_rejected_before_sending() {
    let output = run(&["check", "--to", UNREACHABLE, "ip=1", "ip=2"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("duplicate attribute \"ip\""));
}

#[test]
fn policies_check_says_that_there_is_no_limit() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("policies.toml");
    fs::write(&file, "# later\n").unwrap();
    let output = run(&["policies", "check", &file.display().to_string(), "ip=1"]);
    assert_eq!(output.status.code(), Some(0));
    let message = text(&output.stdout);
    assert!(message.contains("nothing is limited"), "{message}");
}

#[test]
fn a_closed_output_pipe_prints_no_error() {
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let output = tollgate()
        .args(["policies", "check", "/dev/null"])
        .stdout(writer)
        .output()
        .unwrap();
    assert_eq!(text(&output.stderr), "");
    assert_eq!(output.status.code(), Some(141));
}

/// The output of `policies check` for a request with these attributes.
fn policies_check(file: &str, attributes: &[&str]) -> String {
    let output = run(&[&["policies", "check", file], attributes].concat());
    // The file has warnings, which must not hide the explanation.
    assert_eq!(output.status.code(), Some(2), "{}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn policies_check_explains_how_each_limit_applies() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("policies.toml").display().to_string();
    fs::write(&file, POLICIES).unwrap();
    let message = policies_check(
        &file,
        &["plan=free", "ip=2001:db8::7", "tokens=30", "user=u"],
    );
    for line in [
        "api/tiers: applies: 60 per 1m, sliding-window, 10 slices, 12 of it set aside for others; \
         cost: from the check (default 1); counter: ip=2001:db8::/64",
        "api/tokens: applies: 100 per month in Europe/Berlin, fixed-window; cost: 30 from tokens; \
         counter: one for all",
        "api/bad-logins: applies: 5 per 15m, sliding-log, bans for 1h, then 1.5 times as long, up to 1d, \
         shadow: never refuses, counts failures; cost: from the check (default 1); counter: user=u",
        "api/open: applies: 3 at once, concurrency, each for 30s at most, only for acquire, \
         fallback: deny; cost: from the check (default 1); counter: user=u",
        "api/staff: skipped: plan=free does not match",
        "api/partners: skipped: partner is absent, so it does not match",
    ] {
        assert!(
            message.contains(&format!("{line}\n")),
            "no {line}:\n{message}"
        );
    }
    let message = policies_check(
        &file,
        &["plan=pro", "priority=1", "tokens=0", "ip=192.0.2.1:80"],
    );
    for line in [
        "api/tiers: skipped: its tier is unlimited",
        "cost: 0: admitted, not counted; counter: one for all",
        "api/bad-logins: skipped: key attribute user is absent",
        "api/open: rejects the check as invalid: limit `open` requires attribute `user`",
    ] {
        assert!(
            message.contains(&format!("{line}\n")),
            "no {line}:\n{message}"
        );
    }
    let message = policies_check(
        &file,
        &["plan=other", "priority=1", "ip=192.0.2.1:80", "tokens=x"],
    );
    for line in [
        "api/tiers: applies: 30 per 1m, sliding-window, 10 slices; cost: from the check (default 1); \
         counter: ip=192.0.2.1",
        "api/tokens: rejects the check as invalid: limit `tokens` takes its cost from attribute `tokens`, \
         which is not a whole number from 0 to 2^53",
    ] {
        assert!(
            message.contains(&format!("{line}\n")),
            "no {line}:\n{message}"
        );
    }
    let message = policies_check(&file, &["plan=staff", "user=u"]);
    for line in [
        "api/staff: applies: unlimited, exempt from every limit of this policy",
        "api/bad-logins: skipped: staff exempts this request",
    ] {
        assert!(
            message.contains(&format!("{line}\n")),
            "no {line}:\n{message}"
        );
    }
    let message = policies_check(&file, &["plan=free"]);
    assert!(
        message.contains("api/tokens: skipped: tokens, its cost, is absent\n"),
        "{message}"
    );
}

const POLICIES: &str = r#"
[[limit]]
policy = "api"
name = "tiers"
key = ["ip"]
limit = { by = "plan", values = { free = 60, pro = "unlimited" }, default = 30 }
window = "1m"
set_aside = { by = "priority", values = 1, share = 0.2 }

[[limit]]
policy = "api"
name = "tokens"
algorithm = "fixed-window"
limit = 100
calendar = "month"
time_zone = "Europe/Berlin"
cost = "tokens"

[[limit]]
policy = "api"
name = "bad-logins"
key = ["user"]
required = true
algorithm = "sliding-log"
limit = 5
window = "15m"
count = "failures"
ban = { for = "1h", escalate = 1.5 }
shadow = true

[[limit]]
policy = "api"
name = "open"
key = ["user"]
required = true
algorithm = "concurrency"
limit = 3
ttl = "30s"
fallback = "deny"

[[limit]]
policy = "api"
name = "partners"
match = { partner = "*" }
limit = 1000
window = "1s"

[[limit]]
policy = "api"
name = "staff"
match = { plan = "staff" }
unlimited = true
"#;
