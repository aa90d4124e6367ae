//! The person on call, with 40 policies: reads the warnings, finds a customer, and changes a limit.

use std::{fmt::Write as _, fs, path::Path};

use serde_json::json;

use super::browser::Page;
use crate::{
    harness::{Dev, DevOptions, PATIENT},
    programs::program,
};

const SECRET: &str = "sk_live_0123456789abcdef";

#[test]
#[ignore = "needs chromium"]
fn answers_on_call_questions_with_forty_policies() {
    let cluster = cluster();
    let mut page = Page::open(&program("chromium"), &cluster.nodes[0].http);
    shows(
        &mut page,
        "#keys tbody tr",
        "api_key=[*]{3}cdef.*p0/per-key.*with customer=acme.*7",
    );
    shows(&mut page, "#keys", r"customer=evil\\u\{202e\}gnp");
    shows(&mut page, "#limits tbody tr", r"p1/per-key.*100\.00.%");
    page.click("#all-limits");
    shows(&mut page, "#limits", "p0/typo.matched 0 of 10");
    page.click("#all-limits");
    finds_a_bare_value(&mut page);
    cautions_against_a_lower_limit(&mut page);
    for (width, height, scheme) in [(1280, 800, "light"), (390, 844, "dark")] {
        page.emulate(width, height, scheme);
        page.until(
            "nothing scrolls sideways",
            "document.documentElement.scrollWidth <= innerWidth",
        );
        let is_folded = format!("byId('more-problems').open === {}", width > 400);
        page.until("only a phone folds the warnings", &is_folded);
        let top = "byId('keys').rows[1].getBoundingClientRect().bottom + scrollY < innerHeight";
        page.until("the most refused key is on the first screen", top);
        let rates = "byId('refused-rate').getBoundingClientRect().bottom + scrollY < innerHeight";
        page.until("the rates are on the first screen", rates);
        let name = format!("look-up-{width}.png");
        fs::write(
            Path::new(env!("CARGO_TARGET_TMPDIR")).join(name),
            page.screenshot(),
        )
        .unwrap();
    }
    shows_warnings(&mut page);
}

#[test]
#[ignore = "needs chromium"]
fn names_an_unlisted_plan_and_proposes_the_end_of_the_period() {
    let cluster = Dev::start_alone(&DevOptions {
        nodes: 1,
        policies: "[[limit]]\nname = 'quota'\nkey = ['customer']\nalgorithm = 'fixed-window'\n\
                   calendar = 'year'\nlimit = { by = 'plan', values = { pro = 400 }, default = 20 }",
        more: &PATIENT,
    });
    let check = json!({"attributes": {"customer": "acme", "plan": "team"}});
    cluster
        .node(0)
        .post("/v1/check", check.to_string())
        .unwrap();
    let mut page = Page::open(&program("chromium"), &cluster.nodes[0].http);
    shows(&mut page, "#limits", "quota");
    search(&mut page, "customer=acme plan=team");
    shows(
        &mut page,
        "#usage",
        "Default tier, because plan=team is not listed",
    );
    page.click("#usage button[aria-label^='Raise']");
    page.until(
        "it proposes the period",
        "byId('dialog').open && byId('period').selected",
    );
    page.type_into("[name=value]", "70");
    page.confirm();
    page.until(
        "the override ends with the year",
        "new Date(latest.overrides[0].expires_at_ms).toISOString().endsWith('-01-01T00:00:00.000Z')",
    );
    page.click("#usage button[aria-label^='Block']");
    page.until(
        "a block has no period",
        "byId('dialog').open && byId('period').disabled",
    );
}

/// In `p0`, one API key of `acme` has 7 refusals. In `p1` to `p3`, no check has an API key.
fn cluster() -> Dev {
    let mut policies = "[[limit]]\npolicy = 'p0'\nname = 'typo'\nmatch.customer = 'acne'\nlimit = 1\nwindow = '1h'\n".to_owned();
    let tiers = "{ by = 'plan', values = { pro = 400 }, default = 20 }";
    for number in 0..40 {
        let quota = if number == 3 { tiers } else { "20" };
        for (name, key, limit) in [
            ("per-key", "api_key", "3"),
            ("per-customer", "customer", quota),
        ] {
            let rule = format!("name = '{name}'\nkey = ['{key}']\nlimit = {limit}\nwindow = '1h'");
            writeln!(policies, "[[limit]]\npolicy = 'p{number}'\n{rule}").unwrap();
        }
    }
    let cluster = Dev::start_alone(&DevOptions {
        nodes: 1,
        policies: &policies,
        more: &PATIENT,
    });
    let mut node = cluster.node(0);
    for (count, policy, attributes) in [
        (10, "p0", json!({"customer": "acme", "api_key": SECRET})),
        (79, "p1", json!({})),
        (100, "p2", json!({})),
        (100, "p3", json!({"customer": "c", "plan": "pro"})),
        (21, "p1", json!({"customer": "evil\u{202e}gnp"})),
    ] {
        for _ in 0..count {
            let check = json!({"policy": policy, "attributes": attributes});
            node.post("/v1/check", check.to_string()).unwrap();
        }
    }
    cluster
}

