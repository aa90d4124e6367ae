//! The person on call, under load: finds the most refused key, blocks it, sees it refused, and lifts the block.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

use serde_json::{Value, json};

use super::browser::{Page, SOON};
use crate::{
    harness::{Dev, DevOptions, Node, PATIENT, until},
    programs::program,
};

const POLICIES: &str = r#"
[[limit]]
name = "per-key"
key = ["api_key", "app"]
limit = { by = "plan", values = { pro = 1000000 }, default = 10 }
window = "1h"
"#;
const SECRET: &str = "sk_live_0123456789abcdef";
const MARKUP: &str = "<img id=injected src=x>";

/// One caller that sends checks to all nodes in turn. Every third check has the key that is over its limit.
struct Load {
    must_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<[u64; 2]>>,
}

impl Load {
    fn start(cluster: &Dev) -> Self {
        let urls: Vec<_> = cluster.nodes.iter().map(|it| it.http.clone()).collect();
        let must_stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&must_stop);
        let thread = thread::spawn(move || {
            let mut nodes: Vec<_> = urls.iter().map(|url| Node::new(url)).collect();
            let (mut counts, mut round) = ([0, 0], 0);
            while !flag.load(Ordering::Relaxed) {
                let node = &mut nodes[round % urls.len()];
                let customer = |number| json!({"api_key": number, "app": "web", "plan": "pro"});
                for attributes in [abuser(), customer(round % 7), customer(round % 11)] {
                    let is_allowed = check(node, &attributes, false)["allowed"] == true;
                    counts[usize::from(!is_allowed)] += 1;
                }
                round += 1;
            }
            counts
        });
        let thread = Some(thread);
        Self { must_stop, thread }
    }

    /// Returns the numbers of admitted and refused checks.
    fn stop(mut self) -> [u64; 2] {
        self.must_stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.must_stop.store(true, Ordering::Relaxed);
    }
}

fn abuser() -> Value {
    json!({"api_key": SECRET, "app": MARKUP})
}

fn check(node: &mut Node, attributes: &Value, peek: bool) -> Value {
    let body = json!({"attributes": attributes, "peek": peek});
    node.post("/v1/check", body.to_string()).unwrap().body
}

/// Runs the scenario at a desktop's and a phone's width. Screenshots go to Cargo's temporary folder.
pub(crate) fn block_and_lift_under_load(nodes: u16) {
    let chromium = &program("chromium");
    let cluster = Dev::start_alone(&DevOptions {
        nodes,
        policies: POLICIES,
        more: &PATIENT,
    });
    let load = Load::start(&cluster);
    let mut page = Page::open(chromium, &cluster.nodes[0].http);
    page.until("the page has loaded", "!byId('content').hidden");
    page.click("#periods [value='1h']");
    for (width, height, scheme) in [(1280, 800, "light"), (390, 844, "dark")] {
        page.emulate(width, height, scheme);
        block(&mut page, &cluster);
        let name = format!("on-call-{nodes}-{width}.png");
        fs::write(
            Path::new(env!("CARGO_TARGET_TMPDIR")).join(name),
            page.screenshot(),
        )
        .unwrap();
        page.click("#overrides .actions button");
        page.confirm();
        until_all_nodes_say(&cluster, "limit_exceeded");
        page.until(
            "no override is listed",
            "!!document.querySelector('#overrides .empty')",
        );
        page.until(
            "the section has the focus",
            "document.activeElement.id === 'overrides-section'",
        );
    }
    for (kind, sent) in ["admitted", "refused"].into_iter().zip(load.stop()) {
        let shown = format!("Number(byId('{kind}-total').textContent.replace(/\\D/g, ''))");
        let is_close = format!("Math.abs({shown} - {sent}) <= 0.02 * {sent}");
        page.until(&format!("the page shows {sent} {kind} checks"), &is_close);
    }
    let is_healthy = format!("byId('summary').textContent === 'All {nodes} members are healthy.'");
    page.until("no member is missing", &is_healthy);
    raise_and_reset(&mut page, &cluster);
}

