//! What a report says of refusals: whether they are enforced, and what the keys asked for.

use std::fs;

use serde_json::json;

use super::{
    Files, json,
    traffic::{COMBINED, SCRAPER, Traffic},
};
use crate::harness::text;

fn limit(size: u64, more: &str) -> String {
    format!("[[limit]]\nname = 'l{size}'\nkey = ['ip']\nlimit = {size}\nwindow = '1h'\n{more}\n")
}

/// The text, the page and the JSON.
fn reports(files: &Files) -> [String; 3] {
    let page = files.folder.path().join("report.html");
    let output = files.backtest(&["--html", page.to_str().unwrap()]);
    let json = json(&files.backtest(&["--json"]));
    [
        text(&output.stdout),
        fs::read_to_string(page).unwrap(),
        json.to_string(),
    ]
}

#[test]
fn shadow_refusals_are_a_figure_of_their_own() {
    let log = "{\"time\": 5, \"ip\": \"a\"}\n".repeat(10);
    let shadow = limit(2, "shadow = true") + &limit(3, "shadow = true");
    let [report, page, _] = reports(&Files::new(&log, &shadow));
    let answer = "Policy default is in shadow mode, and would refuse 80.00 %: 8 of 10 requests.";
    assert!(report.starts_with(answer), "{report}");
    assert_eq!(report.matches("is in shadow mode").count(), 1, "{report}");
    assert!(
        page.contains("\"refused\">0<") && page.contains("\"would refuse\">8<"),
        "{page}"
    );

    let files = Files::new(&log, &(shadow + &limit(7, "")));
    let [report, ..] = reports(&files);
    let answer =
        "refuses 30.00 %: 3 of 10 requests. Its shadow limits would refuse another 50.00 %";
    assert!(report.contains(answer), "{report}");
    let policy = &json(&files.backtest(&["--json"]))["policies"][0];
    let counts = [policy, &policy["limits"][0], &policy["limits"][2]]
        .map(|part| [&part["admitted"], &part["refused"], &part["would_refuse"]]);
    assert_eq!(json!(counts), json!([[7, 3, 5], [2, 8, 8], [7, 3, 0]]));
}

#[test]
fn a_refused_key_shows_what_it_asked_for() {
    let mut traffic = Traffic::default();
    traffic.add(SCRAPER, 0, 1, 9, "GET /folder#/ 200");
    traffic.add(SCRAPER, 1, 1, 20, "GET /talks/a/#.png 200");
    traffic.add(
        SCRAPER,
        2,
        1,
        10,
        "POST /login;id=hunter2?password=hunter2 401",
    );
    let files = Files::new(&traffic.log(COMBINED), &limit(1, ""));
    let [report, page, json] = reports(&files);
    let summary = "20 GET /talks/a/* (static files), 10 POST /login (status 401), 8 more";
    assert!(
        report.contains(summary) && page.contains(summary),
        "{report}"
    );
    assert!(
        json.contains("\"/talks/a/*\"") && !json.contains("hunter2"),
        "{json}"
    );
}

#[test]
fn a_masked_path_is_not_shown() {
    let mut traffic = Traffic::default();
    traffic.add(SCRAPER, 0, 1, 3, "POST /hooks/hunter2 200");
    for policies in [
        limit(1, "match.path = '/*'\n[attributes]\nmask = ['path']"),
        limit(1, "match.route = '/hooks/{token}'").replace("'ip'", "'route.token'"),
    ] {
        for report in reports(&Files::new(&traffic.log(COMBINED), &policies)) {
            assert!(
                report.contains("***") && !report.contains("hunter2"),
                "{report}"
            );
        }
    }
}

#[test]
fn a_token_or_email_address_in_a_path_is_hidden_without_a_setting() {
    for secret in [
        "hunter2-9f86-4d08-a188",
        "hunterQwErTyUiOpAs",
        "hunter%40a.org",
    ] {
        let mut traffic = Traffic::default();
        traffic.add(
            SCRAPER,
            0,
            1,
            3,
            &format!("POST /incoming-webhooks/{secret}/7 200"),
        );
        for report in reports(&Files::new(&traffic.log(COMBINED), &limit(1, ""))) {
            assert!(
                report.contains("/incoming-webhooks/***/7") && !report.contains("hunter"),
                "{report}"
            );
        }
    }
}