/// Waits until the visible text of the first element that matches has a pattern.
fn shows(page: &mut Page, selector: &str, pattern: &str) {
    let text = format!("document.querySelector({selector:?}).innerText");
    page.until(
        &format!("{selector} shows {pattern}"),
        &format!("RegExp({pattern:?}, 's').test({text})"),
    );
}

fn search(page: &mut Page, text: &str) {
    page.say("byId('query').value = ''");
    page.type_into("#query", text);
    page.click("#lookup button");
}

fn finds_a_bare_value(page: &mut Page) {
    search(page, "Acm");
    shows(
        page,
        "#usage",
        "No usage for this key.*Similar keys.*customer=acme",
    );
    search(page, SECRET);
    shows(
        page,
        "#usage",
        "p0/per-key.*3 used.*Refused 7 checks in the last hour, last at.*Refusals since.*p0/per-key refused \\d checks? .limit_exceeded. from",
    );
    page.until(
        "the URL has the mask",
        "location.hash.startsWith('#attr.api_key=***cdef')",
    );
    search(page, r"evil\u{202e}gnp");
    shows(page, "#usage", "p1/per-customer.*20 used");
    page.until(
        "no text is reversed",
        r"!document.body.innerText.includes('\u202e')",
    );
    search(page, "acme");
    page.until(
        "the URL has the look-up",
        "location.hash === '#attr.customer=acme'",
    );
    page.say("window.isOld = true; location.reload()");
    page.until("the page has reloaded", "!window.isOld");
    let folded =
        "^p0/per-customer.*3 used.*were refused:.*api_key=.*39 limits that this key has not used";
    shows(page, "#usage", folded);
    page.until(
        "unused limits are folded",
        "!byId('usage').innerText.includes('p39/')",
    );
}

fn cautions_against_a_lower_limit(page: &mut Page) {
    page.click("#usage button[aria-label^='Raise']");
    shows(page, "#dialog-text", "Now 20 per hour. 3 used");
    page.type_into("[name=value]", "5");
    shows(
        page,
        "#dialog",
        "lower than the current limit: 20 per hour.*Lower limit",
    );
    page.type_into("[name=value]", "0");
    page.until(
        "50 needs no caution",
        "byId('dialog-caution').textContent === ''",
    );
    page.confirm();
    shows(page, "#usage", "50 per hour");
    page.click("#usage button[aria-label^='Raise']");
    shows(page, "#dialog-text", "Now 50 per hour, by an override");
    page.click("#cancel");

    search(page, "customer=c");
    let tiers = "p3/per-customer.*If plan=pro: 100 used, 300 left.*Otherwise: 100 used, 0 left";
    shows(
        page,
        "#usage",
        &format!("{tiers}.*No refusal is known since"),
    );
    page.until(
        "an unknown tier has no bar",
        "!byId('usage').firstChild.querySelector('.meter')",
    );
    page.click("#usage button[aria-label^='Raise']");
    shows(page, "#dialog-text", "unless its plan");
    page.type_into("[name=value]", "200");
    shows(page, "#dialog-caution", "lowers the limit.*pro .400");
    page.click("#cancel");
}

/// Adds a warning to the node's responses to changes, as the page receives them.
fn shows_warnings(page: &mut Page) {
    let patch = "{
        const original = call;
        const added = {warnings: ['it misses Envoy']};
        call = async (path, method, json) => ({...await original(path, method, json), ...(method ? added : {})});
    }";
    page.say(patch).unwrap();
    shows(
        page,
        "#health",
        "^(?!.*healthy)Limit p1/per-key has skipped 100.*3 more warnings",
    );
    page.click("#keys button[aria-label^='Block']");
    page.click("#confirm");
    shows(
        page,
        "#outcome[open]",
        "The key is blocked.*it misses Envoy",
    );
    page.click("#acknowledge");
    page.click("#keys button[aria-label^='Lift']");
    shows(page, "#dialog-title", "Lift this block");
}