fn block(page: &mut Page, cluster: &Dev) {
    let is_first = format!(
        "(row => row.textContent.includes('app={MARKUP}') && !row.querySelector('.tag'))(byId('keys').rows[1])"
    );
    page.until("the key is the most refused", &is_first);
    page.click("#keys tbody tr button[aria-label^='Block']");
    page.type_into("[name=note]", MARKUP);
    let peek = check(&mut cluster.node(0), &abuser(), true);
    assert_eq!(
        peek["reason"], "limit_exceeded",
        "nothing changes before the confirmation"
    );
    page.confirm();
    until_all_nodes_say(cluster, "banned");
    page.until(
        "the key is shown as blocked",
        "!!document.querySelector('#keys .tag')",
    );
    let row = "[...byId('overrides').rows[1].cells].map(it => it.textContent)";
    let is_listed = format!("(row => row[2].startsWith('in ') && row[3] === '{MARKUP}')({row})");
    page.until("the block is listed with its expiry and note", &is_listed);
    page.click("#overrides button.key");
    page.until(
        "the customer is shown",
        "/Blocked in all policies.*10 used/.test(byId('usage').textContent)",
    );
    for invariant in [
        "!byId('injected')".to_owned(),
        format!("!document.body.innerHTML.includes('{SECRET}')"),
        "document.documentElement.scrollWidth <= innerWidth".to_owned(),
    ] {
        assert_eq!(page.say(&invariant), Some(json!(true)), "{invariant}");
    }
}

fn raise_and_reset(page: &mut Page, cluster: &Dev) {
    let mut last = cluster.node(cluster.nodes.len() - 1);
    page.click("#usage button[aria-label^='Raise']");
    page.type_into("[name=value]", "9999999999999999");
    page.click("#confirm");
    page.until(
        "a refusal keeps the focus in the dialog",
        "!!byId('dialog-error').textContent && document.activeElement.id === 'confirm'",
    );
    page.say("byId('confirmation').elements.value.value = ''");
    page.type_into("[name=value]", "5000");
    page.confirm();
    page.until(
        "the new limit is shown",
        "/5.000 per hour.*10 used/.test(byId('usage').textContent)",
    );
    page.until(
        "the customer has the focus",
        "byId('usage').contains(document.activeElement)",
    );
    page.click("#usage button[aria-label^='Reset']");
    page.confirm();
    until("another node has both changes", SOON, || {
        let limit = &check(&mut last, &abuser(), true)["limits"][0];
        (limit["limit"] == 5000 && limit["used"] == 0).then_some(())
    });
}

fn until_all_nodes_say(cluster: &Dev, reason: &str) {
    for number in 0..cluster.nodes.len() {
        let mut node = cluster.node(number);
        until(reason, SOON, || {
            (check(&mut node, &abuser(), true)["reason"] == reason).then_some(())
        });
    }
}

#[test]
#[ignore = "needs chromium"]
fn a_default_node_lists_a_ban_and_lifts_it() {
    let policies = "[[limit]]\nname = 'login'\nkey = ['user']\nstatuses = [401]\nlimit = 1\nwindow = '1h'\nban.for = '1h'";
    let cluster = Dev::start(&DevOptions {
        nodes: 1,
        policies,
        more: &PATIENT,
    });
    let report = json!({"peer": "::1", "method": "GET", "target": "/", "attributes": {"user": MARKUP}, "status": 401});
    cluster
        .node(0)
        .post("/v1/check-request", report.to_string())
        .unwrap();
    let mut page = Page::open(&program("chromium"), &cluster.nodes[0].http);
    page.until(
        "the ban is listed",
        &format!("byId('bans').textContent.includes('user={MARKUP}')"),
    );
    page.until(
        "the statuses have a line of their own, and a ban cannot be raised",
        "byId('limits').innerText.includes('\\nCounts responses with status 401.') && !byId('bans').innerText.includes('Raise')",
    );
    page.click("#bans button[aria-label^='Lift ban']");
    page.confirm();
    page.until("no ban is listed", "byId('bans-section').hidden");
}
