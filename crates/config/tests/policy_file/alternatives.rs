//! Lists in `match` and `key`, and numbers that a method or route selects.

use std::{borrow::Cow, collections::BTreeSet};

use tollgate_config::PolicyFile;
use tollgate_limit::{Attributes, Cost, LimitCheck, Reading, RequestSource};

use super::{HEAD, accepted, error_line};

fn text_of(lines: &str) -> String {
    let limit = if lines.contains("limit =") {
        ""
    } else {
        "limit = 100"
    };
    format!("{HEAD}window = '1m'\n{limit}\n{lines}\n")
}

fn file(lines: &str) -> PolicyFile {
    let file = accepted(&text_of(lines));
    assert_eq!(file.settings.warnings(), [], "{lines}");
    file
}

/// The attributes of an HTTP request such as `method=GET path=/a`. The word `express` declares that framework.
fn request<'a>(file: &'a PolicyFile, fields: &'a str) -> Attributes<'a> {
    let policy = file.policies.policy("default").unwrap();
    let reading = fields
        .contains("express")
        .then(|| Reading::parse("case=ignore, trailing-slash=ignore, head=get"));
    policy.attribute_rules().extract_from(
        RequestSource::Server(reading),
        policy.attributes(),
        |wanted| {
            let mut pairs = fields.split(' ').filter_map(|field| field.split_once('='));
            pairs
                .find(|(name, _)| *name == wanted)
                .map(|(_, value)| Cow::Borrowed(value))
        },
    )
}

fn applied(file: &PolicyFile, fields: &str) -> Option<LimitCheck> {
    let policy = file.policies.policy("default").unwrap();
    super::select(policy, &request(file, fields), Cost::ONE)
        .unwrap()
        .pop()
}

#[test]
fn the_most_specific_template_selects_the_tier() {
    let file = file(
        "limit = { by = 'route', default = 100, values = { '/r/*' = 50, '/r/{id}' = 20, '/r/{id:int}' = 10, \
        '/r/new' = 5, '/r/{id}/m' = 3, '/s/*' = 'unlimited', '/{name}.css' = 900 } }",
    );
    for (fields, expected) in [
        ("path=/r/1/m", Some(3)),
        ("path=/r/new", Some(5)),
        ("path=/r/%232a", Some(10)),
        ("path=/r/x", Some(20)),
        ("path=/r/1/x", Some(50)),
        ("path=/other", Some(100)),
        ("", Some(100)),
        ("path=/s/a", None),
        ("path=/R/1/M/ express", Some(3)),
        ("path=/s/..%2Fr/1/m", Some(3)),
        ("path=/s/../r/1/m", Some(3)),
        ("path=/s/..%2Flogin", Some(100)),
        ("path=/login;.css", Some(100)),
        ("path=/s/a route=/r/new", Some(5)),
    ] {
        assert_eq!(
            applied(&file, fields).map(|limit| limit.rule.capacity()),
            expected,
            "{fields}"
        );
    }
}

#[test]
fn a_route_selects_a_burst_and_a_reserved_share() {
    for lines in [
        "algorithm = 'token-bucket'\nburst = { by = 'route', values = { '/r/{id}' = 100 }, default = 50 }",
        "set_aside = { by = 'route', values = ['/r/*'], share = 0.5 }",
    ] {
        let file = file(lines);
        let open = |fields| applied(&file, fields).unwrap().rule.open_capacity();
        assert_eq!([open("path=/r/1"), open("path=/x")], [100, 50], "{lines}");
        assert_eq!(
            file.policies.policy("default").unwrap().attributes(),
            ["route", "path"]
        );
    }
}

#[test]
fn an_ambiguous_path_gets_the_lowest_burst_and_weight() {
    let tiers = "{ by = 'route', values = { '/s/{name}' = 900, '/{id}/m' = 50 }, default = 70 }";
    let file = file(&format!(
        "algorithm = 'token-bucket'\nburst = {tiers}\nfair_by = ['user']\nfair_weight = {tiers}"
    ));
    for (fields, expected) in [
        ("path=/s/a", 900),
        ("path=/s/..%2Flogin", 70),
        ("path=/s/..%2F1%2Fm", 50),
    ] {
        let applied = applied(&file, fields).unwrap();
        let tenant = applied
            .limit
            .fair_share()
            .unwrap()
            .tenant_of(&request(&file, fields));
        assert_eq!(
            [applied.rule.capacity(), u64::from(tenant.weight.get())],
            [expected; 2],
            "{fields}"
        );
    }
}

#[test]
fn an_attribute_selects_the_cost_and_doubt_the_highest() {
    for (by, values, fields, expected) in [
        ("method", "post = 5", "method=POST", 5),
        ("method", "POST = 5", "method=GET", 2),
        ("method", "POST = 5", "", 2),
        ("method", "GET = 1", "method=HEAD express", 1),
        ("route", "'/*' = 9, '/a' = 0", "path=/a express", 0),
        ("route", "'/a/*' = 0, '/b' = 9", "path=/a/..%2Fb", 9),
        ("route", "'/a/*' = 0", "path=/a/..%2Fb", 2),
        ("path", "'/a' = 0", "path=/rpc/../a", 2),
    ] {
        let file = file(&format!(
            "cost = {{ by = '{by}', values = {{ {values} }}, default = 2 }}"
        ));
        assert_eq!(
            applied(&file, fields).unwrap().cost.units(),
            expected,
            "{values}: {fields}"
        );
    }
}

