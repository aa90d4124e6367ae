//! What `policies diff` says of an edit is what happens to the keys, and the fingerprint changes with every setting.

use proptest::{prelude::*, sample::Index, test_runner::RngSeed};
use tollgate_api::{Fate, LimitChange, LimitOutline};
use tollgate_config::PolicyFile;
use tollgate_limit::{Attributes, Cost, KeyHash};

use super::{HEAD, accepted, parse};

/// The choices for each part of a file. No two of one part mean the same.
#[rustfmt::skip]
const PARTS: &[&[&str]] = &[
    &["key = ['route']", "key = ['route.id']", "key = ['route', 'user']", "key = ['route.id', 'ip']",
      "key = ['user']", "key = ['ip']", "key = ['path']", "key = [['user', 'ip']]", "key = [['account', 'user']]", ""],
    &["match.route = '/r/{id}'", "match.route = '/r/{name}'", "match.route = '/r/{id:int}'", "match.route = '/r/{id}.json'",
      "match.route = ['/r/{id}', '/r/*']", "match.route = ['/r/*', '/r/{id}']", "match.route = ['/r/new', '/r/{id}']",
      "match.route = ['/r/{id}', '/r/new']", "match.route = ['/{id}/{name}', '/r/{id}']", "match.route = ['/r/{id}', '/u/{id}']",
      "match.route = ['/r/{id}.json', '/r/{id}']", "match = [{ route = '/u/{id}' }, { route = '/r/{id:int}' }]"],
    &["limit = 9", "limit = 8", "limit = { by = 'plan', values = { pro = 20 }, default = 9 }",
      "limit = { by = 'api_key', values = { a = 20 }, default = 9 }", "limit = { by = 'api_key', values = { b = 20 }, default = 9 }",
      "limit = { from = 'quota', default = 9, max = 20 }"],
    &["window = '1h'", "window = '2h'", "window = '1h'\nslices = 5",
      "window = '1h'\nalgorithm = 'token-bucket'", "window = '1h'\nalgorithm = 'token-bucket'\nburst = 30",
      "window = '1h'\nalgorithm = 'token-bucket'\nfair_by = ['ip']",
      "window = '1h'\nalgorithm = 'leaky-bucket'\nqueue = 2", "algorithm = 'fixed-window'\ncalendar = 'month'",
      "algorithm = 'fixed-window'\ncalendar = 'month'\ntime_zone = 'Asia/Tokyo'", "algorithm = 'fixed-window'\ncalendar = 'month'\nstarts = 15"],
    &["", "", "", "ipv4_prefix = 24", "ipv6_prefix = 48"],
    &["", "except.plan = 'ﾊﾟ'", "except.plan = 'ﾊ'", "except.user = 'ﾊ'", "absent = ['trial']", "required = true", "cost = 2", "shadow = true",
      "set_aside = { by = 'plan', values = ['pro'], share = 0.2 }", "set_aside = { by = 'plan', values = ['pro'], share = 0.3 }",
      "statuses = [404]", "statuses = [{ status = 404, distinct = 'path' }]", "statuses = [{ status = 404, except.plan = 'pro' }]",
      "refund_statuses = ['5xx']", "ban = { after = 2, for = '1h' }", "ban = { after = 3, for = '1h' }",
      "ban = { after = 2, for = '1h', escalate = 2.0 }", "refusal_message = 'Later.'", "meter = true", "tolerance = 0.1"],
    &["", "fallback = 'deny'", "fallback = 'deny'\nminority = 'decide'", "minority = 'fallback'", "fallback = 'allow'", "share = 'fair'"],
    &["", "[attributes]\nignore_case = ['user']", "[attributes]\nignore_case = ['path']", "[attributes]\nignore_case = ['route.id']",
      "[attributes]\ntrim = ['user']", "[attributes]\nignore_trailing_slash = true", "[attributes]\nnormalize_checks = true",
      "[attributes]\nignore_path_parameters = true", "[attributes]\nrepeated = 'last'"],
    &["", "[[policy]]\nname = 'default'\ndeny_status = 403", "[[policy]]\nname = 'default'\nundecided_status = 503",
      "[[policy]]\nname = 'default'\nheaders = ['none']", "[[policy]]\nname = 'default'\nrefusal_page = true"],
];
const PATHS: [&str; 10] = [
    "/r/7",
    "/r/042",
    "/r/Ab",
    "/r/new",
    "/r/7.json",
    "/r/7/",
    "/r/7;a",
    "/r/%37",
    "/r/7/x",
    "/u/7",
];
const CALLERS: [&[(&str, &str)]; 3] = [
    &[("user", "ada"), ("ip", "192.0.2.1")],
    &[
        ("user", " Bob"),
        ("ip", "2001:db8:0:1::1"),
        ("account", "acme"),
    ],
    &[("ip", "192.0.2.9")],
];

