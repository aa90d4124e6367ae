//! `examples/public-site`: its policy tests, its agreement with the guide and `policies suggest`, and the logs that could
//! make `tollgate follow` ban a bystander.

use std::{fs, path::Path, process::Stdio};

use jiff::{Timestamp, tz::TimeZone};
use serde_json::json;

use crate::{
    abuse::statuses::{BANS, Follower, ZONE, command, used},
    harness::{Dev, DevOptions, Host, PATIENT, assert_exit},
    protocols::envoy::reconfigure,
};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/public-site");
const SCANNER: &str = "203.0.113.7";
const BYSTANDER: &str = "198.51.100.9";
const CDN: &str = "192.0.2.1";

/// A file of the example.
pub(crate) fn example(name: &str) -> String {
    fs::read_to_string(Path::new(FOLDER).join(name)).unwrap()
}

/// The parts of a proxy's file, each of which goes to another place. The command above them is left out.
pub(crate) fn parts(name: &str) -> Vec<String> {
    let text = example(name);
    let parts = text.split("\n\n").skip(1);
    parts.map(|part| format!("{part}\n")).collect()
}

/// The addresses in `tollgate bans`, sorted.
pub(crate) fn banned(dev: &Dev) -> Vec<String> {
    let listed = command(dev, "bans");
    let keys = listed
        .lines()
        .filter_map(|line| line.split_once(" is banned"));
    let mut addresses = Vec::from_iter(keys.map(|(key, _)| key.replace("ip=", "")));
    addresses.sort();
    addresses
}

#[test]
fn the_guide_quotes_the_policy_and_the_readme_links_the_log_settings() {
    let guide = include_str!("../../../docs/guide/bans.md");
    let mut blocks = guide.split("```");
    let limit = blocks.find_map(|block| block.strip_prefix("toml")).unwrap();
    assert!(
        example("policies.toml").contains(&format!("{limit}\n")),
        "{limit}"
    );
    let readme = example("README.md");
    for name in [
        "nginx.conf",
        "Caddyfile",
        "traefik.yaml",
        "haproxy.cfg",
        "envoy.yaml",
    ] {
        assert!(readme.contains(&format!("]({name})")), "{name}");
    }
}

#[test]
fn the_policy_spares_the_visitors_and_refuses_the_abusers() {
    let folder = Path::new(FOLDER);
    let checked = assert_exit(folder, "policies check policies.toml", 0, "valid");
    assert!(!checked.contains("info:"), "{checked}");
    let readme = example("README.md");
    let tests = Vec::from_iter(
        readme
            .lines()
            .filter_map(|line| line.strip_prefix("tollgate ")),
    );
    assert_eq!(tests.len(), 2, "{tests:?}");
    for (test, log) in tests.into_iter().zip(["visitors.csv", "abusers.csv"]) {
        let rows = example(log).lines().count() - 1;
        assert_exit(folder, test, 0, &format!("Rows tested: {rows}, failed: 0."));
    }
}

#[test]
fn what_another_site_embeds_bans_no_visitor() {
    let host = Host::new();
    host.write("policies.toml", example("policies.toml"));
    for (destination, last) in [("image", "admitted"), ("document", "refused")] {
        let mut log = "time,ip,method,path,header.sec-fetch-dest,status,expect\n".to_owned();
        for number in 0..12 {
            log += &format!("2026-06-01T09:00:00Z,203.0.113.1,GET,/x{number},{destination},404,\n");
        }
        host.write(
            "a.csv",
            log + "2026-06-01T09:00:05Z,203.0.113.1,GET,/,document,200," + last,
        );
        let test = "backtest --policies policies.toml --log a.csv --expect";
        assert_exit(host.directory.path(), test, 0, "Rows tested: 1, failed: 0.");
    }
}

#[test]
fn each_precaution_of_the_policy_has_a_visitor_who_needs_it() {
    let host = Host::new();
    host.write("visitors.csv", example("visitors.csv"));
    let policy = example("policies.toml");
    for (mistake, limit) in [
        (policy.replace("distinct = \"path\", ", ""), "scanners"),
        (policy.replace("\"HEAD\"", "\"PROPFIND\""), "scanners"),
        (
            policy.replace("\"*.jpg\", ", "").replace("\"*.png\", ", ""),
            "scanners",
        ),
        (policy.replace(" \"*/_next/data/*\",", ""), "scanners"),
        (policy.replace("wp-login.php", "xmlrpc.php"), "passwords"),
        (policy.replace("Basic*", "*"), "basic-auth"),
        (policy.replacen("limit = 20", "limit = 10", 1), "passwords"),
    ] {
        host.write("policies.toml", mistake);
        let test = "backtest --policies policies.toml --log visitors.csv --expect";
        assert_exit(
            host.directory.path(),
            test,
            1,
            &format!("it was refused by {limit}"),
        );
    }
}

#[test]
fn a_log_without_scanners_gets_the_examples_limit_for_them() {
    let scanners = |policy: &str| {
        let file: toml::Table = policy.parse().unwrap();
        let mut limits = file["limit"].as_array().unwrap().iter();
        limits
            .find(|it| it["name"].as_str() == Some("scanners"))
            .unwrap()
            .clone()
    };
    let host = Host::new();
    let mut log = example("visitors.csv").replace("/handbook/moved-", "/handbook/moved?");
    log.extend((0..200).map(|row| {
        format!(
            "reader,2026-06-01T09:00:00Z,198.51.100.{},GET,/,,200,\n",
            row % 20
        )
    }));
    host.write("a.csv", log);
    host.run("policies suggest --log a.csv --out suggested.toml");
    let shadowed = example("policies.toml") + "policy = 'default'\nshadow = true";
    assert_eq!(scanners(&host.read("suggested.toml")), scanners(&shadowed));
}

