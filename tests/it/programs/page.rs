//! The node's status page in headless Chromium.
//!
//! These tests run alone: as root, Chromium raises its own priority and starves other clusters.

pub(super) mod browser;
mod look_up;
pub(crate) mod on_call;

use std::{fs, path::Path, time::Duration};

use self::browser::{Page, SOON};
use super::program;
use crate::{
    access::tokens,
    counting::fair_share,
    harness::{Dev, DevOptions, Signal, is_node, run, send_signal, until},
    monitoring::refusals::shadow,
    monitoring::watching::cluster_with_traffic,
    protocols::listeners::redis,
};

const TOKEN: &str = "of-the-operators-alone";

#[test]
#[ignore = "needs chromium"]
fn shows_members_and_traffic() {
    let chromium = &program("chromium");
    let cluster = cluster_with_traffic(Dev::start_alone);
    redis(&cluster, 0, "CL.THROTTLE k 5 20 60\nGET k");
    let mut page = Page::open(chromium, &cluster.nodes[0].http);
    page.click("#rankings [value=hottest]");
    let shown = until("the page shows the cluster and a chart", SOON, || {
        let html = page.say("document.body.innerHTML")?;
        let html = html.as_str()?;
        let expected = [
            "had the ip “&lt;b id=x&gt;”, which is not an address",
            ">n1</td>",
            ">n3</td>",
            ">ip=192.0.2.9</button>",
            r#"<rect class="refused""#,
            "redis 3 (1 failed)",
            "Each ip: 5 per hour",
            "ip=&lt;b id=x&gt;",
        ];
        expected
            .iter()
            .all(|part| html.contains(part))
            .then(|| html.to_owned())
    });
    // Client input is escaped.
    assert_eq!(
        page.say("byId('x')"),
        Some(serde_json::Value::Null),
        "{shown}"
    );
    let png = page.screenshot();
    assert!(png.len() > 10_000);
    fs::write(Path::new(env!("CARGO_TARGET_TMPDIR")).join("page.png"), png).unwrap();

    send_signal(cluster.nodes[2].pid, Signal::Kill);
    let names_it = "byId('summary').textContent.includes('n3 went down without leaving')";
    page.until("the crash is named", names_it);
}

#[test]
#[ignore = "needs chromium"]
fn opens_on_shadow_refusals_and_gives_the_limits_the_full_width() {
    let cluster = Dev::start_alone(&DevOptions {
        nodes: 1,
        policies: "limit = [{ name = 'a', limit = 9, window = '1h', shadow = true }]",
        more: &[],
    });
    let mut page = Page::open(&program("chromium"), &cluster.nodes[0].http);
    page.emulate(1280, 800, "light");
    page.until(
        "the ranking",
        "byId('shadow-ranking').ariaPressed === 'true'",
    );
    page.until("the width", "byId('limits').offsetWidth > 1000");
}

#[test]
#[ignore = "needs chromium"]
fn keeps_shadow_refusals_apart_after_going_live() {
    let cluster = Dev::start_alone(&shadow::TRIAL);
    shadow::exceed(&cluster, 1, 7);
    shadow::go_live(&cluster);
    shadow::exceed(&cluster, 0, 2);
    let mut page = Page::open(&program("chromium"), &cluster.nodes[0].http);
    page.until(
        "the figure",
        "byId('would-refuse').checkVisibility() && byId('would-refuse-total').innerText === '7'",
    );
    let cell =
        |table: &str, column: u8| format!("byId('{table}').rows[1].cells[{column}].innerText");
    page.until(
        "real refusals",
        &format!(
            "{} === '2' && {} === '2'",
            cell("keys", 1),
            cell("limits", 3)
        ),
    );
    page.until(
        "the limit's trial",
        &format!("{}.includes('Would refuse 7')", cell("limits", 0)),
    );
    page.click("#shadow-ranking");
    page.until("the key's trial", &format!("{} === '7'", cell("keys", 1)));
    page.emulate(360, 800, "light");
    page.until(
        "it fits a phone",
        "document.documentElement.scrollWidth <= 360",
    );
    fs::write(
        Path::new(env!("CARGO_TARGET_TMPDIR")).join("shadow.png"),
        page.screenshot(),
    )
    .unwrap();
}

#[test]
#[ignore = "needs chromium"]
fn shows_advice_on_a_healthy_cluster() {
    let cluster = Dev::start_alone(&DevOptions {
        nodes: 1,
        policies: "limit = [{ name = 'login', count = 'failures', limit = 9, window = '1h' }]",
        more: &[],
    });
    for _ in 0..5 {
        cluster.node(0).get("/v1/forward-auth/default").unwrap();
    }
    let mut page = Page::open(&program("chromium"), &cluster.nodes[0].http);
    page.until("the advice", "byId('advice').checkVisibility() && byId('advice').innerText.includes('default/login') && document.title === 'Tollgate'");
}

