//! `examples/public-site` behind each proxy, in a zone that is not UTC: its log settings, its command and its cast.

use std::{
    cell::Cell,
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
};

use super::{
    DEADLINE,
    error_page::{PAGE, with_error_page},
    options,
    process::Proxy,
    recipe::{ENVOY_CHECK, ENVOY_ROUTES, ENVOY_SITE_ROUTE, Recipe, Setup, edit},
    service::Service,
};
use crate::{
    abuse::public_site::{banned, example, parts},
    abuse::statuses::{Follower, ZONE, used},
    failures::survival::until_settled,
    harness::{Dev, Process, now, until},
};

/// A login that fails with 401, listed as the guide advises.
const JSON_LOGIN: &str = "{ status = 401, match = { method = 'POST', path = '/api/token' } },";

pub(super) fn bans_only_abusers(recipe: Recipe) {
    send_cast(recipe, &Site::start(recipe, |setup| setup));
}

pub(super) fn bans_only_abusers_with_an_error_page(recipe: Recipe) {
    let site = Site::start(recipe, |setup| with_error_page(recipe, setup));
    let client = site.proxy.client(2);
    let admissions = r#"tollgate_http_requests_total{call="forward_auth",status="200"}"#;
    let before = site.dev.node(0).metric(admissions);
    let missing = client.expect(404, "PROPFIND /a", &["Wanted-Status: 404"]);
    assert!(missing.body.contains(PAGE), "{missing:?}");
    // The proxy's own request for the page is not checked.
    assert_eq!(site.dev.node(0).metric(admissions), before + 1);
    send_cast(recipe, &site);
}

pub(super) fn bans_only_abusers_behind_two_proxies(recipe: Recipe) {
    let mut site = Site::start(recipe, |setup| with_outer_proxies(recipe, setup));
    site.forwarded_requests = Some(Cell::new(0));
    send_cast(recipe, &site);
}

/// Sends the example's visitors, and then its abusers.
fn send_cast(recipe: Recipe, site: &Site) {
    let visitors = rows("visitors.csv");
    // This release cannot log the scheme, so its expired tokens use up the office's limit for passwords.
    let knows_scheme = recipe != Recipe::OldestCaddy;
    for row in visitors
        .iter()
        .filter(|row| knows_scheme || !row.credentials.starts_with("Basic"))
    {
        assert_eq!(site.send(row), row.status, "{row:?}");
    }
    let abusers = rows("abusers.csv");
    for abuser in abusers.chunk_by(|one, next| one.host == next.host) {
        if abuser[0].request.contains("xmlrpc") {
            // This limit counts checks, so it waits for no log.
            for row in abuser {
                let status = if row.expected == "admitted" {
                    row.status
                } else {
                    429
                };
                assert_eq!(site.send(row), status, "{row:?}");
            }
        } else {
            site.assert_refused_at_the_limit(abuser);
        }
    }
    // The same guesses, rejected by the service, and with the scheme in another case.
    let guesses = abusers
        .iter()
        .filter(|row| row.request == "GET /private")
        .map(|row| Row {
            host: 40,
            request: "GET /api/me".to_owned(),
            credentials: row.credentials.replace("Basic", "bASIC"),
            ..row.clone()
        });
    site.assert_refused_at_the_limit(&Vec::from_iter(guesses));
    assert_eq!(site.send(&Row::new(40, "GET /", 200)), 200);
    let mut guesses = vec![Row::new(41, "POST /api/token", 401); 20];
    guesses.push(Row {
        expected: "refused by passwords".to_owned(),
        ..Row::new(41, "POST /api/token", 200)
    });
    site.assert_refused_at_the_limit(&guesses);

    // The abusers' rows were counted, so the visitors' earlier ones were too.
    assert_eq!(
        banned(&site.dev),
        ["127.0.0.30", "127.0.0.32", "127.0.0.41"]
    );
    for host in BTreeSet::from_iter(visitors.iter().map(|row| row.host)) {
        assert_eq!(site.send(&Row::new(host, "GET /", 200)), 200);
        let call = Row {
            credentials: "Bearer new".to_owned(),
            ..Row::new(host, "GET /api/me", 200)
        };
        assert_eq!(site.send(&call), 200);
        assert!(!knows_scheme || used(&site.dev, "basic-auth", &format!("127.0.0.{host}")) == 0);
    }
    let printed = site.follower.printed();
    assert!(!printed.contains("warning"), "{printed}");
}

