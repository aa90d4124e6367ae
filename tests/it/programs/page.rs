//! The node's status page in headless Chromium.

mod browser;

use std::{fs, path::Path, time::Duration};

use self::browser::{Page, SOON};
use super::program;
use crate::{
    harness::{Signal, is_node, send_signal, text, until},
    watching::cluster_with_traffic,
};

const TOKEN: &str = "of-the-operators-alone";

#[test]
#[ignore = "needs chromium"]
fn shows_members_and_traffic() {
    let chromium = &program("chromium");
    let cluster = cluster_with_traffic();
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
    // Client input is escaped.
    assert!(shown.contains("ip=&lt;b id=x&gt;"), "{shown}");
    assert!(fs::metadata(&screenshot).unwrap().len() > 10_000);
}

/// A switch set on the third node's page takes effect on the first node.
#[test]
#[ignore = "needs chromium"]
fn requires_the_token_and_sets_switches() {
    let chromium = &program("chromium");
    let mut cluster = cluster_with_traffic();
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
        // The confirmation dialog would block a synchronous click.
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
