//! The history of real nodes: a ticket after a restart, what it may hold and show, and its files.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde_json::{Value, json};
use tollgate_events::HistoryLog;
use tollgate_node::History;
use tollgate_wire::peer::history::{HistoryFilter, HistoryQuery};

use crate::{
    access::tokens::{call, value},
    harness::{Dev, DevOptions, PATIENT, assert_exit, until},
    protocols::listeners::{config_with, restart_with},
};

const WITHIN: Duration = Duration::from_secs(90);
const API_KEY: &str = "sk_live_0123456789abcdef";
const PASSWORD: &str = "correct-horse";
const POLICIES: &str = "limit = [
    { policy = 'api', name = 'rate', key = ['customer'], limit = 2, window = '1w' },
    { policy = 'api', name = 'address', key = ['ip'], limit = 3, window = '1w' },
    { policy = 'api', name = 'key', key = ['api_key'], limit = 100, window = '1w', meter = true },
    { policy = 'login', name = 'guesses', key = ['customer'], limit = 1, window = '1w', ban = { after = 1, for = '3d' } },
    { policy = 'login', name = 'stuffing', key = ['password'], limit = 100, window = '1w' },
]";

fn start(nodes: u16) -> Dev {
    Dev::start(&DevOptions {
        nodes,
        policies: POLICIES,
        more: &PATIENT,
    })
}

/// Sends a check to each of these nodes, and returns how many were refused.
fn refusals(dev: &Dev, nodes: &[usize], policy: &str, customer: &str, ip: &str) -> usize {
    let attributes =
        json!({"customer": customer, "ip": ip, "api_key": API_KEY, "password": PASSWORD});
    let check = json!({"policy": policy, "attributes": attributes}).to_string();
    let checked = nodes
        .iter()
        .map(|node| dev.node(*node).post("/v1/check", &*check));
    checked
        .filter(|it| !it.as_ref().unwrap().is_allowed())
        .count()
}

fn run(dev: &Dev, command: &str, words: &str) -> String {
    let command = format!("{command} --to {}", dev.nodes[0].http);
    assert_exit(&dev.folder, &command, 0, words)
}

/// The history of a look-up, once all members respond.
fn history(dev: &Dev, query: &str) -> Value {
    until("all members respond", WITHIN, || {
        let response = dev.node(0).get(&format!("/v1/usage?{query}")).ok()?;
        let history = response.body["refusal_history"].clone();
        (history["missing"] == json!({})).then_some(history)
    })
}

/// Each limit and reason with its count, sorted.
fn counts(history: &Value) -> Vec<(String, u64)> {
    let mut sums = std::collections::BTreeMap::new();
    for span in history["refusals"].as_array().unwrap() {
        let [limit, reason] = ["limit", "reason"].map(|name| span[name].as_str().unwrap());
        *sums.entry(format!("{limit} {reason}")).or_default() += span["count"].as_u64().unwrap();
    }
    sums.into_iter().collect()
}

fn restart_all(dev: &mut Dev) {
    let count = dev.nodes.len();
    (0..count).for_each(|number| _ = dev.stop(number));
    (0..count).for_each(|number| dev.restart(number));
    for number in 0..count {
        dev.until_seen(number, "all are active", WITHIN, |it| {
            it.active().len() == count
        });
    }
}

fn files_under(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths
        .flat_map(|path| match path.is_dir() {
            true => files_under(&path),
            false => vec![path],
        })
        .collect()
}