#[test]
#[ignore = "needs chromium"]
fn shows_who_uses_a_shared_budget() {
    let cluster = Dev::start_alone(&fair_share::options(&fair_share::policies()));
    for (tenant, cost) in [
        ("<b id=x>", 200),
        ("", 30),
        ("c", 20),
        ("d", 10),
        ("e", 5),
        ("last", 1),
    ] {
        fair_share::check(&mut cluster.node(1), tenant, cost);
    }
    let mut page = Page::open(&program("chromium"), &cluster.nodes[0].http);
    for text in [
        "tenant=<b id=x>",
        "checks without a tenant",
        "other tenants",
        "shared fairly by tenant",
    ] {
        page.until(text, &format!("document.body.innerText.includes('{text}')"));
    }
    page.click("#all-tenants");
    page.until(
        "all tenants are listed",
        "byId('tenants').innerText.includes('tenant=last')",
    );
    fs::write(
        Path::new(env!("CARGO_TARGET_TMPDIR")).join("tenants.png"),
        page.screenshot(),
    )
    .unwrap();
}

#[test]
#[ignore = "needs chromium"]
fn names_the_refused_tenant_and_the_pause() {
    let cluster = fair_share::with_refused_tenant();
    let pause = r#"{"attributes": {}, "for_ms": 600000}"#;
    assert_eq!(
        cluster.node(2).post("/v1/pause", pause).unwrap().status,
        200
    );
    let mut page = Page::open(&program("chromium"), &cluster.nodes[0].http);
    page.until(
        "the pause",
        "byId('health').innerText.includes('default/budget is paused until')",
    );
    page.until(
        "it is no failure",
        "!byId('health').matches('.failing') && !byId('summary').innerText.includes('healthy')",
    );
    let refusals = "[...byId('tenants').rows].slice(2).map((row) => row.cells[0].innerText + ' ' + row.cells[4].innerText)";
    page.until(
        "the refusals",
        &format!("{refusals}.join() === 'tenant=acme 3,tenant=globex 0'"),
    );
    for (tenant, refused) in [("acme", true), ("globex", false)] {
        let text = "byId('usage').innerText";
        let is_shown =
            format!("location.hash === '#attr.tenant={tenant}' && {text}.includes('Paused for')");
        page.say(&format!("void lookUp({{}}, '{tenant}')"));
        page.until(
            tenant,
            &format!(
                "{is_shown} && {text}.includes('Refused 3 checks of this tenant') === {refused}"
            ),
        );
    }
    fs::write(
        Path::new(env!("CARGO_TARGET_TMPDIR")).join("pause.png"),
        page.screenshot(),
    )
    .unwrap();
}

#[test]
#[ignore = "needs chromium"]
fn a_key_is_blocked_and_lifted_under_load() {
    on_call::block_and_lift_under_load(3);
}

#[test]
#[ignore = "needs chromium"]
fn a_backtest_report_fits_a_phone() {
    let folder = tempfile::tempdir().unwrap();
    let [policies, report] =
        ["policies.toml", "report.html"].map(|it| folder.path().join(it).display().to_string());
    let limit = "[[limit]]\nname = 'per-ip'\nkey = ['ip']\nlimit = 5\nwindow = '1m'";
    fs::write(&policies, limit).unwrap();
    let log = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/access-excerpt.log");
    let output = run(&[
        "backtest",
        "--log",
        log,
        "--policies",
        &policies,
        "--html",
        &report,
    ]);
    assert!(output.status.success(), "{output:?}");
    let mut page = Page::open(&program("chromium"), &format!("file://{report}"));
    page.emulate(390, 844, "light");
    page.until(
        "bars are above the limit",
        "!!document.querySelector('figure rect.refused')",
    );
    let outside = "[...document.querySelectorAll('td, rect, text')].filter(it => it.getBoundingClientRect().right > innerWidth).length";
    assert_eq!(page.say(outside), Some(0.into()));
}

#[test]
#[ignore = "needs chromium"]
fn offers_only_what_a_named_token_allows() {
    let cluster = tokens::start(Dev::start_alone);
    for policy in ["shop", "bank"] {
        let body = serde_json::json!({"policy": policy, "limit": "l", "value": 7});
        tokens::call(
            &cluster,
            "operator",
            &format!("POST /v1/overrides {body}"),
            200,
        );
    }
    let mut page = Page::open(&program("chromium"), &cluster.nodes[0].http);
    page.until("the page asks for a token", "!byId('login').hidden");
    for (name, wanted) in [
        (
            "check",
            "!byId('login').hidden && byId('summary').textContent.includes('requires “read”')",
        ),
        (
            "read",
            "byId('limits').innerText.includes('bank/l') && byId('kill').hidden && !document.querySelector('main .actions button')",
        ),
        (
            "shop-operator",
            "byId('limits').innerText.includes('shop/l') && byId('kill').hidden && !document.body.innerText.includes('bank')",
        ),
    ] {
        let token = tokens::value(name);
        page.say(&format!(
            "byId('token').value = '{token}'; byId('login').requestSubmit()"
        ));
        page.until(name, wanted);
    }
    page.click("#overrides .actions button");
    page.confirm();
    page.say("blockButton({ api_key: 'k' }).click()");
    page.click("#confirm");
    page.until(
        "the block is listed",
        "byId('overrides').innerText.includes('blocked')",
    );
}

/// A switch set on the third node's page takes effect on the first node.
#[test]
#[ignore = "needs chromium"]
fn requires_the_token_and_sets_switches() {
    let chromium = &program("chromium");
    let mut cluster = cluster_with_traffic(Dev::start_alone);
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
            "byId('summary').textContent.includes('token is wrong')",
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
        page.click("#kill");
        page.click("#confirm");
        let state = if on { "on" } else { "off" };
        page.until(
            "the page shows the switch",
            &format!("byId('kill-state').textContent === '{state}'"),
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
