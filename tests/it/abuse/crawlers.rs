//! The guide's limits for crawlers, files of networks, and the notes on rules that would not apply.

use std::{fmt::Write as _, fs};

use serde_json::json;

use crate::harness::{
    Dev, DevOptions, Host, Signal, assert_exit, host::PATIENCE, send_signal, until,
};

const POLICIES: &str = "
[[limit]]
name = 'per-ip'
key = ['ip']
except.ip.file = 'lists/friends.txt'
limit = 1
window = '1d'
";
const PUBLISHED: &str = r#"{"creationTime": "2027-01-01", "prefixes": [{"ipv6Prefix": "2001:db8::/64"}, {"ipv4Prefix": "192.0.2.0/27"}]}"#;
const LINES: &str = r#"{"cidr":"192.0.2.0/27","sblid":"X1"}
{"cidr":"2001:db8::/64","sblid":"X2"}
{"type":"metadata","records":2}
"#;
const GEOFEED: &str =
    "# prefix,country,region,city,code\n192.0.2.0/27,NL,NL-ZH,Den Haag,2511\n2001:db8::/64,US,,,\n";

fn host_with_list(list: impl AsRef<[u8]>) -> Host {
    let host = Host::new();
    fs::create_dir_all(host.path("p/lists")).unwrap();
    host.write("p/a.toml", POLICIES);
    host.write("p/lists/friends.txt", list);
    host
}

fn is_admitted(host: &Host, ip: &str) -> bool {
    let check = json!({"attributes": {"ip": ip}}).to_string();
    host.api().post("/v1/check", check).unwrap().is_allowed()
}

#[test]
fn each_limit_of_the_guide_refuses_its_crawler_and_spares_the_others() {
    let host = Host::new();
    let guide = include_str!("../../../docs/guide/bans.md");
    let (_, section) = guide.split_once("\n## Crawlers\n").unwrap();
    let blocks = section.split("```");
    host.write(
        "policies.toml",
        String::from_iter(blocks.filter_map(|block| block.strip_prefix("toml"))),
    );
    host.write("googlebot.json", PUBLISHED);
    host.write("bingbot.json", PUBLISHED.replace("192.0.2", "198.51.100"));
    let mut cases = "time,ip,path,header.user-agent,header.cookie,header.x-asn,expect\n".to_owned();
    // `#` becomes two bytes of an address.
    for (hour, (limit, number, crawler, spared)) in (10..).zip([
        (
            "crawlers",
            30,
            "#.0.1,/,Mozilla/5.0 (compatible; GPTBot/1.2),,",
            "9.0.0.1,/robots.txt,GPTBot/1.2,,",
        ),
        ("networks", 600, "9.9.#,/,,,", "9.9.0.1,/,,session=1,"),
        (
            "expensive",
            60,
            "#.0.1,/shop?a=1&%66ilter_size=9,,,",
            "198.51.100.1,/a/blame/b,,,",
        ),
        (
            "expensive",
            60,
            "#.0.1,/history/1,,,",
            "9.0.0.1,/shop?page=2,,,",
        ),
        ("providers", 1200, "#.0.1,/,,,64496", "9.0.0.1,/,,,64497"),
    ]) {
        let mut add = |row: &str, index: u32, expected: &str| {
            let row = row.replace('#', &format!("{}.{}", 240 + index / 256, index % 256));
            writeln!(cases, "2026-01-05T{hour}:00:00Z,{row},{expected}").unwrap();
        };
        (0..number).for_each(|index| add(crawler, index, "admitted"));
        add(crawler, number, &format!("refused by {limit}"));
        add(spared, 0, "admitted");
    }
    host.write("cases.csv", cases);
    host.run("policies check policies.toml");
    host.run("backtest --policies policies.toml --log cases.csv --expect");
}

#[test]
fn a_rule_that_would_not_apply_gets_a_note_and_passes_strict() {
    let host = Host::new();
    for (rule, advice) in [
        ("match.'header.user-agent' = 'GPTBot'", "\"*GPTBot*\""),
        ("match.'url.query' = '*filter%5B*'", "the decoded query"),
        ("match.query = '*filter_*'", "\"url.query\""),
        (
            "match.ip = '*.googlebot.com'",
            "host names are not looked up",
        ),
        (
            "key = [['header.authorization', 'header.x-api-key']]",
            "\"auth.bearer\"",
        ),
    ] {
        host.write(
            "policies.toml",
            format!("[[limit]]\nname = 'a'\nlimit = 1\nwindow = '1h'\n{rule}"),
        );
        assert_exit(
            host.directory.path(),
            "policies check policies.toml",
            0,
            advice,
        );
    }
}