fn has_text(folder: &Path, text: &str) -> bool {
    let files = files_under(folder).into_iter();
    let mut contents = files.map(|path| fs::read(path).unwrap_or_default());
    contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

#[test]
fn a_ticket_is_answered_after_all_nodes_have_restarted() {
    assert_ticket_is_answered(|_| {});
}

pub(crate) fn assert_ticket_is_answered(before_restart: impl FnOnce(&mut Dev)) {
    let mut dev = start(3);
    let now_ms = |dev: &Dev| {
        let traffic = dev.node(0).get("/v1/cluster/traffic").unwrap();
        traffic.body["now_ms"].as_u64().unwrap()
    };
    let before = now_ms(&dev);
    for neighbour in ["a", "b", "c"] {
        assert_eq!(refusals(&dev, &[0], "api", neighbour, "192.0.2.1"), 0);
    }
    assert_eq!(refusals(&dev, &[0, 1, 2], "api", "acme", "192.0.2.1"), 3);
    until("those charges of the rate are rolled back", WITHIN, || {
        let counter = dev
            .node(0)
            .get("/v1/keys?policy=api&limit=rate&attr.customer=acme");
        (counter.unwrap().body["used"] == 0).then_some(())
    });
    assert_eq!(refusals(&dev, &[0, 0], "api", "acme", "192.0.2.2"), 0);
    assert_eq!(refusals(&dev, &[1, 2], "api", "acme", "192.0.2.3"), 2);
    let guesses = refusals(&dev, &[1; 4], "login", "acme", "192.0.2.2");
    run(&dev, "overrides block customer=acme", "");
    assert_eq!(refusals(&dev, &[0], "api", "acme", "192.0.2.2"), 1);
    run(&dev, "overrides remove customer=acme", "");
    let after = now_ms(&dev);
    before_restart(&mut dev);
    restart_all(&mut dev);

    let found = history(&dev, "attr.customer=acme&since=2d");
    let mut counts = counts(&found);
    let of_login = Vec::from_iter(counts.extract_if(.., |it| it.0.starts_with("guesses")));
    assert_eq!(of_login[0].0, "guesses banned");
    assert_eq!(
        (of_login.iter().map(|it| it.1).sum::<u64>(), guesses),
        (3, 3)
    );
    let expected = [
        ("address limit_exceeded", 3),
        ("blocked blocked", 1),
        ("rate limit_exceeded", 2),
    ];
    assert_eq!(
        counts,
        expected.map(|(name, count)| (name.to_owned(), count))
    );
    for span in found["refusals"].as_array().unwrap() {
        let [from, last] = ["from_ms", "last_at_ms"].map(|name| span[name].as_u64().unwrap());
        assert!(
            (before - 5..after + 5).contains(&last) && before < from + 60_005,
            "{span}"
        );
    }
    assert!(
        found["gaps"][0]["cause"]
            .as_str()
            .unwrap()
            .contains("reach back")
    );
    assert_eq!(history(&dev, "attr.customer=acme")["gaps"], json!([]));
    assert_eq!(history(&dev, "attr.customer=a")["refusals"], json!([]));
    assert_eq!(
        history(&dev, "attr.customer=acme&since=1ms")["refusals"],
        json!([])
    );
    assert_commands_answer_without_secrets(&mut dev);
}

fn assert_commands_answer_without_secrets(dev: &mut Dev) {
    let mut printed = String::new();
    for key in ["customer=acme", "acme", &format!("api_key={API_KEY}")] {
        printed += &run(dev, &format!("keys show {key} --since 2d"), "ip=192.0.2.1");
    }
    assert!(
        printed.contains("api/address") && !printed.contains("spelling"),
        "{printed}"
    );
    run(
        dev,
        "keys show acme --since 2020-01-01",
        "api/rate  limit_exceeded",
    );
    printed += &run(dev, "bans", "customer=acme is banned by login/guesses");
    printed += &run(dev, "events", "set override customer=acme: none -> block");
    (0..3).for_each(|number| _ = dev.stop(number));
    for secret in [API_KEY, PASSWORD] {
        assert!(
            !printed.contains(secret) && !has_text(&dev.folder, secret),
            "{printed}"
        );
    }
    let folder = dev.folder.join("n1/history");
    assert!(has_text(&folder, "192.0.2.1"));
    assert!(!has_text(&dev.folder.join("n1/events.jsonl"), "192.0.2.1"));
    for path in files_under(&folder).iter().chain([&folder]) {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o77, 0);
    }
}

#[test]
fn the_answer_names_a_member_that_crashed_left_or_lost_its_history() {
    let mut dev = start(2);
    let until_gap = |dev: &Dev, words: &str| {
        until(words, WITHIN, || {
            let gaps = history(dev, "attr.customer=acme")["gaps"].to_string();
            gaps.contains(words).then_some(())
        });
    };
    until("a first save", WITHIN, || {
        has_text(&dev.folder.join("n1/history"), "n2").then_some(())
    });
    restart_with(&mut dev, "");
    until_gap(&dev, "n1 lost up to 5 s of refusals in a crash");
    dev.stop(1);
    until_gap(&dev, "n2 left the cluster");
    run(&dev, "keys show customer=acme", "may be missing: n2 left");
    let saved = files_under(&dev.folder.join("n2/history")).into_iter();
    for path in saved.filter(|path| path.extension().is_some()) {
        fs::write(path, "damaged").unwrap();
    }
    // The history of a member may begin a little after that of the others.
    until("the loss is long enough", WITHIN, || {
        let covered = history(&dev, "attr.customer=acme")["covered_ms"].as_u64();
        (covered > Some(3_000)).then_some(())
    });
    dev.restart(1);
    until_gap(&dev, "n2 has no history of that time");
}