#[test]
fn all_tables_of_a_match_share_the_counter_and_supply_parameters() {
    let file = file(
        "match = [{ route = '/a/{id}', method = 'POST' }, { route = '/b/{id}' }]\nexcept.path = '/b/0'\nkey = ['route.id']",
    );
    let key = |fields| applied(&file, fields).map(|limit| limit.key);
    assert_eq!(
        key("path=/a/1 method=POST").unwrap(),
        key("path=/b/1").unwrap()
    );
    assert_ne!(key("path=/b/1"), key("path=/b/2"));
    assert_eq!([key("path=/a/1 method=PUT"), key("path=/b/0")], [None; 2]);
}

#[test]
fn an_attribute_is_reported_as_never_sent_only_if_no_table_can_match() {
    let file = file("match = [{ a = 1 }, { b = 1 }]");
    let limit = &file.policies.policy("default").unwrap().limits()[0];
    assert!(applied(&file, "").is_none());
    assert_eq!(limit.match_snapshot().never_sent, ["a", "b"]);
    assert!(applied(&file, "b=2").is_none());
    assert!(limit.match_snapshot().never_sent.is_empty());
}

#[test]
fn alternatives_keep_the_counters_of_the_plain_keys_and_addresses_stay_apart() {
    let key = |lines: &str, fields: &str| applied(&file(lines), fields).unwrap().key;
    let either = "key = [['user', 'query.u', 'ip']]\nipv4_prefix = 24";
    for fields in [
        "user=ada ip=192.0.2.1",
        "path=/?u=ada",
        "user= path=/?u=ada",
        "user=ada path=/?u=bob",
    ] {
        assert_eq!(
            key(either, fields),
            key("key = ['user']", "user=ada"),
            "{fields}"
        );
    }
    let address = key(either, "ip=192.0.2.1");
    assert_eq!(
        address,
        key("key = ['ip']\nipv4_prefix = 24", "ip=192.0.2.9")
    );
    for fields in ["user=192.0.2.1", "user=192.0.2.0/24"] {
        assert_ne!(address, key(either, fields));
    }
    assert!(applied(&file(either), "").is_none());
}

#[test]
fn alternatives_share_their_settings_and_their_name_in_reports() {
    let file = file(
        "key = [['query.k', 'header.apikey', 'ip']]\n[attributes]\nignore_case = ['header.apikey']",
    );
    let limit = applied(&file, "ip=192.0.2.1").unwrap().limit;
    let shown = |fields: &str| {
        let attributes = request(&file, fields);
        String::from_iter(
            limit
                .metered_key(&attributes)
                .map(|(name, value)| format!("{name}={value}")),
        )
    };
    assert_eq!(shown("ip=192.0.2.1"), "ip=192.0.2.1");
    let masked = shown("path=/?k=HUSH");
    assert!(masked.starts_with("query.k=***"), "{masked}");
    assert_eq!(masked, shown("header.apikey=hush"));

    let pasted = masked.replace("query.k", "header.apikey");
    let mut query = request(&file, &pasted);
    query.accept_masks();
    assert_eq!(limit.masked_attribute(&query), Some("header.apikey"));
    assert_eq!(
        limit.alias_of(&query),
        limit.alias_of(&request(&file, "path=/?k=hush"))
    );
}

#[test]
fn each_form_changes_the_fingerprint_and_a_list_of_one_does_not() {
    let fingerprint = |lines| file(lines).policies.fingerprint();
    assert_eq!(
        fingerprint("match = [{ a = 1 }]\nkey = [['a']]"),
        fingerprint("match.a = 1\nkey = ['a']")
    );
    let forms = [
        "",
        "match = [{ a = 1 }, { b = 1 }]",
        "key = ['a']",
        "key = [['a', 'b']]",
        "cost = 1",
        "cost = { by = 'a', values = { b = 2 }, default = 1 }",
    ];
    assert_eq!(BTreeSet::from(forms.map(fingerprint)).len(), forms.len());
}

#[test]
fn a_wrong_list_or_table_is_named() {
    for (lines, expected) in [
        ("match = []", "1 to 64 tables"),
        ("match = [{ a = 1 }, {}]", "at least one attribute"),
        ("match = ['/a']", "write a table"),
        ("key = [[]]", "1 to 16 alternatives"),
        ("key = [['a', '']]", "has no name"),
        ("key = ['a', ['b', 'a']]", "appears twice"),
        ("cost = { by = 'a', values = { b = 2 } }", "`default`"),
        (
            "cost = { from = 'a', default = 1, max = 2 }",
            "write cost = ",
        ),
        (
            "cost = { by = 'a', values = { b = 'unlimited' }, default = 1 }",
            "cost.values.b: is not a cost",
        ),
    ] {
        let error = error_line(&text_of(lines));
        assert!(error.contains(expected), "{lines}: {error}");
    }
}

#[test]
fn a_limit_is_unreachable_only_if_every_alternative_is() {
    for (working, broken) in [
        (
            "key = [['a', 'b']]\nabsent = ['a']",
            "key = [['a', 'b']]\nabsent = ['a', 'b']",
        ),
        (
            "match = [{ a = 1 }, { b = 1 }]\nexcept.a = 1",
            "match = [{ a = 1 }, { b = 1 }]\nexcept = [{ a = 1 }, { b = 1 }]",
        ),
        (
            "match = [{ route = '/{id}' }, { b = 1 }]\nkey = [['route.id', 'b']]",
            "match = [{ route = '/{id}' }, { b = 1 }]\nkey = ['route.id']",
        ),
    ] {
        file(working);
        assert_eq!(
            accepted(&text_of(broken)).settings.warnings().len(),
            1,
            "{broken}"
        );
    }
}