/// Each guess is made long, in a way that some proxy would truncate or that its log would expand.
pub(super) fn counts_padded_guesses(recipe: Recipe) {
    let site = Site::start(recipe, |setup| setup);
    let longest = match recipe {
        Recipe::Nginx | Recipe::Nginx429 => 7_000,
        Recipe::Caddy | Recipe::OldestCaddy | Recipe::Traefik | Recipe::Haproxy => 13_000,
        Recipe::Envoy => 40_000,
    };
    let guess = |target: &str, header: &[u8]| {
        let start = format!("POST {target} HTTP/1.1\r\nHost: site.test\r\nConnection: close\r\n");
        [
            start.as_bytes(),
            b"Content-Length: 0\r\n",
            header,
            b"\r\n\r\n",
        ]
        .concat()
    };
    let hops = |byte| [b"X-Forwarded-For: ", &*vec![byte; longest]].concat();
    let forged = b"Tollgate-Request: GET / HTTP/1.1\r\nX-Envoy-Original-Path: /";
    let guesses = [
        guess(&format!("{}login", "/".repeat(1_100)), forged),
        guess(&format!("{}login", "/".repeat(longest)), forged),
        guess(&format!("/login?{}", "&".repeat(longest)), forged),
        guess(
            &format!(
                "/index.php?a={}&title=Special:UserLogin",
                "a".repeat(longest)
            ),
            forged,
        ),
        guess("/wp-login.php/x", &hops(b'"')),
        guess("/login", &hops(0xff)),
    ];
    let client = site.proxy.client(2);
    for (count, guess) in (1..).zip(guesses) {
        assert_eq!(client.send_raw(guess).unwrap().status, 200, "guess {count}");
        until(&format!("guess {count} counts"), DEADLINE, || {
            (used(&site.dev, "passwords", "127.0.0.2") == count).then_some(())
        });
    }
    let printed = site.follower.printed();
    assert!(!printed.contains("warning"), "{printed}");
}

#[test]
#[ignore = "needs haproxy"]
fn each_of_haproxys_default_lengths_gets_a_warning() {
    for setting in ["len 65535", "tune.http.logurilen 16384"] {
        let site = Site::start(Recipe::Haproxy, |setup| setup.replace(setting, ""));
        let guess = format!("POST {}login", "/".repeat(1_100));
        site.proxy.client(2).expect(200, &guess, &[]);
        site.follower.until_printed("truncated a request");
    }
}

#[test]
#[ignore = "needs traefik"]
fn a_line_break_in_a_user_name_bans_no_bystander_behind_traefik() {
    let probe = |site: &Site| {
        for number in 0..10 {
            let request = format!("GET http://x%0A198.51.100.9%20-%20y@site.test/{number}");
            site.proxy
                .client(2)
                .expect(404, &request, &["Wanted-Status: 404"]);
        }
    };
    let site = Site::start(Recipe::Traefik, |setup| setup);
    probe(&site);
    site.follower.until_printed("is banned");
    assert_eq!(banned(&site.dev), ["127.0.0.2"]);

    let site = Site::start(Recipe::Traefik, |setup| {
        setup.replace("format: json", "format: common")
    });
    probe(&site);
    site.follower.until_printed("accessLog.format: json");
    assert_eq!(used(&site.dev, "scanners", "198.51.100.9"), 0);
}

#[test]
#[ignore = "needs the proxies"]
fn a_scanner_behind_an_outer_proxy_is_banned_and_not_the_address_that_it_names() {
    for recipe in Recipe::ALL {
        let site = Site::start(recipe, |setup| with_outer_proxies(recipe, setup));
        let client = site.proxy.client(9);
        let headers = [
            "X-Forwarded-For: 198.51.100.9, 203.0.113.7",
            "Wanted-Status: 404",
        ];
        for number in 0..10 {
            client.expect(404, &format!("GET /{number}"), &headers);
        }
        site.follower.until_printed("is banned");
        assert_eq!(banned(&site.dev), ["203.0.113.7"], "{recipe:?}");
        client.expect(429, "GET /", &headers);
    }
}

