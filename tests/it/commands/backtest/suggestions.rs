//! `tollgate policies suggest`: whom its policies refuse, and which logs it accepts.

use std::{collections::BTreeSet, fs, io::Write as _};

use flate2::{Compression, write::GzEncoder};

use super::{
    ACCESS_LOG, Files, json,
    traffic::{COMBINED, GUESSER, SCRAPER, Traffic},
};
use crate::harness::{assert_exit, host::succeeded, tollgate};

/// Stands for the clients of a limit without a key.
const SHARED: &str = "shared";

/// Suggests a policy from standard input, which can be read only once.
fn suggest(log: impl AsRef<[u8]>, options: &[&str]) -> String {
    let files = Files::new("", "");
    fs::write(&files.log, log).unwrap();
    let mut command = tollgate();
    command
        .args(["policies", "suggest", "--log", "-"])
        .args(options);
    succeeded(
        &command
            .stdin(fs::File::open(&files.log).unwrap())
            .output()
            .unwrap(),
    )
}

fn numbers(policy: &str) -> Vec<u64> {
    let values = policy
        .lines()
        .filter_map(|line| line.strip_prefix("limit = "));
    values.map(|value| value.parse().unwrap()).collect()
}

/// The clients that the policy refuses once it is live. In both modes, it must pass `policies check`.
fn refused_clients(policy: &str, traffic: &Traffic) -> BTreeSet<String> {
    let files = Files::new(&traffic.log(COMBINED), "");
    for text in [policy, &policy.replace("shadow = true\n", "")] {
        fs::write(&files.policies, text).unwrap();
        assert_exit(
            files.folder.path(),
            "policies check policies.toml",
            0,
            "valid",
        );
    }
    let report = json(&files.backtest(&["--json"]));
    let policies = report["policies"].as_array().unwrap().iter();
    let limits = policies.flat_map(|policy| policy["limits"].as_array().unwrap());
    let keys = limits.flat_map(|limit| limit["most_refused"].as_array().unwrap());
    keys.map(|key| key["values"][0].as_str().unwrap_or(SHARED).to_owned())
        .collect()
}

#[test]
fn the_next_day_refuses_the_abusers_and_few_others() {
    const CLIENTS: u64 = 300;
    for site in [Traffic::shop, Traffic::api] {
        let policy = suggest(site(1, CLIENTS).log(COMBINED), &[]);
        assert!(!policy.contains("Warning"), "{policy}");
        let mut refused = refused_clients(&policy, &site(2, CLIENTS).abused());
        assert!(
            refused.remove(SCRAPER) && refused.remove(GUESSER),
            "{policy}"
        );
        assert!(
            refused.len() as u64 * 200 < CLIENTS,
            "{refused:?}\n{policy}"
        );
    }
}

#[test]
fn abusers_in_the_log_are_listed_and_set_no_number() {
    for site in [Traffic::shop, Traffic::api] {
        let mut traffic = site(1, 120).abused();
        // This scraper stands out only over an hour.
        traffic.add("203.0.113.3", 0, 840, 700, "GET /products/# 200");
        for count in [25, 60, 150] {
            traffic.add(
                &format!("198.51.100.{count}"),
                0,
                900,
                count,
                "POST /wp-login.php 200",
            );
        }
        let policy = suggest(traffic.log(COMBINED), &[]);
        assert_eq!(
            numbers(&policy),
            numbers(&suggest(site(1, 120).log(COMBINED), &[]))
        );
        for line in [
            format!("#   {SCRAPER}: 300 GET /products/*\n"),
            format!("#   {GUESSER}: 70 POST /login (status 401)\n"),
        ] {
            assert!(policy.contains(&line), "{policy}");
        }
    }
}

