//! Loading and matching.

use crate::{Config, Entry};

fn file(rules: &str) -> String {
    format!("domain: d # é\ndescriptors:\n{rules}")
}

fn load(rules: &str) -> Config {
    Config::parse(&[&file(rules)], false).unwrap()
}

fn hash(config: &Config) -> u64 {
    config.fingerprint()
}

fn path<'a>(config: &'a Config, descriptor: &str) -> Option<&'a str> {
    let pairs = descriptor
        .split(',')
        .filter_map(|pair| pair.split_once('='));
    let entries: Vec<_> = pairs
        .map(|(key, value)| Entry::new(key.to_owned(), value.to_owned()))
        .collect();
    Some(&config.domain(b"d")?.find(&entries).ok()?.rule.path)
}

#[test]
fn exact_values_precede_patterns_which_precede_the_default() {
    let config = load(
        "- {key: k, descriptors: [{key: n}]}\n- {key: k, value: 'a*a'}\n- {key: k, value: 'a*'}\n\
         - {key: k, value: aba}\n- {key: k, value: '*x*y*'}\n- {key: k_b}",
    );
    for (descriptor, expected) in [
        ("k=aba", Some("k=aba")),
        ("k=a/a", Some("k=a*a")),
        ("k=aa", Some("k=a*a")),
        ("k=a", Some("k=a*")),
        ("k=1x2y", Some("k=*x*y*")),
        ("k=yx", Some("k")),
        ("k=A", Some("k")),
        ("k=b", Some("k")),
        ("k=", Some("k")),
        ("k=b,n=1", Some("k,n")),
        ("k=aba,n=1", None),
        ("k=b,n=1,m=1", None),
        ("n=1,k=b", None),
        ("", None),
    ] {
        assert_eq!(path(&config, descriptor), expected, "{descriptor}");
    }
}

#[test]
fn scalars_keep_their_spelling() {
    for text in [
        "true", "True", "no", "404", "007", "2.50", "0089", "1e3", "0x1F", "12:30",
    ] {
        let config = load(&format!("- key: {text}\n  value: {text}"));
        let descriptor = format!("{text}={text}");
        assert_eq!(path(&config, &descriptor), Some(&*descriptor));
    }
    for empty in ["", "''", "null"] {
        assert_eq!(
            path(&load(&format!("- key: k\n  value: {empty}")), "k=1"),
            Some("k")
        );
    }
}

#[test]
fn the_hash_depends_on_meaning_only() {
    let rules = "- key: a\n  rate_limit:\n    unit: day\n    requests_per_unit: 1000\n\
                 - {key: b, shadow_mode: true, metadata: {m: 1}, rate_limit: {unit: hour, requests_per_unit: 1000}}\n";
    let (clean, expected) = (file(rules), hash(&load(rules)));
    let aliased = file(
        "- {key: a, detailed_metric: true, rate_limit: &l {unit: DAY, requests_per_unit: 1_000}}\n\
         - {key: b, shadow_mode: yes, metadata: {m: 1}, rate_limit: {<<: *l, unit: Hour}}",
    );
    for text in [
        clean.replace('\n', "\r\n"),
        format!("\u{feff}{clean}"),
        format!("---\n{clean}---\n"),
        aliased,
    ] {
        assert_eq!(
            hash(&Config::parse(&[&text], false).unwrap()),
            expected,
            "{text}"
        );
    }
    for (old, new) in [
        ("1000", "999"),
        ("day", "week"),
        ("key: a", "key: c"),
        ("true", "false"),
        ("m: 1", "m: 2"),
    ] {
        assert_ne!(hash(&load(&rules.replace(old, new))), expected, "{new}");
    }
}

#[test]
fn fields_that_ratelimit_ignores_change_nothing() {
    let plain = hash(&load("- {key: k, rate_limit: {unlimited: true}}"));
    for rules in [
        "- {key: k, rate_limit: {unlimited: true}}\nname: front",
        "- {key: k, name: staff, rate_limit: {unlimited: true}}",
        "- {key: k, rate_limit: {unlimited: true, unit: unknown}}",
        "- {key: k, rate_limit: {unlimited: true, unit: none}}",
    ] {
        assert_eq!(hash(&load(rules)), plain, "{rules}");
    }
}

