//! Other limiters' notation gets a warning with the right form. Advice on a limit that may work is only a note.

use std::assert_matches;

use super::{HEAD, accepted};

fn file(lines: &str) -> String {
    format!("{HEAD}limit = 9\nwindow = '1m'\n{lines}\n")
}

#[test]
fn another_limiters_notation_gets_the_right_form() {
    for (lines, right) in [
        (
            "match.'header.user-agent' = '~*(abot|bbot)'",
            r#"["*bot*", "curl/*"], and ignore_case"#,
        ),
        (
            "match.'header.user-agent' = 'abot|bbot'",
            r#"["*bot*", "curl/*"]"#,
        ),
        (
            "except.'header.referer' = '.*spam.*'",
            r#"["*bot*", "curl/*"]"#,
        ),
        (
            r"match.host = '~^api\d+\.example\.org$'",
            r#"["example.org", "*.example.org"]"#,
        ),
        (
            "match.path = '/api/v[0-9]/media'",
            r#"["/api/v*/media", "/files/*"]"#,
        ),
        (
            "key = ['$http_x_device_id']",
            r#"write "header.x-device-id""#,
        ),
        ("key = ['$arg_Token']", r#"write "query.Token""#),
        ("key = ['$cookie_sid']", r#"write "cookie.sid""#),
        ("key = ['req.hdr(X-Id)']", r#"write "header.x-id""#),
        ("key = ['%REQ(X-Id)%']", r#"write "header.x-id""#),
        ("key = ['{remote_host}']", r#"write "ip""#),
        (
            "key = ['header.apikey|query.apikey']",
            r#"key = [["header.apikey", "query.apikey"]]"#,
        ),
        ("match.'query.a|query.b' = '*'", "match = [{"),
    ] {
        let settings = accepted(&file(lines)).settings;
        assert_matches!(settings.warnings(), [only] if only.to_string().contains(right),
            "{lines}: {settings:?}");
    }
}

#[test]
fn a_limit_that_may_work_gets_at_most_a_note() {
    for (lines, advice) in [
        ("match.method = 'GET'", None),
        ("match = [{ a = 1 }, { method = ['get', 'post'] }]", None),
        (
            "cost = { by = 'method', values = { GET = 5 }, default = 1 }",
            None,
        ),
        (
            "cost = { by = 'route', values = { '/a/:id' = 5 }, default = 1 }",
            Some("/a/{id}"),
        ),
        ("key = ['http_x_foo']", Some("header.x-foo")),
        ("key = ['arg_ids[]']", Some("query.ids")),
        ("key = ['user or ip']", Some(r#"key = [["user", "ip"]]"#)),
        ("key = ['ip+path']", Some(r#"key = ["ip", "path"]"#)),
        ("match.view = 'v(1|2)'", Some("regular expression")),
        ("key = ['cookie_id']", Some("cookie.id")),
        (
            "match.'header.x-plan' = 'free|pro'",
            Some("regular expression"),
        ),
        ("match.method = ['GET', 'HEAD']", None),
        ("match.method = 'GET'\nexcept.method = 'HEAD'", None),
        ("except.method = 'GET'", None),
        (
            "key = ['http_x_id']\n[attributes]\nfrom_caller = ['http_x_id']",
            None,
        ),
        (
            r"match.user = ['auth0|1', '~ada', 'CORP\dave', '1.*']",
            None,
        ),
        (
            "match = { 'query.ids[]' = 'a[0]', path = '/~ada/*', 'header.user-agent' = 'M/5.0 (X11)*' }",
            None,
        ),
    ] {
        let settings = accepted(&file(lines)).settings;
        assert_eq!(settings.warnings(), [], "{lines}");
        assert_eq!(
            settings.notes.len(),
            usize::from(advice.is_some()),
            "{lines}"
        );
        assert!(
            advice.is_none_or(|advice| settings.notes[0].to_string().contains(advice)),
            "{settings:?}"
        );
    }
}