#[test]
fn busy_clients_raise_a_limit_and_part_of_an_hour_sets_no_hourly_one() {
    let mut traffic = Traffic::default();
    for client in 0..10 {
        traffic.add(
            &format!("192.0.2.{client}"),
            0,
            60,
            63 + client,
            "GET / 200",
        );
    }
    let policy = suggest(traffic.log(COMBINED), &[]);
    assert_eq!(numbers(&policy), [600, 220, 100, 20, 10]);
    for words in [
        "9 of 10 ordinary clients stayed within 71 per minute, and the busiest reached 72",
        "The limit is 3 times 71, rounded up",
        "too short for reliable numbers: it has 10 clients in 59s",
    ] {
        assert!(policy.contains(words), "{policy}");
    }
}

#[test]
fn pages_of_48_images_load_under_a_suggestion() {
    let mut visit = Traffic::default();
    visit.add("192.0.2.1", 0, 30, 5, "GET /gallery/# 200");
    visit.add("192.0.2.1", 0, 30, 5 * 48, "GET /photos/#.jpg?w=200 200");
    for policy in [
        suggest(fs::read(ACCESS_LOG).unwrap(), &[]),
        suggest(Traffic::api(1, 20).log(COMBINED), &[]),
    ] {
        assert_eq!(
            refused_clients(&policy, &visit),
            BTreeSet::new(),
            "{policy}"
        );
    }
}

#[test]
fn every_format_gives_the_same_policy() {
    let mut traffic = Traffic::api(3, 20);
    traffic.add(GUESSER, 0, 60, 25, "POST /login 401");
    let log = traffic.log(COMBINED);
    let policy = suggest(&log, &[]);
    for template in [
        &format!("web-1  | a.example:443 {COMBINED}\r"),
        r#"2026-03-03T$T.000000Z classic $IP:5000 10.0.0.2:80 0.1 0.1 0.1 $S $S 0 12 "$M http://a.example:80$P HTTP/1.1" "curl/8" - -"#,
        r#"Mar  3 10:00:00 lb haproxy[1]: $IP:5000 [03/Mar/2026:$T.000] web~ app/s1 0/0/1/2/3 $S 12 - - ---- 1/1/0/0/0 0/0 "$M $P HTTP/1.1""#,
        r#"[2026-03-03T$T.000Z] "$M $P HTTP/2" $S - 0 12 3 2 "$IP" "curl/8" "id" "a.example" "10.0.0.2:80""#,
        "#Fields: date time c-ip cs-method cs-uri-stem sc-status\n2026-03-03\t$T\t$IP\t$M\t$P\t$S",
        r#"{"ts":"2026-03-03T$TZ","request":{"client_ip":"$IP","method":"$M","uri":"$P"},"status":$S}"#,
        r#"{"ClientHost":"$IP","RequestMethod":"$M","RequestPath":"$P","DownstreamStatus":$S,"StartUTC":"2026-03-03T$TZ"}"#,
        r#"{"ClientIP":"$IP","ClientRequestMethod":"$M","ClientRequestURI":"$P","EdgeResponseStatus":$S,"EdgeStartTimestamp":"2026-03-03T$TZ","ClientRequestSource":"eyeball"}"#,
        "\u{feff}Export\n\nTime;Client IP;Method;URL;Status\n03.03.2026 $T;$IP;$M;$P;$S",
    ] {
        assert_eq!(suggest(traffic.log(template), &[]), policy, "{template}");
    }
    let format = "--log-format=$time_iso8601 $status $remote_addr $request_method $request_uri";
    assert_eq!(
        suggest(traffic.log("2026-03-03T$TZ $S $IP $M $P"), &[format]),
        policy
    );
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    let utf16 = [0xfeff].into_iter().chain(log.encode_utf16());
    gzip.write_all(&Vec::from_iter(utf16.flat_map(u16::to_le_bytes)))
        .unwrap();
    assert_eq!(suggest(gzip.finish().unwrap(), &[]), policy);
}