#[test]
fn a_block_covers_a_bearer_token_and_warns_of_a_bare_name() {
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: "limit = [{ name = 'a', key = [['header.x-api-key', 'auth.bearer']], limit = 9, window = '1h' }]",
        more: &[],
    });
    for (attribute, words) in [
        ("header.x-api-key=k1", ""),
        ("header.user-agent=GPTBot", "*NAME*"),
    ] {
        let command = format!(
            "overrides block {attribute} --for 1h --to {}",
            dev.nodes[0].http
        );
        assert_exit(&dev.folder, &command, 0, words);
    }
    for (header, is_allowed) in [("bearer  k1", false), ("Bearer k2", true)] {
        let request = json!({"peer": "192.0.2.1", "method": "GET", "target": "/", "headers": ["authorization", header]});
        let response = dev
            .node(0)
            .post("/v1/check-request", request.to_string())
            .unwrap();
        assert_eq!(response.body["allowed"], is_allowed, "{}", response.text);
    }
}

#[test]
fn a_query_in_a_key_is_masked_from_its_credential_on_or_whole() {
    let host = Host::new();
    let limit = "limit = [{ name = 'a', key = ['url.query'], limit = 0, window = '1h' }]";
    host.write(
        "a.csv",
        "time,path\n2026-01-05T09:00:00Z,/?api_key=hunter2\n",
    );
    host.write("policies.toml", limit);
    let report = || host.run("backtest --policies policies.toml --log a.csv");
    assert!(report().contains("api_key=***#") && !report().contains("hunter2"));
    host.write(
        "policies.toml",
        format!("{limit}\nattributes.mask = ['url.query']"),
    );
    let masked = report();
    assert!(
        masked.contains("***#") && !masked.contains("api_key"),
        "{masked}"
    );
}

#[test]
fn a_list_reads_the_same_however_it_is_saved() {
    let plain = "# Café\n192.0.2.0/27\n\n2001:db8::/64 ; note\n";
    let utf16 = |text: &str| {
        [0xfeff]
            .into_iter()
            .chain(text.encode_utf16())
            .flat_map(u16::to_le_bytes)
            .collect()
    };
    for list in [
        Vec::from(plain),
        format!("\u{feff}{}", plain.replace('\n', " \r\n")).into(),
        plain.replace('\n', "\r").into(),
        b"# Caf\xe9\n\"2001:DB8::/64\",\n192.0.2.0 - 192.0.2.31".into(),
        br#"["192.0.2.0/27", "2001:db8::/64"]"#.into(),
        br#"{"prefixes": [{"ip_prefix": "192.0.2.0/27"}], "ipv6_prefixes": [{"ipv6_prefix": "2001:db8::/64"}]}"#.into(),
        LINES.into(),
        format!("\u{feff}{}", LINES.replace('\n', "\r\n\r\n")).into(),
        GEOFEED.into(),
        GEOFEED.to_lowercase().into(),
        GEOFEED.replace(',', "\t").into(),
        utf16(&GEOFEED.replace(',', ";")),
        utf16(plain),
        utf16(PUBLISHED),
    ] {
        let host = host_with_list(list);
        let mut cases = "time,ip,expect\n".to_owned();
        for (ip, second) in [
            ("192.0.2.31", "admitted"),
            ("2001:db8::1", "admitted"),
            ("192.0.2.32", "refused"),
        ] {
            for expected in ["admitted", second] {
                writeln!(cases, "2026-01-05T09:00:00Z,{ip},{expected}").unwrap();
            }
        }
        host.write("cases.csv", cases);
        host.run("policies check p");
        host.run("backtest --policies p --log cases.csv --expect");
    }
}

