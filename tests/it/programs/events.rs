//! Events in the reference libraries of their two specifications, and on the status page.

use std::{fs, process::Command};

use super::{interop::succeed, page::browser::Page, program};
use crate::{
    events::{
        BAN, QUOTA, WEBHOOK_SECRET, cause_each_type, enable,
        receiver::{OK, Receiver},
        start,
    },
    harness::{Dev, DevOptions, PATIENT, tollgate},
};

#[test]
#[ignore = "needs cloudevents and standardwebhooks"]
fn the_reference_libraries_verify_and_parse_each_type() {
    let mut receiver = Receiver::new();
    receiver.respond(Some(OK));
    let mut dev = start(1, &format!("{QUOTA}{BAN}"), &receiver.settings());
    cause_each_type(&dev, "Müller \"&\" \\ 株式会社");
    dev.stop(0);
    let path = dev.folder.join("requests.json");
    fs::write(
        &path,
        serde_json::to_vec(&*receiver.requests.lock()).unwrap(),
    )
    .unwrap();
    let mut python = Command::new(program("events-python"));
    python.args(["-c", include_str!("events/verify.py"), WEBHOOK_SECRET]);
    assert_eq!(
        succeed(python.arg(path)),
        "tollgate.audit tollgate.ban tollgate.checkpoint tollgate.threshold tollgate.usage\n"
    );
}

#[test]
#[ignore = "needs chromium"]
fn the_page_lists_another_members_events_as_text() {
    let mut dev = Dev::start_alone(&DevOptions {
        nodes: 2,
        policies: &format!("{QUOTA}{BAN}"),
        more: &PATIENT,
    });
    enable(&mut dev, "");
    cause_each_type(&dev, "<b id=x>");
    let mut page = Page::open(&program("chromium"), &dev.nodes[1].http);
    for words in [
        "customer=<b id=x> reached 80 %",
        "banned customer",
        "set override",
    ] {
        page.until(
            words,
            &format!("byId('events').textContent.includes('{words}') && !byId('x')"),
        );
    }
    page.until(
        "metering needs a destination",
        "byId('health').textContent.includes('has no effect')",
    );
}

#[test]
#[ignore = "needs Express"]
fn express_receives_every_unit_and_notice_over_https() {
    let mut python = Command::new(program("python3"));
    python.args([
        "-B",
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/kubernetes/billing.py"),
    ]);
    let printed = succeed(python.arg(tollgate().get_program()).arg("900"));
    assert!(printed.contains("units of 900 customers"), "{printed}");
}

#[test]
#[ignore = "needs unshare"]
fn an_https_webhook_needs_no_ca_store() {
    let receiver = Receiver::new();
    let mut dev = start(1, QUOTA, &receiver.settings().replace("http:", "https:"));
    dev.stop(0);
    let script =
        r#"mount -t tmpfs none /etc/ssl && exec "$0" node --until-stdin-ends --config "$1""#;
    let mut unshare = Command::new(program("unshare"));
    unshare.args(["--map-root-user", "--mount", "sh", "-c", script]);
    unshare
        .env_remove("SSL_CERT_FILE")
        .env_remove("SSL_CERT_DIR");
    succeed(
        unshare
            .arg(tollgate().get_program())
            .arg(&dev.nodes[0].config),
    );
}
