//! What people look at: the page, `tollgate top`, the Grafana dashboard; all of one cluster with some traffic.
//!
//! The page is shown by a real Chromium, and skipped, which is said, where there is none.

mod browser;

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use serde_json::{Value, json};

use self::browser::{Page, SOON, chromium};
use crate::harness::{
    Dev, DevOptions, Node, PATIENT, Signal, is_node, run, send_signal, text, until,
};

const POLICIES: &str =
    "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = 5\nwindow = \"1h\"\nhard = true\n";
/// A client that would like to be more than text.
const HOSTILE: &str = "<b id=x>";
const DASHBOARD: &str = include_str!("../../deploy/grafana/tollgate.json");
const TOKEN: &str = "of-the-operators-alone";

#[allow(
    clippy::print_stdout,
    reason = "nobody must take a skipped test for a passed one"
)]
#[test]
fn what_people_look_at_shows_the_cluster_and_its_traffic() {
    let mut cluster = Dev::start(&DevOptions {
        nodes: 3,
        policies: POLICIES,
        more: &PATIENT,
    });
    let mut node = cluster.node(0);
    for _ in 0..30 {
        node.check("192.0.2.9").unwrap();
    }
    for _ in 0..2 {
        node.check(HOSTILE).unwrap();
    }
    traffic_is_told(&mut node);
    top_shows_it(&cluster);
    dashboard_knows_its_metrics(&mut node);
    let Some(chromium) = chromium() else {
        println!("skipped: there is no Chromium to show the page");
        return;
    };
    page_shows_it(&cluster, &chromium);
    page_wants_the_token_and_throws_switches(&mut cluster, &chromium);
}

fn traffic_is_told(node: &mut Node) {
    let traffic = node.get("/v1/traffic").unwrap().body;
    let key = |key: &str, checks: u64, refused: u64| {
        json!({"policy": "default", "limit": "per-ip", "key": format!("ip={key}"),
               "checks": checks, "refused": refused})
    };
    let hot = key("192.0.2.9", 30, 25);
    assert_eq!(traffic["hottest"], json!([hot, key(HOSTILE, 2, 0)]));
    assert_eq!(traffic["most_refused"], json!([hot]));
    let limit = &traffic["limits"][0];
    assert_eq!(
        (&limit["admitted"], &limit["refused"]),
        (&json!(7), &json!(25))
    );
}

fn top_shows_it(cluster: &Dev) {
    let url = &cluster.nodes[1].http;
    let shown = run(&["top", "--to", url, "--count", "2", "--interval", "200ms"]);
    let shown = text(&shown.stdout);
    assert_eq!(shown.matches("3 of 3 members active").count(), 2, "{shown}");
    assert!(
        shown.contains("ip=192.0.2.9") && !shown.contains('\u{1b}'),
        "{shown}"
    );
    assert!(!shown.contains("unreachable over HTTP"), "{shown}");
}

/// Every metric that the dashboard asks for is one that a node has.
fn dashboard_knows_its_metrics(node: &mut Node) {
    let exposed = node.get("/metrics").unwrap().text;
    let mut kinds = exposed
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "));
    let mut known = BTreeSet::new();
    for (name, kind) in kinds.by_ref().filter_map(|line| line.split_once(' ')) {
        let ends: &[&str] = match kind {
            "counter" => &["_total"],
            "histogram" => &["_bucket", "_count", "_sum"],
            "info" => &["_info"],
            _ => &[""],
        };
        known.extend(ends.iter().map(|end| format!("{name}{end}")));
    }
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array());
    let asked = targets
        .flatten()
        .map(|target| target["expr"].as_str().unwrap());
    let is_of_name = |char: char| char.is_ascii_alphanumeric() || char == '_';
    let words = asked.flat_map(|asked| asked.split(move |char| !is_of_name(char)));
    let asked: BTreeSet<_> = words.filter(|word| word.starts_with("tollgate_")).collect();
    let unknown: Vec<_> = asked
        .iter()
        .filter(|name| !known.contains(**name))
        .collect();
    assert!(
        asked.len() > 15 && unknown.is_empty(),
        "{unknown:?} of {known:?}"
    );
}

fn page_shows_it(cluster: &Dev, chromium: &Path) {
    let screenshot = Path::new(env!("CARGO_TARGET_TMPDIR")).join("page.png");
    let profile = tempfile::tempdir().unwrap();
    let shown = until("the page shows the cluster", SOON, || {
        let shown = browser::command(chromium, profile.path())
            .args([
                "--window-size=1200,900",
                "--virtual-time-budget=4000",
                "--dump-dom",
            ])
            .arg(format!("--screenshot={}", screenshot.display()))
            .arg(&cluster.nodes[0].http)
            .output()
            .unwrap();
        let shown = text(&shown.stdout);
        shown.contains("3 of 3 members active").then_some(shown)
    });
    for told in [
        "<td>n1</td>",
        "<td>n3</td>",
        ">ip=192.0.2.9</td>",
        "<polyline",
    ] {
        assert!(shown.contains(told), "no {told} in {shown}");
    }
    // What a client wrote is text.
    assert!(shown.contains("ip=&lt;b id=x&gt;"), "{shown}");
    assert!(fs::metadata(&screenshot).unwrap().len() > 10_000);
}

/// The third node gets a token: its page asks for it, and throws switches that hold at the first.
fn page_wants_the_token_and_throws_switches(cluster: &mut Dev, chromium: &Path) {
    let third = cluster.nodes[2].clone();
    let config = fs::read_to_string(&third.config).unwrap();
    let file = third.config.with_extension("token");
    fs::write(&file, TOKEN).unwrap();
    let with_token = format!("[http]\ntoken_file = {:?}", file.display().to_string());
    assert!(config.contains("[http]"), "{config}");
    fs::write(&third.config, config.replace("[http]", &with_token)).unwrap();
    send_signal(third.pid, Signal::Terminate);
    until("the third has left", SOON, || {
        (!is_node(&third)).then_some(())
    });
    cluster.restart(2);
    until("the third answers", SOON, || {
        cluster.node(2).get("/livez").ok().map(drop)
    });
    let mut page = Page::open(chromium, &third.http);
    page.until(
        "the page asks for the token",
        "!byId('login').hidden && byId('content').hidden",
    );
    for (told, wanted) in [
        (
            "wrong-but-long-enough",
            "byId('summary').textContent.includes('the token is wrong')",
        ),
        (TOKEN, "byId('login').hidden && !byId('content').hidden"),
    ] {
        page.say(&format!(
            "byId('token').value = '{told}'; byId('login').requestSubmit()"
        ));
        page.until("the page has tried the token", wanted);
    }
    let mut first = cluster.node(0);
    for on in [true, false] {
        // It asks whether that is meant, which would hold up whoever clicks.
        page.say("void setTimeout(() => byId('kill').click())")
            .unwrap();
        page.until(
            "the page tells",
            &format!("byId('kill').ariaPressed === '{on}'"),
        );
        until(
            "the switch holds at the first",
            Duration::from_secs(10),
            || {
                let seen = first.get("/v1/cluster").ok()?;
                (seen.body["switches"]["kill"] == on).then_some(())
            },
        );
    }
}