fn start(policies: &str, trusted_proxies: &str) -> Dev {
    let mut dev = Dev::start(&DevOptions {
        nodes: 1,
        policies,
        more: &PATIENT,
    });
    reconfigure(
        &mut dev,
        &[(
            "[http]",
            &format!("trusted_proxies = ['{trusted_proxies}']"),
        )],
    );
    dev
}

/// Follows ten copies of a row, and returns what the command printed.
fn follow(dev: &Dev, options: &[&str], row: impl Fn() -> String) -> String {
    let mut follower = Follower::with_options(dev, 0, Stdio::piped(), options);
    follower.feed((row() + "\n").repeat(10));
    follower.end()
}

fn common_row(origin: &str) -> String {
    let time = Timestamp::now().strftime("%d/%b/%Y:%H:%M:%S +0000");
    format!("{origin} [{time}] \"GET /missing HTTP/1.1\" 404 0 \"-\" \"-\"")
}

#[test]
fn a_line_break_in_traefiks_default_format_bans_no_bystander() {
    let dev = start(BANS, "127.0.0.1");
    for filler in ["", "\n", "#\n", "==> a <==\n"] {
        let printed = follow(&dev, &[], || {
            common_row(&format!("{SCANNER} - x\n{filler}{BYSTANDER} - y"))
                + " 8 \"site@file\" \"http://10.0.0.4:80\" 2ms"
        });
        assert_eq!(used(&dev, "scanners", BYSTANDER), 0, "{printed}");
        assert!(printed.contains("accessLog.format: json"), "{printed}");
    }
    follow(&dev, &[], || {
        common_row(&format!("{SCANNER} - -")) + " 8 \"-\" \"-\" 0ms"
    });
    assert_eq!(banned(&dev), [""; 0]);
}

#[test]
fn caddys_client_address_is_not_believed() {
    let row = || {
        let headers = json!({"X-Forwarded-For": [format!("{BYSTANDER}, {SCANNER}")]});
        let request = json!({"remote_ip": CDN, "client_ip": BYSTANDER, "method": "GET", "uri": "/a", "headers": headers});
        json!({"level": "info", "ts": Timestamp::now().to_string(), "logger": "http.log.access", "request": request, "status": 404}).to_string()
    };
    for options in [&["--trusted-proxies", CDN][..], &[]] {
        let dev = start(BANS, CDN);
        let printed = follow(&dev, options, row);
        assert_eq!(banned(&dev), [SCANNER]);
        assert!(!printed.contains("warning"), "{printed}");
    }
    let dev = start(BANS, "127.0.0.1");
    let printed = follow(&dev, &[], row);
    assert!(
        banned(&dev).is_empty() && printed.contains("is not trusted"),
        "{printed}"
    );
}

#[test]
fn a_log_without_the_policys_address_header_gets_a_warning() {
    let header = "attributes.client_ip_header = 'cf-connecting-ip'\n[[limit]]";
    let dev = start(&BANS.replacen("[[limit]]", header, 1), "127.0.0.1");
    let printed = follow(&dev, &[], || common_row(&format!("{CDN} - -")));
    assert!(
        printed.contains("uses header.cf-connecting-ip"),
        "{printed}"
    );
}

#[test]
fn a_proxy_that_the_node_trusts_is_never_banned() {
    let dev = start(BANS, "192.0.2.0/24");
    let printed = follow(&dev, &[], || common_row(&format!("{CDN} - -")));
    assert_eq!(used(&dev, "scanners", CDN), 0);
    assert!(printed.contains("a proxy is never banned"), "{printed}");
}

#[test]
fn haproxys_time_may_be_local_or_in_utc() {
    for zone in [ZONE, "UTC"] {
        let dev = start(BANS, "127.0.0.1");
        let printed = follow(&dev, &[], || {
            let now = TimeZone::get(zone).unwrap().to_datetime(Timestamp::now());
            let time = now.strftime("[%d/%b/%Y:%H:%M:%S%.3f]");
            format!(
                "-:- {time} <HTTPCLIENT> -/- 2/0/0/0/2 200 99 - - ---- 1/0/0/0/0 0/0 {{}} \"GET http://127.0.0.1:7699/ HTTP/1.1\"\n\
                 {BYSTANDER}:4000 {time} site/1: SSL handshake failure\n\
                 {BYSTANDER}:4000 {time} site site/service 0/0/0/-1/1 -1 0 - - CD-- 2/1/0/0/0 0/0 \"GET /a HTTP/1.1\"\n\
                 {SCANNER}:4000 {time} site site/service 0/0/0/1/1 404 99 - - ---- 2/1/0/0/0 0/0 \"GET /a HTTP/1.1\""
            )
        });
        assert_eq!(banned(&dev), [SCANNER], "{printed}");
        assert!(!printed.contains("dropped"), "{printed}");
    }
}

#[test]
fn rows_from_an_outage_do_not_count_as_a_burst() {
    let mut dev = start(&BANS.replace("\"10m\"", "\"6s\""), "127.0.0.1");
    let mut follower = Follower::start(&dev, 0, Stdio::piped());
    dev.stop(0);
    let row = common_row(&format!("{SCANNER} - -")) + "\n";
    follower.feed(row.repeat(10));
    follower.until_printed("dropped");
    dev.restart(0);
    follower.feed(row);
    let printed = follower.end();
    for words in ["logged over 3s ago", "responses reported: 0"] {
        assert!(printed.contains(words), "{printed}");
    }
}
