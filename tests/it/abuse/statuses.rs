//! Limits that count responses: their reports, `tollgate follow`, `tollgate bans`, and their backtest.

use std::{
    fmt::Write as _,
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use serde_json::{Value, json};

use crate::harness::{
    Answered, Dev, DevOptions, Node, PATIENT, Process, Signal, assert_exit, send_signal, tollgate,
    until,
};

const WITHIN: Duration = Duration::from_secs(90);
pub(crate) const BANS: &str = include_str!("statuses.toml");
/// The time zone of each `tollgate follow`.
pub(crate) const ZONE: &str = "Asia/Kolkata";
const OTHER_LIMITS: &str = "
[[limit]]
name = 'pages'
key = ['ip']
limit = 1000
window = '1h'

[[limit]]
name = 'errors'
key = ['ip']
match.path = '/search'
statuses = [400, 500]
limit = 3
window = '1h'

[[limit]]
name = 'strict'
key = ['ip']
match.path = '/token'
count = 'failures'
limit = 4
window = '1h'
ban.for = '1h'
";

fn start(nodes: u16, more: &[&str]) -> Dev {
    Dev::start(&DevOptions {
        nodes,
        policies: &[BANS, OTHER_LIMITS].concat(),
        more,
    })
}

fn call(node: &mut Node, ip: &str, request: &str, status: Option<u16>) -> Answered {
    let (method, target) = request.split_once(' ').unwrap();
    let body = json!({"policy": "default", "peer": ip, "method": method, "target": target, "status": status});
    node.post("/v1/check-request", body.to_string()).unwrap()
}

/// Acts as middleware with `failure_statuses=[401]`. Returns whether the request was admitted.
fn serve(node: &mut Node, ip: &str, request: &str, status: u16) -> bool {
    let decision = call(node, ip, request, None);
    let wanted = decision.headers["tollgate-report"].to_str().unwrap();
    if decision.is_allowed() && wanted.contains(&status.to_string()) {
        call(node, ip, request, Some(status));
    }
    if decision.is_allowed() && wanted.contains("outcome") && (status < 400 || status == 401) {
        let outcome = if status == 401 { "failure" } else { "success" };
        let report = json!({"id": decision.body["id"], "outcome": outcome});
        assert_eq!(
            node.post("/v1/report", report.to_string()).unwrap().status,
            200
        );
    }
    decision.is_allowed()
}

pub(crate) fn used(dev: &Dev, limit: &str, ip: &str) -> Value {
    let path = format!("/v1/keys?policy=default&limit={limit}&attr.ip={ip}");
    let mut response = dev.node(0).get(&path).unwrap();
    assert_eq!(response.status, 200, "{}", response.text);
    response.body["used"].take()
}

pub(crate) fn command(dev: &Dev, line: &str) -> String {
    assert_exit(
        &dev.folder,
        &format!("{line} --to {}", dev.nodes[0].http),
        0,
        "",
    )
}

/// A running `tollgate follow`.
pub(crate) struct Follower {
    process: Process,
    output: PathBuf,
}

impl Follower {
    /// Returns once a row with a time in whole seconds is newer than the command.
    pub(crate) fn start(dev: &Dev, node: usize, input: impl Into<Stdio>) -> Self {
        Self::with_options(dev, node, input, &[])
    }

    pub(crate) fn with_options(
        dev: &Dev,
        node: usize,
        input: impl Into<Stdio>,
        options: &[&str],
    ) -> Self {
        let output = dev.folder.join(format!("follow-{node}.log"));
        let mut command = tollgate();
        command.args(["follow", "--to", &dev.nodes[node].http]);
        command.args(options).env("TZ", ZONE);
        let process = Process::spawn(command.stdin(input).stderr(File::create(&output).unwrap()));
        let follower = Self { process, output };
        follower.until_printed("counts the statuses");
        let second = jiff::Timestamp::now().as_second();
        until("the next second", WITHIN, || {
            (jiff::Timestamp::now().as_second() > second).then_some(())
        });
        follower
    }

    pub(crate) fn feed(&mut self, rows: impl AsRef<[u8]>) {
        self.process
            .0
            .stdin
            .as_mut()
            .unwrap()
            .write_all(rows.as_ref())
            .unwrap();
    }

    pub(crate) fn printed(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    pub(crate) fn until_printed(&self, words: &str) {
        until(words, WITHIN, || {
            self.printed().contains(words).then_some(())
        });
    }

    pub(crate) fn end(mut self) -> String {
        assert!(self.process.0.wait().unwrap().success());
        self.printed()
    }
}

pub(crate) fn rows(count: usize, ip: &str, status: u16, age_seconds: i64) -> String {
    let time = jiff::Timestamp::now() - jiff::SignedDuration::from_secs(age_seconds);
    format!(
        "{ip} - - [{}] \"GET /x HTTP/1.1\" {status} 0\n",
        time.strftime("%d/%b/%Y:%H:%M:%S +0000")
    )
    .repeat(count)
}

#[test]
fn only_listed_responses_count_and_every_ban_is_listed_until_it_is_lifted() {
    let dev = start(3, &PATIENT);
    let mut nodes = [0, 1, 2].map(|number| dev.node(number));
    for (ip, request, status, limit) in [
        ("192.0.2.1", "POST /login", 200, 5),
        ("2001:db8::1", "GET /.env", 404, 10),
        ("192.0.2.3", "POST /token", 401, 4),
    ] {
        // These are in flight at once, because none is reported.
        for turn in 0..30 {
            let decision = call(&mut nodes[turn % 3], ip, "POST /login", None);
            assert_eq!(decision.body["remaining"], 999 - turn);
            assert!(!format!("{:?}", decision.headers).contains("passwords"));
            assert!(call(&mut nodes[0], ip, "GET /a.png", Some(404)).is_allowed());
        }
        let admitted = (0..20).filter(|turn| serve(&mut nodes[turn % 3], ip, request, status));
        assert_eq!(admitted.count(), limit);
        until("the refused checks are rolled back", WITHIN, || {
            (used(&dev, "pages", ip) == 30 + limit).then_some(())
        });
        assert_eq!(
            call(&mut nodes[1], ip, request, None).body["reason"],
            "banned"
        );
        let listed = command(&dev, "bans");
        assert_eq!(listed.matches("is banned").count(), 1, "{listed}");
        command(
            &dev,
            listed
                .split_once("to lift it: tollgate")
                .unwrap()
                .1
                .lines()
                .next()
                .unwrap(),
        );
        assert!(command(&dev, "bans").starts_with("no ban is known\n"));
        until("the ban is lifted", WITHIN, || {
            serve(&mut nodes[1], ip, request, 302).then_some(())
        });
    }
}

#[test]
fn the_policy_of_an_earlier_recipe_needs_no_new_name() {
    let limit = |policy: &str| {
        format!(
            "[[limit]]\npolicy = '{policy}'\nname = 'l'\nstatuses = [404]\nlimit = 3\nwindow = '1h'\n"
        )
    };
    // The policies, the one that is followed, and what the two names get from forward-auth.
    for (names, followed, statuses) in [
        (vec!["api"], "api", [200, 200]),
        (vec!["default"], "default", [200, 200]),
        (vec!["api", "default"], "api", [200, 200]),
        (vec!["api", "other"], "api", [200, 404]),
        (vec!["default", "other"], "default", [404, 200]),
    ] {
        let dev = Dev::start(&DevOptions {
            nodes: 1,
            policies: &String::from_iter(names.iter().copied().map(limit)),
            more: &[],
        });
        let status = |name| {
            dev.node(0)
                .get(&format!("/v1/forward-auth/{name}"))
                .unwrap()
                .status
        };
        assert_eq!(["api", "default"].map(status), statuses, "{names:?}");
        let printed = Follower::start(&dev, 0, Stdio::piped()).printed();
        assert!(
            printed.contains(&format!("policy `{followed}` counts")),
            "{printed}"
        );
    }
}

#[test]
fn settlements_refunds_and_costs_leave_the_count_alone() {
    let dev = start(1, &PATIENT);
    let node = &mut dev.node(0);
    assert!(serve(node, "192.0.2.1", "GET /a", 404));
    let check = |cost| {
        json!({"policy": "default", "cost": cost, "attributes": {"ip": "192.0.2.1"}}).to_string()
    };
    for cost in [0, 50] {
        let id = node.post("/v1/reserve", check(cost)).unwrap().body["id"].take();
        assert_eq!(
            node.post("/v1/settle", json!({"id": id, "cost": 70}).to_string())
                .unwrap()
                .status,
            200
        );
    }
    assert_eq!(node.post("/v1/refund", check(1)).unwrap().status, 200);
    assert_eq!(
        ["pages", "scanners"].map(|limit| used(&dev, limit, "192.0.2.1")),
        [140, 1]
    );
}

#[test]
fn a_backtest_refuses_what_a_node_refuses() {
    let dev = start(1, &PATIENT);
    let node = &mut dev.node(0);
    let mut cases = "time,ip,method,path,status,expect\n".to_owned();
    let mut random = 1_usize;
    for _ in 0..600 {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        let ip = format!("192.0.2.{}", (random >> 33) % 8);
        let request = [
            "GET /a",
            "GET /a.png",
            "POST /login",
            "GET /search",
            "POST /token",
        ][(random >> 40) % 5];
        let status = [200, 302, 401, 404, 500][(random >> 50) % 5];
        let decision = if serve(node, &ip, request, status) {
            "admitted"
        } else {
            "refused"
        };
        writeln!(
            cases,
            "2027-01-01T00:00:00Z,{ip},{},{status},{decision}",
            request.replace(' ', ",")
        )
        .unwrap();
    }
    assert!((50..400).contains(&cases.matches("refused").count()));
    // A ban for failures outlasts their window, and then ends.
    cases += &"2027-01-02T00:00:00Z,192.0.2.9,POST,/token,401,admitted\n".repeat(4);
    cases += "2027-01-02T00:59:00Z,192.0.2.9,POST,/token,200,refused\n2027-01-02T01:00:01Z,192.0.2.9,POST,/token,200,admitted\n";
    fs::write(dev.folder.join("cases.csv"), cases).unwrap();
    let test = "backtest --policies policies.toml --log cases.csv --expect";
    assert_exit(
        &dev.folder,
        &format!("{test} --failure-statuses 401"),
        0,
        "Rows tested: 606, failed: 0.",
    );
    assert_exit(&dev.folder, test, 1, "--failure-statuses");
}

#[test]
fn a_backtest_names_a_ban_that_refused_nothing_and_spares_broken_images() {
    let host = crate::harness::Host::new();
    host.write("policies.toml", BANS);
    let rows = |request: &str, count| format!("2027-01-02T00:00:00Z,{request}\n").repeat(count);
    let (guesses, images) = (
        rows("192.0.2.1,POST,/login,200", 5),
        rows("192.0.2.2,GET,/A.JPEG,404", 10),
    );
    host.write(
        "a.csv",
        format!("time,ip,method,path,status\n{guesses}{images}"),
    );
    let (command, ban) = (
        "backtest --policies policies.toml --log a.csv",
        "passwords would ban 192.0.2.1 after 5 POST /login",
    );
    assert!(!assert_exit(host.directory.path(), command, 0, ban).contains("192.0.2.2"));
}

#[test]
fn follow_bans_no_one_falsely_through_restarts_and_bad_rows() {
    let mut dev = start(2, &PATIENT);
    let mut follower = Follower::start(&dev, 1, Stdio::piped());
    let first = rows(9, "192.0.2.1", 404, 0);
    follower.feed(b"\xff\0{ broken\n");
    follower.feed(
        [
            "x".repeat(200_000) + "\n",
            rows(20, "192.0.2.1", 404, 86_400),
            rows(20, "192.0.2.1", 429, 0),
            first.clone(),
        ]
        .concat(),
    );
    let printed = follower.end();
    for words in [
        "1 row: unreadable",
        "19 rows: logged before",
        "responses reported: 9",
        "uses header.authorization",
    ] {
        assert!(printed.contains(words), "{printed}");
    }
    // A restarted `tail` repeats the last rows.
    let mut follower = Follower::start(&dev, 1, Stdio::piped());
    follower.feed(first);
    dev.stop(1);
    follower.until_printed("cannot connect");
    follower.feed(rows(10, "192.0.2.2", 404, 0));
    dev.restart(1);
    assert!(follower.end().contains("responses reported: 10"));
    until("the scanner is refused", WITHIN, || {
        (!serve(&mut dev.node(0), "192.0.2.2", "GET /", 200)).then_some(())
    });
    assert_eq!(used(&dev, "scanners", "192.0.2.1"), 9);
    assert_exit(
        &dev.folder,
        &format!("follow --policy ap --to {}", dev.nodes[0].http),
        2,
        "default",
    );
}

#[test]
#[ignore = "slow"]
fn guessers_are_banned_while_an_owner_stalls() {
    let mut dev = start(3, &["--check-deadline", "5s", "--forward-timeout", "200ms"]);
    crate::protocols::envoy::reconfigure(&mut dev, &[("", "standby_timeout_ms = 2000")]);
    let node = &mut dev.node(0);
    let guessers = || (0..12).map(|host| format!("192.0.2.{host}"));
    send_signal(dev.nodes[2].pid, Signal::Stop);
    let admitted = Vec::from_iter(guessers().map(|ip| {
        (0..40)
            .filter(|_| serve(node, &ip, "POST /login", 200))
            .count()
    }));
    send_signal(dev.nodes[2].pid, Signal::Continue);
    // On a slow host, a key's new owner and its standby may both count for a while.
    assert!(
        admitted.iter().all(|count| (1..=10).contains(count)),
        "{admitted:?}"
    );
    for ip in guessers() {
        until("the ban starts", WITHIN, || {
            (call(node, &ip, "GET /", None).body["reason"] == "banned").then_some(())
        });
    }
}

#[test]
fn a_ban_that_cannot_work_gets_advice() {
    let idle = "[[limit]]\npolicy = 'idle'\nname = 'login'\ncount = 'failures'\nlimit = 5\nwindow = '1h'\n";
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: &[BANS, OTHER_LIMITS, idle].concat(),
        more: &PATIENT,
    });
    let node = &mut dev.node(0);
    let advice = [
        "default/scanners counts responses, but no caller",
        "default/strict counts failures, but its callers report only successes",
        "idle/login waits for failures",
    ];
    let given = || {
        let status = command(&dev, "status --strict");
        advice.map(|words| status.contains(words))
    };
    for (requests, expected) in [(10, false), (90, true)] {
        assert!((0..requests).all(|_| serve(node, "192.0.2.1", "POST /token", 200)));
        assert_eq!(given(), [expected; 3]);
    }
    assert!(
        serve(node, "192.0.2.1", "POST /token", 401) && serve(node, "192.0.2.1", "GET /a", 404)
    );
    node.post("/v1/check", r#"{"policy": "idle"}"#).unwrap();
    assert_eq!(given(), [false; 3]);
}

#[test]
fn a_mistake_in_statuses_is_named() {
    let folder = tempfile::tempdir().unwrap();
    for (fields, words) in [
        ("404", "write a list"),
        ("[]", "1 to 64"),
        ("['4xx']", "a status such as 404"),
        ("[99]", "from 200 to 599"),
        ("[404]\ncount = 'failures'", "cannot be combined with count"),
        ("[404]\ncost = 2", "cannot be combined with cost"),
        (
            "[{ status = 404, distinct = '' }]",
            "`distinct` has no name",
        ),
        ("[{ status = 200, path = '/' }]", "unknown field `path`"),
    ] {
        fs::write(
            folder.path().join("p.toml"),
            format!("[[limit]]\nname = 'a'\nlimit = 1\nwindow = '1m'\nstatuses = {fields}"),
        )
        .unwrap();
        assert_exit(folder.path(), "policies check p.toml", 2, words);
    }
}

mod upgrade {
    use super::*;
    use crate::harness::previous_release;

    #[test]
    #[ignore = "long tier"]
    fn older_owners_count_responses_and_ban() {
        let options = DevOptions {
            nodes: 3,
            policies: "[[limit]]\nname = 'a'\nlimit = 1\nwindow = '1m'",
            more: &PATIENT,
        };
        let mut dev = Dev::start_program(previous_release().as_ref(), &options);
        dev.stop(0);
        fs::write(dev.folder.join("policies.toml"), BANS).unwrap();
        dev.program = tollgate().get_program().into();
        dev.restart(0);
        crate::failures::survival::until_settled(&dev, &[0, 1, 2]);
        let node = &mut dev.node(0);
        for ip in (0..12).map(|host| format!("192.0.2.{host}")) {
            assert_eq!(
                (0..8)
                    .filter(|_| serve(node, &ip, "POST /login", 200))
                    .count(),
                5
            );
            assert_eq!(call(node, &ip, "GET /", None).body["reason"], "banned");
        }
        assert!(
            !command(&dev, "status").contains("are not in force"),
            "the older members must accept the file"
        );
    }
}