#[test]
fn a_doubtful_log_or_option_gets_a_message_with_the_cause() {
    let traffic = Traffic::shop(1, 20);
    let log = traffic.log(COMBINED);
    let proxied = traffic.log(&(COMBINED.replace("$IP", "172.17.0.1") + " \"$IP\""));
    for (log, options, code, words) in [
        (&String::new(), "", 2, "contains no requests"),
        (&Traffic::shop(1, 3).log(COMBINED), "", 2, "too short"),
        (&log, "", 0, "warning: The log is too short"),
        (
            &format!("{log}broken\n"),
            "",
            0,
            "warning: Unreadable lines: 1",
        ),
        (&proxied, "", 2, "172.17.0.1. If that is a proxy's address"),
        (
            &format!("{log}{proxied}"),
            "",
            0,
            "172.17.0.1 sent over a third",
        ),
        (
            &proxied,
            "--trusted-proxies 172.17.0.1",
            0,
            "http.trusted_proxies",
        ),
        (
            &proxied,
            "--client-ip-header x-forwarded-for",
            0,
            "client_ip_header = ",
        ),
        (
            &traffic.log("time,ip,path\n2026-03-03T$TZ,$IP,$P"),
            "",
            2,
            "--field method=",
        ),
        (
            &traffic.log("time,ip,method\n2026-03-03T$TZ,$IP,$M"),
            "",
            2,
            "--field path=",
        ),
        (
            &traffic.log("time,method,path\n2026-03-03T$TZ,$M,$P"),
            "",
            2,
            "--field ip=",
        ),
        (&log, "--policy default", 0, "policy = \"default\""),
        (&log, "--policy a\"b", 2, "--policy"),
        (&log, "--out policies.toml", 2, "already exists"),
    ] {
        let command = format!("policies suggest --log a.log {options}");
        assert_exit(Files::new(log, "").folder.path(), &command, code, words);
    }
}

