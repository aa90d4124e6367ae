//! What `tollgate policies check` prints about a file and a request.

use crate::harness::{run, run_in, text};

const HEAD: &str = "[[limit]]\nname = \"a\"\n";

fn file(limit: u64, lines: &str) -> String {
    format!("{HEAD}limit = {limit}\nwindow = '1m'\n{lines}\n")
}

#[test]
fn a_strict_check_prints_notes_and_what_an_ambiguous_path_loses() {
    let except = "except.route = '/p/{id}/files/*'";
    let policies = tempfile::NamedTempFile::new().unwrap();
    for (lines, request, expected) in [
        (
            except,
            "path=/p/1/files/src%2Fmain.c",
            "ambiguous, so `except`",
        ),
        (except, "path=/p/1/files/main.c", ""),
        (except, "path=/other%2Fa", ""),
        (
            "except.path = '*.css'",
            "path=/login;.css",
            "ambiguous, so `except`",
        ),
        (
            "set_aside = { by = 'route', values = ['/a/*'], share = 0.5 }",
            "path=/a/b%2Fc",
            "reserved share",
        ),
    ] {
        std::fs::write(&policies, file(9, lines)).unwrap();
        let output = run(&[
            "policies",
            "check",
            policies.path().to_str().unwrap(),
            request,
        ]);
        let notes = text(&output.stderr);
        assert!(
            output.status.success() && notes.contains(expected),
            "{output:?}"
        );
        assert_eq!(notes.is_empty(), expected.is_empty(), "{notes}");
    }
}

#[test]
fn policies_check_prints_warnings_and_normalises_the_request() {
    let policies = tempfile::NamedTempFile::new().unwrap();
    let limit = file(1, "match = { path = ['/a', '!/b'] }\nkey = ['query.k']");
    std::fs::write(&policies, limit).unwrap();
    let check = |more: &[&str]| {
        run(&[
            &["policies", "check", policies.path().to_str().unwrap()],
            more,
        ]
        .concat())
    };
    let output = check(&["path=//%61?k=1"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).starts_with("warning: "));
    assert!(text(&output.stdout).ends_with("counter: query.k=1\n"));
    assert!(text(&check(&["--as-given", "path=//a"]).stdout).ends_with("does not match\n"));
}

#[test]
fn policies_check_names_the_condition_that_excludes_a_request() {
    let policies = tempfile::NamedTempFile::new().unwrap();
    let limit = "unlimited = true\nmatch.path = '/a/*'\nexcept.path = '/a/b'\nabsent = ['user']";
    std::fs::write(&policies, format!("{HEAD}{limit}")).unwrap();
    for (path, cause) in [
        ("path=/a/b", "`except`"),
        ("path=/a/c", "`absent`"),
        ("path=/a/c%2F", "ambiguous"),
    ] {
        let output = run(&[
            "policies",
            "check",
            policies.path().to_str().unwrap(),
            path,
            "user=u",
        ]);
        assert!(text(&output.stdout).contains(cause), "{output:?}");
    }
}

#[test]
fn policies_check_reads_a_request_as_forward_auth_does() {
    let folder = tempfile::tempdir().unwrap();
    let login = "match = { path = '/login', method = 'GET' }";
    let upload = "cost = 'header.x-forwarded-content-length'";
    let long = format!("method=GET path=/login?{}", "a".repeat(2000));
    for (lines, request, expected) in [
        (login, "method=GET path=/login/", "applies"),
        (login, "method=HEAD path=/Login;a", "applies"),
        (login, long.as_str(), "applies"),
        ("key = ['query.k']", "path=/?k=a&k=b", "two different"),
        (
            "key = ['query.k']\nshadow = true",
            "path=/?k=a&k=b",
            "in shadow mode",
        ),
        (upload, "method=POST", "invalid"),
        (upload, "method=GET", "skipped"),
    ] {
        std::fs::write(folder.path().join("p.toml"), file(9, lines)).unwrap();
        let output = run_in(folder.path(), &format!("policies check p.toml {request}"));
        assert!(text(&output.stdout).contains(expected), "{output:?}");
    }
}