#[test]
#[ignore = "needs nginx"]
fn nginxs_guard_refuses_without_a_check_only_once_it_is_uncommented() {
    let dev = Dev::start(&options(&example("policies.toml")));
    let service = Service::start();
    let small = || {
        Recipe::Nginx
            .setup()
            .replace("100r/s", "1r/m")
            .replace("burst=1000", "burst=5")
    };
    let mut guarded = small();
    guarded.files[0].1 = guarded.files[0]
        .1
        .replace("# limit_req_", "limit_req_")
        .replace("# limit_req zone", "limit_req zone");
    for (setup, expected) in [(small(), 20..=20), (guarded, 6..=8)] {
        let proxy = super::start(setup, &dev, service.address);
        let statuses = [(); 20].map(|()| proxy.client(2).send("GET /", &[], "").unwrap().status);
        let admitted = statuses.iter().filter(|status| **status == 200).count();
        assert!(
            expected.contains(&admitted) && statuses.iter().all(|it| [200, 429].contains(it)),
            "{statuses:?}"
        );
        proxy.client(3).expect(200, "GET /", &[]);
        assert!(!proxy.log().contains("limiting"), "{}", proxy.log());
    }
}

/// A row of the example's policy tests.
#[derive(Clone, Debug)]
struct Row {
    /// The last byte of its address.
    host: u8,
    request: String,
    credentials: String,
    status: u16,
    expected: String,
}

impl Row {
    fn new(host: u8, request: &str, status: u16) -> Self {
        Self {
            host,
            request: request.to_owned(),
            credentials: String::new(),
            status,
            expected: "admitted".to_owned(),
        }
    }
}

fn rows(file: &str) -> Vec<Row> {
    let row = |line: &str| {
        let cells = Vec::from_iter(line.split(','));
        Row {
            host: cells[2].rsplit('.').next().unwrap().parse().unwrap(),
            request: format!("{} {}", cells[3], cells[4]),
            credentials: cells[5].to_owned(),
            status: cells[6].parse().unwrap(),
            expected: cells[7].to_owned(),
        }
    };
    example(file).lines().skip(1).map(row).collect()
}

/// A proxy that logs as in the example, with the outer proxies 127.0.0.8 and 127.0.0.9.
struct Site {
    /// `None` if rows are sent directly, and not as through both outer proxies.
    forwarded_requests: Option<Cell<usize>>,
    follower: Follower,
    _tail: Process,
    proxy: Proxy,
    _service: Service,
    dev: Dev,
}

impl Site {
    fn start(recipe: Recipe, change: impl FnOnce(Setup) -> Setup) -> Self {
        let logins = format!("statuses = [\n{JSON_LOGIN}\n");
        let policies = edit(example("policies.toml"), &[("statuses = [\n", &logins)]);
        let mut dev = Dev::start(&options(&policies));
        trust_only_proxies(&mut dev);
        let service = Service::start();
        let setup = match recipe {
            Recipe::Envoy => with_envoys_passwords(with_log(recipe)),
            Recipe::Nginx
            | Recipe::Nginx429
            | Recipe::Caddy
            | Recipe::OldestCaddy
            | Recipe::Traefik
            | Recipe::Haproxy => with_log(recipe),
        };
        let proxy = super::start(change(setup), &dev, service.address);
        let (follower, tail) = follow(recipe, &proxy, &dev, 0);
        Self {
            forwarded_requests: None,
            follower,
            _tail: tail,
            proxy,
            _service: service,
            dev,
        }
    }

    fn send(&self, row: &Row) -> u16 {
        let mut headers = vec![format!("Wanted-Status: {}", row.status)];
        headers.push("Sec-Fetch-Dest: document".to_owned());
        if !row.credentials.is_empty() {
            headers.push(format!("Authorization: {}", row.credentials));
        }
        let mut host = row.host;
        if let Some(requests) = &self.forwarded_requests {
            headers.push(forwarded_for(host, requests.replace(requests.get() + 1)));
            host = 9;
        }
        let headers = Vec::from_iter(headers.iter().map(String::as_str));
        let response = self.proxy.client(host).send(&row.request, &headers, "");
        response.unwrap().status
    }

