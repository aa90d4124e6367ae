//! Events in the reference libraries of their two specifications, and on the status page.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use super::{interop::succeed, page::browser::Page, program};
use crate::{
    harness::{Dev, DevOptions, PATIENT, tollgate},
    monitoring::events::{
        BAN, QUOTA, WEBHOOK_SECRET, cause_each_type, enable,
        receiver::{OK, Receiver},
        start,
        world::{HOUR, World},
    },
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

#[test]
#[ignore = "needs rsync"]
fn the_guides_billing_procedure_gives_the_invoice_once_it_is_final() {
    let guide = include_str!("../../../docs/guide/metering.md");
    let section = guide
        .split("\n## ")
        .find(|text| text.starts_with("Report usage"))
        .unwrap();
    let blocks = section.split("```sh\n").skip(1);
    let scripts = Vec::from_iter(blocks.filter_map(|rest| rest.split("```").next()));
    let [of_cluster, with_files] = scripts[..] else {
        panic!("{scripts:?}");
    };
    let cluster = Dev::start(&DevOptions {
        nodes: 1,
        policies: "",
        more: &[],
    });
    let root = &cluster.folder;
    // Stands in for ssh: each host's `/var/lib/tollgate` is a folder here.
    let shell = root.join("remote-shell");
    let text = "#!/bin/bash\nhost=$1; shift\nexec \"${@//\\/var\\/lib\\/tollgate/$PWD/$host}\"\n";
    fs::write(&shell, text).unwrap();
    fs::set_permissions(&shell, fs::Permissions::from_mode(0o755)).unwrap();
    let binary = Path::new(env!("CARGO_BIN_EXE_tollgate"));
    let folders =
        [binary, &program("rsync")].map(|file| file.parent().unwrap().display().to_string());
    let path = format!("{}:/usr/bin:/bin", folders.join(":"));
    // The one member has the files of two nodes, and the third is gone.
    let bill = |world: &World, script: &str| {
        for (number, host) in ["n1", "n1", "n3"].into_iter().enumerate() {
            let events = root.join(host).join("events");
            fs::create_dir_all(&events).unwrap();
            let node = format!(r#""node":"n{number}""#);
            let own = world
                .disk
                .files
                .iter()
                .filter(|lines| lines.contains(&node));
            let file = events.join(format!("events.jsonl.{number}"));
            fs::write(file, String::from_iter(own.cloned())).unwrap();
        }
        let mut bash = Command::new("bash");
        bash.args(["-ec", script])
            .env("TOLLGATE_TO", &cluster.nodes[0].http)
            .env("PATH", &path)
            .env("RSYNC_RSH", &shell);
        bash.current_dir(root).output().unwrap()
    };

    let mut world = World::new(0, 3);
    world.pass(2 * HOUR);
    world.pass(HOUR - 1_000);
    world.reserve(0, ["acme", "pro"], 100);
    world.reserve(1, ["acme", "pro"], 50_000);
    world.pass(1_000);
    world.pass(2_000);
    world.settle(2, 600);
    world.reserve(0, ["acme", "pro"], 5);
    let early = bill(&world, with_files);
    assert_eq!(early.status.code(), Some(1), "{early:?}");
    (0..14).for_each(|_| world.pass(HOUR));
    assert_eq!(bill(&world, of_cluster).status.code(), Some(1));
    let output = bill(&world, with_files);
    assert!(output.status.success(), "{output:?}");
    let invoice = fs::read(root.join("november.json")).unwrap();
    let invoice: serde_json::Value = serde_json::from_slice(&invoice).unwrap();
    let [row] = invoice["rows"].as_array().unwrap().as_slice() else {
        panic!("{invoice}");
    };
    assert_eq!(row["attributes"]["customer"], "acme", "{row}");
    assert_eq!([&row["total_units"], &row["tiers"]["pro"]], [700; 2]);
}
