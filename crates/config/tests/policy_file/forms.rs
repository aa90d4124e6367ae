//! Costs, routes, numbers from the request, billing periods and bans: errors, warnings and what a check selects.

use std::assert_matches;

use tollgate_limit::{Attributes, Cost, LimitCheck};

use super::{HEAD, accepted, error_line};

const MINUTE: &str = "limit = 5\nwindow = '1m'";
const BUCKET: &str = "algorithm = 'token-bucket'\nwindow = '1m'";
const MONTH: &str = "limit = 5\nalgorithm = 'fixed-window'\ncalendar = 'month'";

#[test]
fn a_wrong_form_is_named() {
    for (base, line, expected) in [
        (MINUTE, "cost = -1", "cost: invalid value: integer `-1`"),
        (MINUTE, "starts = 15", "starts: needs a calendar window"),
        (MINUTE, "ipv4_prefix = 24", "ipv4_prefix: requires the key"),
        (MINUTE, "key = ['ip']\nipv4_prefix = 33", "from 1 to 32"),
        (
            MINUTE,
            "ban = { for = '1h', after = 0 }",
            "ban.after: 0 is out of range",
        ),
        (
            MINUTE,
            "count = 'failures'\nban = { for = '1h', within = '1m' }",
            "ban.within: requires",
        ),
        (
            MONTH,
            "starts = 32",
            "starts: \"32\" is not a start of a month",
        ),
        (MONTH, "starts = 'monday'", "a day from 1 to 31"),
        (MONTH, "starts = 2026-01-31", "in quotes"),
        (
            MONTH,
            "starts = { from = 'day', default = 0 }",
            "is not a start",
        ),
        (
            BUCKET,
            "limit = { from = 'q', default = 1 }",
            "write max = ",
        ),
        (
            BUCKET,
            "limit = { from = 'q', max = 1 }",
            "write default = ",
        ),
        (
            BUCKET,
            "limit = { from = 'q', default = 2, max = 1 }",
            "limit.max: is below",
        ),
        (
            BUCKET,
            "limit = { from = '', default = 1, max = 1 }",
            "limit.from: is empty",
        ),
        (
            BUCKET,
            "limit = { from = 'q', by = 'p', default = 1 }",
            "cannot be combined",
        ),
        (
            BUCKET,
            "limit = 1\nburst = { from = 'b', default = 0, max = 1 }",
            "burst: is 0",
        ),
        (
            BUCKET,
            "limit = 1\nburst = { by = 'p', values = { a = 0 }, default = 1 }",
            "burst.values.a",
        ),
        (
            "algorithm = 'sliding-log'\nwindow = '1m'",
            "limit = { from = 'q', default = 1, max = 10001 }",
            "limit.max: 10001 is too large",
        ),
    ] {
        assert_error(base, line, expected);
    }
}

#[test]
fn a_wrong_share_is_named() {
    for (line, expected) in [
        ("tolerance = 5", "tolerance: 5 is out of range"),
        ("tolerance = -0.1", "such as 0.05"),
        ("tolerance = nan", "out of range"),
        ("notify_at = [0.5, 80]", "notify_at: 80 is out of range"),
        (
            "notify_at = [0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9]",
            "at most 8",
        ),
    ] {
        assert_error(MINUTE, line, expected);
    }
    assert_error(
        "unlimited = true",
        "meter = true",
        "meter: cannot be combined",
    );
}

#[test]
fn a_setting_that_needs_exact_counts_excludes_a_tolerance() {
    for line in [
        "algorithm = 'sliding-log'",
        "algorithm = 'leaky-bucket'",
        "ban = { for = '1h', after = 3 }",
        "count = 'failures'",
        "set_aside = { by = 'a', values = ['b'], share = 0.2 }",
        "fallback = 'deny'",
        "minority = 'fallback'",
    ] {
        let field = line.split(' ').next().unwrap();
        let expected = format!("tolerance: cannot be combined with {field}");
        assert_error(MINUTE, &format!("{line}\ntolerance = 0.05"), &expected);
        accepted(&format!("{HEAD}{MINUTE}\n{line}\ntolerance = 0\n"));
    }
    assert_error(
        "limit = 5\nalgorithm = 'concurrency'\nttl = '1m'",
        "tolerance = 1",
        "concurrency",
    );
}