    /// The rows are as many failures as the limit allows, and a request that would succeed.
    #[expect(clippy::print_stdout, reason = "shows the delay of the refusal")]
    fn assert_refused_at_the_limit(&self, rows: &[Row]) {
        let [earlier @ .., last, correct] = rows else {
            panic!("too few rows: {rows:?}");
        };
        let limit = correct.expected.strip_prefix("refused by ").unwrap();
        for row in earlier {
            assert_eq!(self.send(row), row.status, "{row:?}");
        }
        until(
            &format!("{limit} counts each failure once"),
            DEADLINE,
            || {
                (used(&self.dev, limit, &format!("127.0.0.{}", last.host)) == earlier.len())
                    .then_some(())
            },
        );
        assert_eq!(self.send(correct), correct.status);
        assert_eq!(self.send(last), last.status);
        let start = now();
        until(&correct.expected, DEADLINE, || {
            (self.send(correct) == 429).then_some(())
        });
        println!("{} after {:?}", correct.expected, now() - start);
        assert_eq!(
            self.send(last),
            429,
            "a wrong guess must look like a right one"
        );
    }
}

/// The header after both outer proxies. In turn, the visitor writes nothing, a bystander's address,
/// or a long text with an open quote, and each proxy appends to the last line or adds one.
fn forwarded_for(host: u8, turn: usize) -> String {
    let separators = [", ", "\r\nX-Forwarded-For: "];
    let separator = separators[turn % 2];
    let written = match turn % 3 {
        0 => String::new(),
        1 => format!("198.51.100.9{separator}"),
        _ => format!("\"{}{separator}", "198.51.100.9, ".repeat(30) + "x"),
    };
    let last_separator = separators[turn / 2 % 2];
    format!("X-Forwarded-For: {written}127.0.0.{host}{last_separator}127.0.0.8")
}

fn with_outer_proxies(recipe: Recipe, setup: Setup) -> Setup {
    match recipe {
        Recipe::Traefik => setup
            .insert_before(
                "http:\n      maxHeaderBytes",
                "forwardedHeaders: { trustedIPs: [127.0.0.9] }",
            )
            .replace("trustForwardHeader: false", "trustForwardHeader: true"),
        Recipe::Caddy => setup.insert_before("max_header_size", "trusted_proxies static 127.0.0.9"),
        Recipe::Nginx
        | Recipe::Nginx429
        | Recipe::OldestCaddy
        | Recipe::Haproxy
        | Recipe::Envoy => setup,
    }
}

/// The default, 127.0.0.0/8, includes the clients.
pub(super) fn trust_only_proxies(dev: &mut Dev) {
    for node in 0..dev.nodes.len() {
        let file = &dev.nodes[node].config;
        let trusted = [(
            "[http]",
            "[http]\ntrusted_proxies = ['127.0.0.1', '127.0.0.8', '127.0.0.9']",
        )];
        fs::write(file, edit(fs::read_to_string(file).unwrap(), &trusted)).unwrap();
        dev.stop(node);
        dev.restart(node);
        until_settled(dev, &Vec::from_iter(0..dev.nodes.len()));
    }
}

const fn file_of(recipe: Recipe) -> &'static str {
    match recipe {
        Recipe::Nginx | Recipe::Nginx429 => "nginx.conf",
        Recipe::Caddy | Recipe::OldestCaddy => "Caddyfile",
        Recipe::Traefik => "traefik.yaml",
        Recipe::Haproxy => "haproxy.cfg",
        Recipe::Envoy => "envoy.yaml",
    }
}

