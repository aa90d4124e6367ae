//! Extra units for a quota: `--for period`, and a signed `--value`.

use serde_json::json;

use super::{check, overrides, set, start_with};

const POLICIES: &str = "limit = [
    { name = 'fixed', key = ['user'], limit = 100, algorithm = 'fixed-window', calendar = 'year', starts = '03-05', time_zone = 'Asia/Tokyo' },
    { name = 'own', key = ['user'], limit = 100, algorithm = 'fixed-window', calendar = 'year', starts = { from = 'since', default = '01-01' } },
    { name = 'sliding', key = ['user'], limit = 100, window = '1d' },
]";

#[test]
fn an_override_can_end_with_the_period_of_its_key() {
    let dev = start_with(1, POLICIES);
    check(
        &dev,
        0,
        &json!({"user": "a", "since": "2020-07-20T09:30:00Z"}),
    );
    let end = |arguments: &str| {
        let set = set(
            &dev,
            0,
            &format!("set --value 150 --for period --limit {arguments}"),
        );
        set["expires_at_ms"].as_i64().unwrap()
    };
    for (arguments, expected) in [
        ("fixed user=a", "-03-04T15:00:00Z"),
        ("fixed user=unused", "-03-04T15:00:00Z"),
        ("own user=a", "-07-20T09:30:00Z"),
        // The first override must not hide the period.
        ("own user=a", "-07-20T09:30:00Z"),
    ] {
        let end = jiff::Timestamp::from_millisecond(end(arguments))
            .unwrap()
            .to_string();
        assert!(end.ends_with(expected), "{arguments}: {end}");
    }
    for (arguments, cause) in [
        (
            "set --value 1 --limit own user=unused",
            "some usage if `starts`",
        ),
        ("set --value 1 --limit sliding user=a", "a fixed window"),
        ("set --value 1 --limit fixed --all-keys", "needs a key"),
        ("set --value 1 --limit fixed usr=a", "counts by user"),
        ("set --value 1 --limit typo user=a", "no such limit"),
        ("block user=a", "a block has no period"),
    ] {
        let error = overrides(&dev, 0, &format!("{arguments} --for period")).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}