#[test]
fn a_broken_list_is_named_and_never_quoted() {
    for (list, cause) in [
        ("# hunter2\n", "lists no network"),
        ("::1\nhunter2\n", "line 2"),
        (r#"{"prefixes": ["hunter2"#, "invalid JSON"),
        (r#"{"hunter2": 1}"#, "prefixes"),
        (r#"{"hunter2": ["192.0.2.0/24"]}"#, "run: jq -r"),
        ("{\"cidr\": \"::1\"}\n{\"hunter2\": 1}", "entry 2"),
        ("::1 TO ::9", "line 1"),
        (r#"{"prefixes": [{"ipv4Prefix": "hunter2"}]}"#, "entry 1"),
    ] {
        let printed = assert_exit(
            host_with_list(list).directory.path(),
            "policies check p/a.toml",
            2,
            cause,
        );
        assert!(
            printed.contains("friends.txt") && !printed.contains("hunter2"),
            "{printed}"
        );
    }
    let host = host_with_list("::1");
    for (old, new, cause) in [
        (".ip.", ".path.", "only ip"),
        ("/friends.txt", "", "not a regular file"),
    ] {
        host.write("p/a.toml", POLICIES.replace(old, new));
        host.assert_rejects("policies check p/a.toml", cause);
    }
}

#[test]
fn a_doubtful_blocklist_fails_the_check() {
    let private = "198.51.100.0/24\n10.1.0.0/16\n";
    for (list, more, warning) in [
        (private, "limit = 0", None),
        (private, "limit = 5", None),
        (
            "192.0.2.0/24\n198.51.100.0/2",
            "limit = 5",
            Some("line 2 looks cut off"),
        ),
        (
            "::1\r\n2001:db8::/3\r\n\r\n",
            "limit = 5",
            Some("looks cut off"),
        ),
        ("192.0.2.1/24", "limit = 0", None),
        ("192.0.2.0/24\n240.0.0.0/4", "limit = 0", None),
    ] {
        let host = host_with_list(list);
        host.write(
            "p/a.toml",
            format!(
                "[[limit]]\nname = 'a'\nmatch.ip.file = 'lists/friends.txt'\nwindow = '1m'\n{more}"
            ),
        );
        let folder = host.directory.path();
        let code = if warning.is_some() { 2 } else { 0 };
        assert_exit(folder, "policies check p", code, warning.unwrap_or("valid"));
    }
}

#[test]
#[ignore = "slow"]
fn a_large_list_reloads_and_survives_a_restart_while_broken() {
    let mut large = "192.0.2.1\n".to_owned();
    for number in 0..50_000 {
        writeln!(large, "10.{}.{}.0/25", number / 256, number % 256).unwrap();
    }
    for policies in ["p/a.toml", "p"] {
        let host = host_with_list(&large);
        let flags = format!("--policies {policies} --data-dir data");
        let mut node = host.start(&flags);
        assert!(is_admitted(&host, "192.0.2.2") && is_admitted(&host, "192.0.2.3"));
        let holds = || {
            assert_eq!(
                ["10.195.0.1", "192.0.2.3"].map(|ip| is_admitted(&host, ip)),
                [true, false]
            );
        };
        let fingerprint = || host.api().get("/v1/cluster").unwrap().body["policies"].take();
        let before = fingerprint();
        host.write("new", large.replace("192.0.2.1", "192.0.2.2"));
        fs::rename(host.path("new"), host.path("p/lists/friends.txt")).unwrap();
        until("the new list applies", PATIENCE, || {
            holds();
            is_admitted(&host, "192.0.2.2").then_some(())
        });
        assert_ne!(fingerprint(), before);

        let until_warned = |cause: &str| {
            until(cause, PATIENCE, || {
                holds();
                assert!(is_admitted(&host, "192.0.2.2"));
                host.api()
                    .get("/v1/cluster/warnings")
                    .unwrap()
                    .text
                    .contains(cause)
                    .then_some(())
            });
        };
        host.write("p/lists/friends.txt", "");
        until_warned("lists no network");
        fs::remove_file(host.path("p/lists/friends.txt")).unwrap();
        send_signal(node.0.id(), Signal::Terminate);
        node.0.wait().unwrap();
        let _node = host.start(&flags);
        until_warned("the newest networks");
        host.write("p/a.toml", POLICIES.replace("limit = 1", "limit = 2"));
        until("an edit still applies", PATIENCE, || {
            is_admitted(&host, "192.0.2.3").then_some(())
        });
    }
}

#[test]
fn format_1_of_the_last_good_lists_opens() {
    let host = host_with_list("<html>");
    drop(host.start("--policies policies.toml --data-dir data"));
    host.write(
        "data/last_good_networks",
        r#"{"lists/friends.txt":"192.0.2.1\n"}"#,
    );
    let _node = host.start("--policies p/a.toml --data-dir data");
    assert!(is_admitted(&host, "192.0.2.1") && is_admitted(&host, "192.0.2.1"));
}