/// Merges the example into the recipe. The logs go to the proxy's working directory.
pub(super) fn with_log(recipe: Recipe) -> Setup {
    let mut parts = parts(file_of(recipe));
    for part in &mut parts {
        for folder in ["nginx", "caddy", "traefik", "envoy"] {
            *part = part.replace(&format!("/var/log/{folder}/"), "./");
        }
    }
    let mut setup = recipe.setup();
    setup.command.env("TZ", ZONE);
    match recipe {
        // Debian's `http` block has this log.
        Recipe::Nginx | Recipe::Nginx429 => setup
            .replace(
                "access_log off; ",
                &format!("access_log access.log;\n{}", parts[0]),
            )
            .insert_before("listen 127.0.0.1:8000", &parts[1]),
        Recipe::Caddy => setup.insert_before("forward_auth 127", &parts.concat()),
        Recipe::OldestCaddy => setup.insert_before("forward_auth 127", &parts[0]),
        Recipe::Traefik => setup
            .insert_before("providers:", &parts[0])
            .insert_before("address: \"127.0.0.1:7699\"", &parts[1])
            .insert_before("site:\n      entryPoints", &parts[2])
            .insert_before("withdraw:", &parts[3])
            .insert_before("customRequestHeaders:\n", &parts[4])
            .insert_before("trustForwardHeader", &parts[5]),
        Recipe::Haproxy => setup
            .insert_before("maxconn 9000", &parts[0])
            .replace("/dev/log", "stdout")
            .replace("local0", "format rfc3164 local0")
            .insert_before("maxconn 4000", &parts[1]),
        Recipe::Envoy => {
            let flag = parts[0]
                .split_once("Start Envoy with ")
                .unwrap()
                .1
                .split_once(',')
                .unwrap()
                .0;
            setup.command.args(flag.split(' '));
            setup
                .insert_before(ENVOY_ROUTES, &parts[0])
                .insert_before("- append: { header: { key: tollgate-first", &parts[1])
                .insert_before(ENVOY_CHECK, &parts[2])
        }
    }
}

/// Runs the command at the top of the proxy's file.
pub(super) fn follow(recipe: Recipe, proxy: &Proxy, dev: &Dev, node: usize) -> (Follower, Process) {
    let text = example(file_of(recipe));
    let (tail, options) = text
        .lines()
        .next()
        .unwrap()
        .split_once(" | tollgate follow")
        .unwrap();
    let mut words = Vec::from_iter(tail.strip_prefix("# tail ").unwrap().split(' '));
    let log = words
        .pop()
        .unwrap()
        .rsplit('/')
        .next()
        .unwrap()
        .replace("haproxy.log", "log");
    // The probe's row is older than the command, so `tail` must start behind it.
    until("the proxy has logged its last probe", DEADLINE, || {
        let rows = fs::read_to_string(proxy.path(&log)).ok()?;
        let is_probe = |row: &&str| row.contains("/private") && row.contains("401");
        rows.lines().find(is_probe).map(drop)
    });
    let mut tail = Process::spawn(
        Command::new("tail")
            .args(words)
            .arg(proxy.path(&log))
            .stdout(Stdio::piped()),
    );
    let options = Vec::from_iter(
        options
            .split_whitespace()
            .chain(["--trusted-proxies", "127.0.0.1,127.0.0.8,127.0.0.9"]),
    );

    (
        Follower::with_options(dev, node, tail.0.stdout.take().unwrap(), &options),
        tail,
    )
}

/// Protects `/private` with Envoy's own filter, after the check.
fn with_envoys_passwords(setup: Setup) -> Setup {
    let kind = "type.googleapis.com/envoy.extensions.filters.http.basic_auth.v3.BasicAuth";
    let users = "users: { inline_string: 'user:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=' }";
    let route = format!(
        "- match: {{ path: /private }}\n  route: {{ cluster: service }}\n  \
         typed_per_filter_config: {{ passwords: {{ '@type': {kind}PerRoute, {users} }} }}"
    );
    let filter = format!(
        "- {{ name: passwords, disabled: true, typed_config: {{ '@type': {kind}, {users} }} }}"
    );
    let mut setup = setup.insert_before(ENVOY_SITE_ROUTE, &route);
    let router = "- name: envoy.filters.http.router";
    setup.files[0].1 =
        setup.files[0]
            .1
            .replacen(router, &format!("{filter}\n{:18}{router}", ""), 1);
    setup
}