#[test]
fn errors_name_the_line_field_and_text() {
    let cases = "\
        - {key: k, unit: day} => descriptors: unknown field `unit`
        - {value: v} => key: missing
        - {key: ''} => key: missing
        - {key: 'a*'} => key: `a*` contains
        - {key: first, value: ''} => key: duplicate descriptor `first`
        - {key: k, key: k} => YAML: duplicate field `key`
        - {key: [k]} => key: expected text, found a list
        - {key: k, shadow_mode: maybe} => found `maybe`
        - {key: k, value: v, share_threshold: true} => share_threshold: needs a `*`
        - {key: k, metadata: 1} => metadata: expected a map
        - {key: k, descriptors: {key: n}} => descriptors: expected a list
        - {key: k, rate_limit: [{unit: day}]} => rate_limit: expected a map
        - {key: k, rate_limit: {}} => unit: missing
        - {key: k, rate_limit: {unit: \"eon\\e\"}} => found `eon\\u{1b}`
        - {key: k, rate_limit: {unit: day, unlimited: true}} => unit: `day` cannot
        - {key: k, rate_limit: {unit: day, requests_per_unit: 4294967296}} => found `4294967296`
        - {key: k, rate_limit: {unit: day, requests_per_unit: -1}} => requests_per_unit: expected
        - {key: k, rate_limit: {unit: day, replaces: [{name: ''}]}} => replaces: `name` is missing
        - {key: k, rate_limit: {unit: day, name: a, replaces: [{name: a}]}} => `a` cannot replace itself
        - &a {key: k, descriptors: [*a]} => own parent
        - {key: k] => YAML:
        --- {domain: e} => more than one document";
    for (line, expected) in cases
        .lines()
        .map(|case| case.trim().split_once(" => ").unwrap())
    {
        let text = file(&format!("- key: first\n{line}"));
        let error = Config::parse(&["domain: other", &text], false).unwrap_err();
        assert!(error.to_string().contains(expected), "{line}: {error}");
        assert_eq!(
            (error.file, text[..error.span.start].matches('\n').count()),
            (1, 3),
            "{line}"
        );
    }
    for text in ["", "# nothing", "descriptors: []", "domain: ''"] {
        assert_eq!(Config::parse(&[text], false).unwrap_err().field, "domain");
    }
}

#[test]
fn domains_merge_only_on_request() {
    let (a, b) = (file("- key: a"), file("- key: b"));
    assert!(
        Config::parse(&[&a, &b], false)
            .unwrap_err()
            .message
            .contains("duplicate domain `d`")
    );
    assert_eq!(
        hash(&Config::parse(&[&a, &b], true).unwrap()),
        hash(&load("- key: a\n- key: b"))
    );
    assert!(
        Config::parse(&[&a, &a], true)
            .unwrap_err()
            .message
            .contains("duplicate descriptor")
    );
}

#[test]
fn depth_and_alias_expansion_are_bounded() {
    let error = |rules: &str| Config::parse(&[&file(rules)], false).unwrap_err().message;
    let nested = |levels| {
        format!(
            " {}[]{}",
            "[{key: k, descriptors: ".repeat(levels),
            "}]".repeat(levels)
        )
    };
    assert!(path(&load(&nested(64)), &"k=1,".repeat(64)).is_some());
    assert!(error(&nested(65)).contains("64 levels"));
    assert!(error(&"- ".repeat(100_000)).contains("64 levels"));
    let chain = |width: usize| {
        let links =
            (0..200).map(|n| format!("- &a{} [{}]\n", n + 1, format!("*a{n} ,").repeat(width)));
        format!("- &a0 x\n{}", links.collect::<String>())
    };
    assert!(error(&chain(1)).contains("64 levels"));
    assert!(error(&chain(9)).contains("aliases"));
}