fn assert_error(base: &str, line: &str, expected: &str) {
    let error = error_line(&format!("{HEAD}{base}\n{line}\n"));
    assert!(error.contains(expected), "{line}: {error}");
}

fn warnings(base: &str, lines: &str) -> Vec<String> {
    let file = accepted(&format!("{HEAD}{base}\n{lines}\n"));
    file.settings
        .warnings()
        .iter()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn a_form_that_misleads_gets_one_warning() {
    let tokens = "[[limit]]\nname = 'b'\nlimit = 9\nwindow = '1m'\ncost = 'tokens'";
    for (base, lines, expected) in [
        (MINUTE, tokens, "write cost = 1"),
        (MINUTE, "cost = '1.5'", "is read as the name"),
        (MINUTE, "cost = 'read, written'", "is read as the name"),
        (MINUTE, "cost = 'read - cached'", "is read as the name"),
        (MINUTE, "cost = 'read+'", "is read as the name"),
        (MINUTE, "cost = '2*read'", "not a wildcard"),
        (MINUTE, "match.route = '/a/:id'", "write \"/a/{id}\""),
        (MINUTE, "match.route = '/a/{id:uuid}'", "write \"/a/{id}\""),
        (
            MINUTE,
            "match.route = '/a/<int:id>'",
            "write \"/a/{id:int}\"",
        ),
        (MINUTE, "match.route = '/a/{name:path}'", "write \"/a/*\""),
        (MINUTE, "match.route = '/a/<path:name>'", "write \"/a/*\""),
        (MINUTE, "match.route = '/a/*splat'", "write \"/a/*\""),
        (MINUTE, "match.route = '/a/:rest+'", "write \"/a/*\""),
        (MINUTE, "match.route = '/a/{proxy+}'", "write \"/a/*\""),
        (MINUTE, "match.route = '/a/(.*)'", "write \"/a/*\""),
        (MINUTE, "match.route = '/a/([^/]+)'", "write \"/a/{id}\""),
        (MINUTE, "match.route = '/a/{id'", "matches no path"),
        (MINUTE, "match.route = 'a/{id}'", "does not start with /"),
        (MINUTE, "match.route = '/{a}/{a}'", "twice"),
        (MINUTE, "match.route = '/a/{id}?page=1'", "has a query"),
        (
            MINUTE,
            "match.route = '/a/{id}'\nkey = ['id']",
            "write \"route.id\"",
        ),
        (
            MINUTE,
            "match.route = '/a/{id}'\nkey = ['route.user']",
            "needs {user}",
        ),
        (
            MINUTE,
            "match = { route = '/a/{id}', 'route.id' = 1 }",
            "only in key",
        ),
        (
            BUCKET,
            "limit = { from = 'header.x-quota', default = 1, max = 9 }",
            "an end user",
        ),
        (
            BUCKET,
            "limit = 1\nburst = { from = 'query.b', default = 1, max = 9 }",
            "an end user",
        ),
        (MONTH, "starts = { from = 'cookie.day' }", "an end user"),
    ] {
        let found = warnings(base, lines);
        assert_matches!(&found[..], [only] if only.contains(expected),
            "{lines}: {found:?}");
    }
}

#[test]
fn a_subtraction_in_a_cost_gets_a_warning_and_a_hyphenated_name_does_not() {
    for cost in [
        "'input-cached+output'",
        "'total-cached'",
        "['input−cached', 'output']",
        "'query.pages-1'",
        "'header.x-input-header.x-cached'",
    ] {
        let found = warnings(MINUTE, &format!("cost = {cost}"));
        assert_matches!(&found[..], [only] if only.contains("a cost cannot subtract"),
            "{cost}: {found:?}");
    }
    for lines in [
        "cost = 'header.x-read+header.x-written'",
        "cost = 'query.page-size'",
        "cost = 'input-tokens'\n[attributes]\nfrom_caller = ['input-tokens']",
    ] {
        assert_eq!(warnings(MINUTE, lines), [""; 0], "{lines}");
    }
}

#[test]
fn a_parameter_in_a_path_gets_the_route_to_write() {
    let tokens = "[[limit]]\nname = 'b'\nlimit = 9\nwindow = '1m'\ncost = 'tokens'";
    for segment in [
        "{id}",
        ":id",
        "<id>",
        "<str:id>",
        "[id]",
        "(.*)",
        r"(\d+)",
        "([^/]+)",
        r"(?P<id>\d+)",
        "{id:[0-9]+}",
        "${id}",
    ] {
        let found = warnings(MINUTE, &format!("match.path = '/books/{segment}/pages'"));
        let expected = "write route = \"/books/{id}/pages\"";
        assert_matches!(&found[..], [only] if only.contains(expected),
            "{segment}: {found:?}");
    }
    for (base, lines) in [
        (MINUTE, &*format!("cost = 1\n{tokens}")),
        (MINUTE, "cost = 'read + written'"),
        (MINUTE, "match.route = '/a/{host}'\nkey = ['host', 'route']"),
        (
            MINUTE,
            "match.route = '/a/{id}'\nkey = ['id']\n[attributes]\nfrom_caller = ['id']",
        ),
        (
            MINUTE,
            "match.route = ['/a/{id}.json', '/b/{id:int}/*']\nkey = ['route.id']",
        ),
        (
            MINUTE,
            "match = { route = 'search', path = '/wiki/(film)' }",
        ),
        (BUCKET, "limit = { from = 'quota', default = 1, max = 9 }"),
        (
            MONTH,
            "starts.from = 'header.x-day'\n[attributes]\nfrom_caller = ['header.x-day']",
        ),
    ] {
        assert_eq!(warnings(base, lines), [""; 0], "{lines}");
    }
}

/// The only limit as it applies to a check such as `a=1 b=2`, whose own cost is 7.
fn applied(lines: &str, check: &str) -> Option<LimitCheck> {
    let mut attributes = Attributes::new();
    for (name, value) in check.split(' ').filter_map(|it| it.split_once('=')) {
        attributes.insert(name, value).unwrap();
    }
    let file = accepted(&format!("{HEAD}{lines}\n"));
    let policy = file.policies.policy("default").unwrap();
    super::select(policy, &attributes, Cost::new(7).unwrap())
        .unwrap()
        .pop()
}

#[test]
fn a_cost_is_a_number_an_attribute_or_a_sum() {
    for (cost, check, expected) in [
        ("2", "", Some(2)),
        ("'2'", "", Some(2)),
        ("0", "", Some(0)),
        ("'a+b'", "a=1 b=2", Some(3)),
        ("' a + b + 10 '", "a=1 b=2", Some(13)),
        ("['a', 'b']", "a=1 b=2", Some(3)),
        ("'a+b'", "b=2", Some(2)),
        ("'a+b'", "", None),
        ("'a+b'", "a=1 a+b=5", Some(5)),
        ("'a+b'", "a=9007199254740992 b=2", Some(1 << 53)),
    ] {
        let found = applied(&format!("{MINUTE}\ncost = {cost}"), check);
        assert_eq!(
            found.map(|it| it.cost.units()),
            expected,
            "{cost} with {check}"
        );
    }
}

#[test]
fn a_stated_limit_of_unlimited_gets_the_line_that_allows_it() {
    for (lines, value) in [
        ("limit = { from = 'q', default = 1, max = 9 }", "unlimited"),
        ("limit = { from = 'q', default = 1, max = 9 }", "-1"),
        (
            "limit = 1\nburst = { from = 'q', default = 1, max = 9 }",
            "Infinity",
        ),
    ] {
        let mut attributes = Attributes::new();
        attributes.insert("q", value).unwrap();
        let file = accepted(&format!("{HEAD}{BUCKET}\n{lines}\n"));
        let policy = file.policies.policy("default").unwrap();
        let selected = super::select(policy, &attributes, Cost::ONE);
        let error = selected.unwrap_err().to_string();
        let (_, advice) = error.split_once("unlimited, add ").expect(&error);
        let (line, _) = advice.split_once(" to the limit").unwrap();
        let advised = format!("{BUCKET}\n{lines}\n{line}");
        assert_eq!(warnings("", &advised), [""; 0]);
        assert!(applied(&advised, &format!("q={value}")).is_none());
        assert!(applied(&advised, "q=5").is_some() && applied(&advised, "").is_some());
    }
}

#[test]
fn a_parameter_of_the_whole_query_can_be_masked_or_unmasked() {
    for (key, setting, count) in [
        ("url.query", "mask", 0),
        ("url.query", "unmask", 0),
        ("url.query", "trim", 1),
        ("path", "unmask", 1),
    ] {
        let lines = format!("key = ['{key}']\n[attributes]\n{setting} = ['query.page']");
        let settings = accepted(&format!("{HEAD}{MINUTE}\n{lines}")).settings;
        let findings = settings.warnings().iter().chain(&settings.notes);
        let unused = findings.filter(|finding| finding.to_string().contains("no limit uses"));
        assert_eq!(unused.count(), count, "{lines}");
    }
}

#[test]
fn a_route_matches_one_segment_for_each_parameter() {
    let key = |route: &str, more: &str, check: &str| {
        let lines = format!("{MINUTE}\nmatch.route = '{route}'\nkey = ['route.id']\n{more}");
        applied(&lines, check).map(|it| it.key)
    };
    let seven = key("/u/{id}", "", "path=/u/7");
    assert!(seven.is_some() && seven != key("/u/{id}", "", "path=/u/8"));
    let normalized = "[attributes]\nnormalize_checks = true\nignore_trailing_slash = true\nignore_case = ['path']";
    for (route, more, check) in [
        ("/{org}/u/{id}.json", "", "path=/a/u/7.json"),
        ("/u/{id}/*", "", "path=/u/7/a/b"),
        ("/*/v{id}", "", "path=/a/v7"),
        ("/Ü/{id}/", normalized, "path=//%C3%9C/./%37/?a=b"),
        ("/u/{id}", normalized, "path=/u/x%2F..%2F7"),
        ("/u/{id}", "", "route=/u/{id} route.id=7"),
    ] {
        assert_eq!(key(route, more, check), seven, "{route} with {check}");
    }
    for check in [
        "path=/u",
        "path=/u/",
        "path=/u/7/x",
        "path=/v/7",
        "path=/u/7 route=other",
        "",
    ] {
        assert_eq!(key("/u/{id}", "", check), None, "{check}");
    }
    let except = format!("{MINUTE}\nexcept.route = '/public/{{file}}'");
    assert!(applied(&except, "path=/public/a").is_none());
    assert!(applied(&except, "path=/public/..%2Fadmin").is_some());
}

#[test]
fn a_stated_limit_sizes_the_queue_the_burst_and_the_reserved_share() {
    let limit = "limit = { from = 'q', default = 10, max = 100 }\nwindow = '1m'";
    let share = "set_aside = { by = 'p', values = ['high'], share = 0.5 }";
    for algorithm in [
        "sliding-window",
        "sliding-log",
        "fixed-window",
        "token-bucket",
        "leaky-bucket",
    ] {
        let lines = format!("{limit}\n{share}\nalgorithm = '{algorithm}'");
        let usual = applied(&lines, "").unwrap();
        for (check, capacity, open) in [
            ("", 10, 5),
            ("q=40", 40, 20),
            ("q=40 p=high", 40, 40),
            ("q=0", 0, 0),
            ("q=99999999999999999999999", 100, 50),
        ] {
            let LimitCheck { key, rule, .. } = applied(&lines, check).unwrap();
            assert_eq!(
                (rule.capacity(), rule.open_capacity()),
                (capacity, open),
                "{algorithm} {check}"
            );
            let ceiling = if algorithm.ends_with("bucket") {
                100
            } else {
                capacity
            };
            assert_eq!((key, rule.algorithm.ceiling()), (usual.key, ceiling));
        }
    }
}

#[test]
fn route_in_a_key_gives_each_template_a_counter() {
    let lines = format!("{MINUTE}\nmatch.route = ['/a/{{id}}', '/b/{{id}}']\nkey = ['route']");
    let key = |check| applied(&lines, check).unwrap().key;
    assert_eq!(key("path=/a/1"), key("path=/a/2"));
    assert_ne!(key("path=/a/1"), key("path=/b/1"));
    // A caller that passes the template itself shares that counter.
    assert_eq!(key("path=/a/1"), key("route=/a/{id}"));
}