#[test]
fn a_scoped_token_sees_only_its_refusals_and_only_an_operator_erases() {
    let mut dev = start(2);
    for name in ["team", "reader"] {
        fs::write(dev.folder.join(name), value(name)).unwrap();
    }
    restart_with(
        &mut dev,
        "http.token = [
            { name = 'team', file = 'team', role = 'operator', policies = ['login'] },
            { name = 'reader', file = 'reader', role = 'read' },
        ]",
    );
    dev.until_seen(1, "both are active", WITHIN, |it| it.active().len() == 2);
    for customer in ["acme", "globex"] {
        refusals(&dev, &[0, 1, 0, 1], "api", customer, "192.0.2.1");
        refusals(&dev, &[0, 1, 0, 1], "login", customer, "192.0.2.1");
    }
    let scoped = call(&dev, "team", "GET /v1/usage?attr.customer=acme", 200);
    let listed = scoped.body["refusal_history"].to_string();
    assert!(
        listed.contains("guesses") && !listed.contains("\"api\""),
        "{listed}"
    );
    for token in ["team", "reader"] {
        call(&dev, token, "DELETE /v1/history?attr.customer=acme", 403);
    }
    call(&dev, "team", "GET /v1/cluster/usage?member=n1&poll=x", 403);
    call(
        &dev,
        "reader",
        "GET /v1/cluster/usage?member=n1&poll=x",
        200,
    );
    call(
        &dev,
        "reader",
        "GET /v1/usage?attr.customer=acme&since=monday",
        400,
    );

    // The other node needs no token.
    dev.nodes.swap(0, 1);
    let folders = ["n1/history", "n2/history"].map(|name| dev.folder.join(name));
    let is_saved = |name| folders.iter().map(move |folder| has_text(folder, name));
    until("both have saved", WITHIN, || {
        is_saved("acme").all(|it| it).then_some(())
    });
    run(
        &dev,
        "keys erase custmer=acme",
        "had nothing with this value",
    );
    assert!(!run(&dev, "keys erase customer=acme", "erased").contains("nothing"));
    assert!(!is_saved("acme").any(|it| it) && is_saved("globex").all(|it| it));
    assert_eq!(history(&dev, "attr.customer=acme")["refusals"], json!([]));
    for command in ["bans", "events", "keys show ip=192.0.2.1"] {
        assert!(!run(&dev, command, "globex").contains("acme"), "{command}");
    }
}

#[test]
fn settings_keep_the_history_in_memory_or_end_it() {
    let mut dev = start(1);
    let folder = dev.folder.join("n1/history");
    until("a first save", WITHIN, || folder.exists().then_some(()));
    restart_with(&mut dev, "history = 'off'");
    assert_eq!(refusals(&dev, &[0; 3], "api", "acme", "192.0.2.1"), 1);
    let printed = run(&dev, "keys show customer=acme", "its `history` is off");
    assert!(
        !printed.contains("limit_exceeded  ") && !folder.exists(),
        "{printed}"
    );

    restart_with(&mut dev, "history = '1h'\npersistence = false");
    assert_eq!(refusals(&dev, &[0; 3], "api", "globex", "192.0.2.2"), 1);
    assert_eq!(counts(&history(&dev, "value=globex")).len(), 1);
    dev.stop(0);
    assert!(!folder.exists());

    for wrong in ["'5m'", "'32d'", "'never'"] {
        let config = config_with(&dev, &format!("history = {wrong}"));
        fs::write(dev.folder.join("wrong.toml"), config).unwrap();
        let command = "node --check --config wrong.toml";
        assert_exit(&dev.folder, command, 2, "\"31d\", or \"off\"");
    }
}

#[test]
fn a_history_of_format_1_opens_whole() {
    const WRITTEN_MS: u64 = 1_799_498_100_839;
    let folder = tempfile::tempdir().unwrap();
    let packed = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/history-v1.redb.gz");
    let mut unpacked = flate2::read::GzDecoder::new(fs::File::open(packed).unwrap());
    fs::create_dir(folder.path().join("history")).unwrap();
    let path = folder
        .path()
        .join("history/v1-0000000000000000-000000000001.redb");
    std::io::copy(&mut unpacked, &mut fs::File::create(path).unwrap()).unwrap();
    let history = Arc::new(History::new(History::DEFAULT_RETENTION, WRITTEN_MS));
    let mut log = HistoryLog::open(folder.path(), history.clone(), WRITTEN_MS).unwrap();

    let filter = HistoryFilter {
        policy: "api".to_owned(),
        attributes: vec![("customer".to_owned(), "acme".to_owned())],
    };
    let query = HistoryQuery {
        filters: vec![filter],
        ..HistoryQuery::default()
    };
    let found = history.look_up(WRITTEN_MS, &query).unwrap();
    let spans = found
        .refusals
        .iter()
        .map(|it| format!("{} {} {}", it.limit, it.reason, it.count));
    assert_eq!(
        Vec::from_iter(spans),
        ["rate limit_exceeded 1", "rate banned 3"]
    );
    assert!(found.coverage.crashes_ms.is_empty() && found.coverage.members.contains_key("n2"));
    assert!(found.coverage.dropped_until_ms < found.coverage.started_ms);
    assert!(history.events().contains("set_override"));
    // Only the cluster's secret could confirm the ban, so look for it in the next snapshot.
    log.save(WRITTEN_MS).unwrap();
    assert!(has_text(folder.path(), r#""key":"customer=acme""#));
}