#[test]
fn text_from_the_log_stays_in_its_comment() {
    let mut traffic = Traffic::shop(1, 20);
    traffic.add(
        r"a\nlimit=1\u001b",
        0,
        1,
        169,
        r"P\u007f /\n[[limit]]\u0000 200",
    );
    let log = traffic.log(r#"{"time":"2026-03-03T$TZ","ip":"$IP","method":"$M","path":"$P"}"#);
    let policy = suggest(log, &[]);
    assert!(policy.contains("It would refuse 69 of"), "{policy}");
    assert!(refused_clients(&policy, &Traffic::shop(1, 1)).is_empty());
}

#[test]
fn the_addresses_of_a_cdn_get_a_warning() {
    // `N` is the network, and `H` the host.
    for (pattern, networks, is_cdn) in [
        ("198.N.0.H", 6, true),
        ("2001:N:H::1", 2, true),
        ("198.N.0.H", 60, false),
        ("10.N.0.H", 1, false),
    ] {
        let mut traffic = Traffic::default();
        for host in 0..120 {
            let network = pattern.replace('N', &(host % networks).to_string());
            traffic.add(
                &network.replace('H', &host.to_string()),
                host,
                1,
                1,
                "GET / 200",
            );
        }
        let policy = suggest(traffic.log(COMBINED), &[]);
        assert_eq!(policy.contains("behind a CDN"), is_cdn, "{policy}");
        assert!(policy.contains("120 with under 10 requests"), "{policy}");
    }
}

#[test]
fn a_guesser_is_refused_under_each_spelling_of_a_login_path() {
    let paths = [
        "/sessions/",
        "/session.json",
        "/Auth/",
        "/api/token/",
        "/xmlrpc.php/x",
        "/api/auth/callback/credentials",
    ];
    let mut guessers = Traffic::default();
    for (host, path) in paths.iter().enumerate() {
        guessers.add(
            &format!("192.0.2.{host}"),
            0,
            300,
            21,
            &format!("POST {path} 401"),
        );
    }
    let policy = suggest(Traffic::shop(1, 20).log(COMBINED), &[]);
    let refused = refused_clients(&policy, &guessers);
    assert_eq!(refused.len(), paths.len(), "{refused:?}");
}

fn readers() -> Traffic {
    Traffic::default().with("#.1.1", 100, 12, "GET /news/# 200")
}

/// Ten users open a heavy dashboard.
fn site() -> Traffic {
    readers().with("#.2.1", 10, 80, "GET /dashboard/# 200")
}

const SITE_NUMBERS: [u64; 7] = [600, 240, 600, 100, 600, 20, 10];

#[test]
fn scanners_get_a_ban_and_move_no_number() {
    let traffic = readers().with("#.4.1", 8, 45, "GET /missing/# 404").with(
        "#.1.1",
        3,
        30,
        "GET /broken/#.png 404",
    );
    let policy = suggest(traffic.log(COMBINED), &[]);
    assert_eq!(numbers(&policy), [600, 60, 600, 100, 600, 20, 10]);
    assert!(
        policy.contains("tollgate follow --policy default"),
        "{policy}"
    );
    let scanners = (240..248).map(|first| format!("{first}.0.4.1"));
    assert_eq!(refused_clients(&policy, &traffic), scanners.collect());
}

#[test]
fn the_ban_counts_400_or_403_only_if_scanners_got_it() {
    // Signed-out readers get 403 too, and a few tabs poll a removed route.
    let visitors = || readers().with("#.1.1", 50, 2, "GET /account/# 403");
    for (status, listed) in [
        (404, vec![404]),
        (400, vec![404, 400]),
        (403, vec![404, 403]),
    ] {
        let traffic = visitors().with("#.4.1", 8, 40, &format!("GET /setup/# {status}"));
        let traffic = traffic.with("#.1.1", 20, 9, "GET /api/banner 404");
        let policy = suggest(traffic.log(COMBINED), &[]);
        let entries = policy.split("{ status = ").skip(1);
        let statuses =
            entries.map(|entry| entry.split_once(',').unwrap().0.parse::<u16>().unwrap());
        assert_eq!(Vec::from_iter(statuses), listed);
        assert_eq!(policy.contains("It also counts"), status != 404);
        assert_eq!(numbers(&policy).last(), Some(&10), "{policy}");
        let scanners = (240..248).map(|first| format!("{first}.0.4.1"));
        assert_eq!(refused_clients(&policy, &traffic), scanners.collect());
    }
}

#[test]
fn guessers_never_raise_the_login_limit() {
    for status in [200, 401] {
        let traffic = site().with("#.5.1", 40, 19, &format!("POST /wp-login.php {status}"));
        assert_eq!(numbers(&suggest(traffic.log(COMBINED), &[])), SITE_NUMBERS);
    }
}

#[test]
fn named_crawlers_share_a_budget_that_spares_search_engines() {
    let wanted = || {
        site().with(
            "#.6.1",
            9,
            50,
            "GET /news/# 200 Mozilla/5.0 (compatible; Googlebot/2.1)",
        )
    };
    let traffic = wanted().with(
        "#.3.1",
        30,
        125,
        "GET /news/# 200 Mozilla/5.0 (compatible; GPTBot/1.2; +https://a.example/bot)",
    );
    let policy = suggest(traffic.log(COMBINED), &[]);
    assert!(
        policy.contains("sent 60%") && policy.contains("= [\"*GPTBot*\"]"),
        "{policy}"
    );
    assert_eq!(numbers(&policy)[..7], SITE_NUMBERS);
    assert_eq!(
        refused_clients(&policy, &traffic),
        [SHARED.to_owned()].into()
    );
    assert_eq!(refused_clients(&policy, &wanted()), [].into());
}

#[test]
fn a_swarm_lowers_no_limit_and_gets_the_remedy_that_fits() {
    for (addresses, folder, users, words) in [
        ("198.18.#", "news", 0, "\nmatch.ip = [\"198.18.0.0/16\"]"),
        ("#.3.1", "history", 0, "\n# match.path = [\"/history/*\"]"),
        ("#.3.1", "history", 2, "up to 2 requests of regular clients"),
        ("#.3.1", "news", 0, "Neither would a limit by network"),
    ] {
        let traffic = site().with("#.1.1", users, 1, "GET /history/1 200").with(
            addresses,
            600,
            3,
            &format!("GET /{folder}/# 200"),
        );
        let policy = suggest(traffic.log(COMBINED), &[]);
        assert!(policy.contains(words), "{policy}");
        assert_eq!(numbers(&policy)[..7], SITE_NUMBERS);
        let refused = refused_clients(&policy, &traffic);
        assert_eq!(
            refused.len(),
            usize::from(words.starts_with("\nmatch")),
            "{refused:?}"
        );
    }
}

#[test]
fn uploads_and_clones_pass_and_so_does_the_busiest_ordinary_client() {
    let mut traffic = readers().with("#.7.1", 1, 40, "POST /wp-admin/async-upload.php 200");
    for repository in [
        "login-service",
        "login",
        "auth.git",
        "token.git",
        "password-rules",
    ] {
        traffic.add(
            repository,
            0,
            60,
            24,
            &format!("POST /team/{repository}/git-upload-pack 200"),
        );
    }
    assert_eq!(
        refused_clients(&suggest(readers().log(COMBINED), &[]), &traffic),
        [].into()
    );
    // No aligned minute has over 55.
    traffic.add("192.0.2.9", 50, 20, 110, "GET /news/# 200");
    let policy = suggest(traffic.log(COMBINED), &[]);
    assert_eq!(refused_clients(&policy, &traffic), [].into(), "{policy}");
}

#[test]
fn editors_search_engines_and_a_cdn_with_half_of_the_traffic_get_a_warning() {
    let editors = Traffic::default()
        .with("#.1.1", 1000, 10, "GET /news/# 200")
        .with("#.2.1", 40, 80, "GET /edit/# 200");
    for (traffic, words) in [
        (
            readers().with("#.6.1", 1, 20, "GET /old/# 404 Googlebot/2.1"),
            "before you ban scanners",
        ),
        (editors, "pages would refuse 40 of its 1040"),
        (
            readers().with("#.2.1", 3, 120, "PUT /edit/# 200"),
            "writes would refuse 3 of its 3",
        ),
        (
            readers().with("198.18.#", 100, 12, "GET /news/# 200"),
            "behind a CDN",
        ),
    ] {
        let policy = suggest(traffic.log(COMBINED), &[]);
        assert!(policy.contains(words), "{policy}");
    }
}

#[test]
fn health_probes_are_exempt_if_the_log_has_them() {
    let mut traffic = Traffic::api(1, 120);
    traffic.add("203.0.113.9", 0, 600, 20, "GET /health 404");
    let policy = suggest(traffic.log(COMBINED), &[]);
    assert!(policy.ends_with("\n# unlimited = true\n"), "{policy}");

    traffic.add("10.0.0.9", 0, 600, 1800, "GET /healthz 200");
    let policy = suggest(traffic.log(COMBINED), &[]);
    assert!(
        policy.contains("\nmatch.path = [\"/healthz\"]\n"),
        "{policy}"
    );
    assert!(!refused_clients(&policy, &traffic).contains("10.0.0.9"));
}

#[test]
fn a_page_with_the_name_of_a_probe_is_not_exempt() {
    let mut traffic = Traffic::api(1, 120);
    for reader in 1..=250 {
        traffic.add(
            &format!("203.0.113.{reader}"),
            reader,
            300,
            3,
            "GET /health 200",
        );
    }
    let policy = suggest(traffic.log(COMBINED), &[]);
    assert!(policy.ends_with("\n# unlimited = true\n"), "{policy}");
}