/// The key of each request, if the limit counts it.
fn keys(file: &PolicyFile) -> Vec<Option<KeyHash>> {
    let limit = &file.policies.policy("default").unwrap().limits()[0];
    let key_of = |path, caller: &[(&'static str, &'static str)]| {
        let mut attributes = Attributes::new();
        for (name, value) in caller.iter().copied().chain([("path", path)]) {
            attributes.insert(name, value).unwrap();
        }
        let counter = limit.apply(&attributes, Cost::ONE).ok()??;
        limit.matches(&attributes).then_some(counter.key)
    };
    let keys = PATHS
        .into_iter()
        .flat_map(|path| CALLERS.map(|caller| key_of(path, caller)));
    keys.collect()
}

fn change(old: &PolicyFile, new: &PolicyFile) -> Option<LimitChange> {
    let [old, new] = [old, new].map(|file| LimitOutline::all_of(&file.policies));
    LimitChange::between(&old, &new).pop()
}

/// For each request that both versions count, whether it keeps its counter.
fn kept_keys(old: &PolicyFile, new: &PolicyFile) -> Vec<bool> {
    let pairs = keys(old).into_iter().zip(keys(new));
    pairs.filter_map(|(old, new)| Some(old? == new?)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 1000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_random_edit_does_what_the_diff_says(
        choices in prop::collection::vec(any::<Index>(), PARTS.len()),
        edits in prop::collection::vec((prop_oneof![Just(1_usize), 0..PARTS.len()], any::<Index>()), 1..3),
    ) {
        let before = Vec::from_iter(PARTS.iter().zip(choices).map(|(part, choice)| *choice.get(part)));
        let mut after = before.clone();
        for (part, choice) in edits {
            after[part] = *choice.get(PARTS[part]);
        }
        let texts = [&before, &after].map(|lines| format!("{HEAD}{}", lines.join("\n")));
        let [Ok(old), Ok(new)] = texts.each_ref().map(|text| parse(text)) else {
            return Ok(());
        };
        prop_assert_eq!(old.policies.fingerprint() == new.policies.fingerprint(), before == after, "{:?}", texts);

        let change = change(&old, &new);
        let limit_parts = ..PARTS.len() - 1;
        prop_assert_eq!(change.is_none(), before[limit_parts] == after[limit_parts], "{:?}", texts);
        let kept = kept_keys(&old, &new);
        match change.and_then(|change| change.counts) {
            None | Some(Fate::Kept) => prop_assert!(!kept.contains(&false), "{:?}", texts),
            Some(Fate::Lost) => prop_assert!(!kept.contains(&true), "{:?}", texts),
            Some(Fate::PartlyLost) => {}
        }
    }
}

#[test]
fn an_edit_of_templates_restarts_only_the_counts_whose_paths_get_another_value() {
    for (key, old, new, fate) in [
        ("route", "'/r/{id}'", "'/r/{report}'", Fate::Lost),
        (
            "route",
            "'/r/{id}', '/u/{id}'",
            "'/r/{report}', '/u/{id}'",
            Fate::PartlyLost,
        ),
        (
            "route",
            "'/r/{id}'",
            "'/r/new', '/r/{id}'",
            Fate::PartlyLost,
        ),
        (
            "route",
            "'/r/new', '/r/{id}'",
            "'/r/{id}'",
            Fate::PartlyLost,
        ),
        (
            "route",
            "'/r/new', '/r/{id}'",
            "'/r/{id}', '/r/new'",
            Fate::PartlyLost,
        ),
        ("route", "'/r/{id}'", "'/r/{id}', '/r/*'", Fate::Kept),
        ("route", "'/r/{id}'", "'/u/{id}', '/r/{id}'", Fate::Kept),
        (
            "route",
            "'/r/{id:int}'",
            "'/r/new', '/r/{id:int}'",
            Fate::Kept,
        ),
        ("route", "'/u/{id}', '/r/{id}'", "'/r/{id}'", Fate::Kept),
        ("route.id", "'/r/{id}'", "'/r/{id:int}'", Fate::PartlyLost),
        (
            "route.id",
            "'/r/{id}'",
            "'/r/{id}.json', '/r/{id}'",
            Fate::PartlyLost,
        ),
        ("route.id", "'/r/{id}'", "'/{kind}/{id}'", Fate::Kept),
        ("user", "'/r/{id}'", "'/r/{report}'", Fate::Kept),
    ] {
        let file = |templates| {
            accepted(&format!(
                "{HEAD}key = ['{key}']\nmatch.route = [{templates}]\nlimit = 9\nwindow = '1h'"
            ))
        };
        let (before, after) = (file(old), file(new));
        let change = change(&before, &after).unwrap();
        assert_eq!(change.counts, Some(fate), "{key}: {old} to {new}");
        assert_eq!(
            change.loses_state,
            fate != Fate::Kept,
            "{key}: {old} to {new}"
        );
        let kept = kept_keys(&before, &after);
        let happened = (kept.contains(&true), kept.contains(&false));
        assert_eq!(
            happened,
            (fate != Fate::Lost, fate != Fate::Kept),
            "{key}: {old} to {new}"
        );
    }
}
