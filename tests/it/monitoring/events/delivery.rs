//! The file and the webhook under faults: every event arrives or is counted, and checks go on.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader},
    ops::Range,
    os::unix::fs::symlink,
    path::Path,
    process::Stdio,
    time::Duration,
};

use rand::{
    SeedableRng as _,
    distr::{Alphanumeric, SampleString as _},
    rngs::StdRng,
};
use serde_json::Value;

use super::{
    FILE, FIXTURES, QUOTA, WITHIN, charge, files,
    receiver::{OK, Receiver},
    restart, until_warning, written,
};
use crate::{
    harness::{Dev, hold, tollgate, until},
    protocols::listeners::kill,
};

fn start(settings: &str) -> Dev {
    super::start(1, &QUOTA.replace("meter = true", ""), settings)
}

/// Causes one event for each customer, and waits until the node has handled them.
fn cause(dev: &Dev, customers: Range<u64>) {
    let mut node = dev.node(0);
    assert!(
        charge(&mut node, customers, 8)
            .iter()
            .all(|result| result["allowed"] == true)
    );
    until("the events are written", WITHIN, || {
        (node.metric("tollgate_events_pending") == 0).then_some(())
    });
}

fn dropped(dev: &Dev, reason: &str) -> usize {
    let name = format!("tollgate_events_dropped_total{{reason=\"{reason}\"}}");
    dev.node(0).metric(&name).try_into().unwrap()
}

fn customers(events: &[Value]) -> BTreeSet<usize> {
    let names = events
        .iter()
        .map(|it| &it["data"]["attributes"]["customer"]);
    names
        .map(|it| {
            it.as_str()
                .unwrap()
                .split('-')
                .next()
                .unwrap()
                .parse()
                .unwrap()
        })
        .collect()
}

#[test]
fn a_batch_outlasts_refusals_a_crash_and_a_hang() {
    let mut receiver = Receiver::new();
    let mut dev = start(&receiver.settings());
    cause(&dev, 0..10);
    // macOS drops the packets to a port that is bound but not listening.
    until_warning(
        &dev,
        if cfg!(target_os = "macos") {
            "check the receiver"
        } else {
            "Connection refused"
        },
    );
    receiver.respond(Some("429 Too Many Requests\r\nRetry-After: 600"));
    until_warning(&dev, "responded with 429");
    cause(&dev, 10..20);
    kill(&dev);
    receiver.respond(None);
    restart(&mut dev, 0);
    cause(&dev, 20..30);
    assert_eq!(dev.stop(0), Some(0));
    assert!(dev.log(0).contains("undelivered events stay in the spool"));
    receiver.respond(Some("500 Internal Server Error"));
    restart(&mut dev, 0);
    until_warning(&dev, "responded with 500");
    receiver.respond(Some(OK));
    assert_eq!(customers(&receiver.until_accepted(30)), (0..30).collect());
    assert!(
        !dev.until_logged(0, "delivering events again", 1)
            .contains("hidden")
    );

    let requests = receiver.requests.lock();
    let accepted = requests.iter().position(|it| it.status == Some(OK));
    let attempts = requests[..=accepted.unwrap()].iter();
    let batches = BTreeSet::from_iter(attempts.map(|it| (&it.headers["webhook-id"], &it.body)));
    assert_eq!(batches.len(), 1);
}

/// `TOLLGATE_OUTAGE_SECONDS` lengthens the outage.
#[test]
#[ignore = "long tier"]
fn events_outlast_an_outage_and_a_timeout() {
    let seconds = std::env::var_os("TOLLGATE_OUTAGE_SECONDS");
    let seconds: u16 = seconds.map_or(5, |it| it.to_str().unwrap().parse().unwrap());
    let mut receiver = Receiver::new();
    let dev = start(&receiver.settings());
    for second in 0..u64::from(seconds) {
        cause(&dev, second * 10..second * 10 + 10);
        hold(Duration::from_secs(1));
    }
    receiver.respond(None);
    until_warning(&dev, "timed out");
    receiver.respond(Some(OK));
    let count = usize::from(seconds) * 10;
    assert_eq!(
        customers(&receiver.until_accepted(count)),
        (0..count).collect()
    );
}

#[test]
fn at_the_cap_the_file_keeps_the_newest() {
    const ALL: usize = 3_000;
    let mut dev = start(&format!("{FILE}max_disk_mb = 1"));
    let foreign = dev.folder.join("events/n1.jsonl.1");
    fs::write(&foreign, "").unwrap();
    let mut random = StdRng::seed_from_u64(152);
    let incompressible = |number| {
        format!(
            "{number}-{}",
            Alphanumeric.sample_string(&mut random, 1_000)
        )
    };
    charge(&mut dev.node(0), (0..ALL).map(incompressible), 8);
    cause(&dev, 0..0);
    until_warning(&dev, "the event files are above 75%");
    let deleted = dropped(&dev, "file_cap");
    until_warning(
        &dev,
        &format!("({deleted} so far), because the oldest event file"),
    );
    dev.stop(0);
    let sizes = files(&dev.folder.join("events")).into_iter();
    let bytes: u64 = sizes.map(|it| it.metadata().unwrap().len()).sum();
    assert!((800 << 10..=1 << 20).contains(&bytes), "{bytes}");
    assert!(foreign.exists());
    assert_eq!(
        customers(&written(&dev, "threshold")),
        (deleted..ALL).collect()
    );
}

#[test]
fn at_the_cap_the_spool_keeps_the_oldest() {
    const ALL: usize = 4_000;
    let mut receiver = Receiver::new();
    let mut dev = start(&format!("{FILE}{}max_disk_mb = 1", receiver.settings()));
    cause(&dev, 0..2_000);
    until_warning(&dev, "spool is above 75%");
    charge(&mut dev.node(0), 2_000..ALL, 8);
    until_warning(&dev, "spool: it is full");
    until("the file has the last event", WITHIN, || {
        fs::read_to_string(dev.folder.join("events/n1.jsonl"))
            .ok()
            .filter(|text| text.contains("\"3999\""))
    });
    let sizes = files(&dev.folder.join("n1/spool")).into_iter();
    let bytes: u64 = sizes.map(|it| it.metadata().unwrap().len()).sum();
    assert!((800 << 10..=1 << 20).contains(&bytes), "{bytes}");
    let rejected = usize::try_from(dev.node(0).metric("tollgate_events_pending")).unwrap();
    dev.stop(0);
    assert!(dev.log(0).contains("the webhook's spool was full"));
    receiver.respond(Some(OK));
    restart(&mut dev, 0);
    let arrived = customers(&receiver.until_accepted(ALL - rejected));
    assert_eq!(arrived.len(), ALL - rejected);
    assert!(arrived.is_superset(&(0..2_000).collect()));
    assert!(
        receiver
            .requests
            .lock()
            .iter()
            .all(|it| it.body.len() < 64 << 10)
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn a_full_disk_delays_events_until_it_has_room() {
    let mut receiver = Receiver::new();
    receiver.respond(Some(OK));
    let dev = start(&format!("{FILE}{}", receiver.settings()));
    let paths = ["events/n1.jsonl", "n1/spool/events.jsonl"].map(|it| dev.folder.join(it));
    for path in &paths {
        fs::remove_file(path).unwrap();
        symlink("/dev/full", path).unwrap();
    }
    charge(&mut dev.node(0), 0..10, 8);
    until_warning(&dev, "cannot write events.file: No space left");
    until_warning(&dev, "spool: No space left");
    paths.iter().for_each(|it| fs::remove_file(it).unwrap());
    cause(&dev, 10..20);
    assert_eq!(
        ["file_error", "spool_error"].map(|it| dropped(&dev, it)),
        [0, 0]
    );
    for events in [receiver.until_accepted(20), written(&dev, "threshold")] {
        assert_eq!(customers(&events), (0..20).collect());
    }
}

#[test]
fn a_blocked_standard_output_holds_up_neither_checks_nor_the_webhook() {
    const ALL: usize = 4_500;
    let mut receiver = Receiver::new();
    receiver.respond(Some(OK));
    let mut dev = start(&format!(
        "file = '-'\n{}webhook_types = ['audit']",
        receiver.settings()
    ));
    dev.stop(0);
    let mut command = tollgate();
    command
        .args(["node", "--until-stdin-ends", "--config"])
        .arg(&dev.nodes[0].config);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::null()).spawn().unwrap();
    dev.until_seen(0, "it is back", WITHIN, |it| it.active().len() == 1);
    let results = charge(
        &mut dev.node(0),
        (0..ALL).map(|it| format!("{it:01000}")),
        10,
    );
    assert!(results.iter().all(|it| it["allowed"] == true));
    until_warning(&dev, "faster than they were written");
    let raise = r#"{"limit": "quota", "attributes": {"customer": "other"}, "value": 50}"#;
    dev.node(0).post("/v1/overrides", raise).unwrap();
    assert_eq!(receiver.until_accepted(1)[0]["subject"], "set_override");
    let lost = dropped(&dev, "memory");
    let output = BufReader::new(child.stdout.take().unwrap());
    let lines = std::thread::spawn(|| output.lines().count());
    cause(&dev, 0..0);
    until(
        "the last key's dropped notices are repeated",
        WITHIN,
        || {
            charge(&mut dev.node(0), [format!("{:01000}", ALL - 1)], 1);
            (dev.node(0).metric("tollgate_events_total") == 2 * ALL as u64 + 3).then_some(())
        },
    );
    drop(child.stdin.take());
    assert!(child.wait().unwrap().success());
    assert_eq!(lines.join().unwrap() + lost, 2 * ALL + 3);
}

#[test]
fn a_batch_is_split_until_the_receiver_takes_it() {
    let mut receiver = Receiver::new();
    receiver.max_body_bytes = 3_000;
    let wide = QUOTA
        .replace("'customer'", "'a', 'b', 'c', 'd'")
        .replace("quota", "wide");
    let dev = super::start(
        1,
        &format!("{QUOTA}{wide}").replace("meter = true", ""),
        &receiver.settings(),
    );
    let attributes = Value::from_iter(["a", "b", "c", "d"].map(|name| (name, name.repeat(1000))));
    dev.node(0)
        .post(
            "/v1/check",
            serde_json::json!({"attributes": attributes, "cost": 8}).to_string(),
        )
        .unwrap();
    cause(&dev, 0..200);
    receiver.respond(Some(OK));
    assert_eq!(customers(&receiver.until_accepted(200)), (0..200).collect());
    until_warning(&dev, "(1 so far), because the webhook responded with 413");
}

#[test]
fn single_events_carry_a_token_until_the_receiver_is_gone() {
    let token = tempfile::NamedTempFile::new().unwrap();
    fs::write(&token, "om_0123456789abcdef\r\n").unwrap();
    let mut receiver = Receiver::new();
    receiver.respond(Some("410 Gone"));
    let more = format!(
        "webhook_batch = false\nwebhook_token_file = {:?}",
        token.path()
    );
    let mut dev = start(&(receiver.settings() + &more));
    cause(&dev, 0..3);
    until_warning(&dev, "posts no more until it restarts");
    dev.stop(0);
    let saved_response = r#"{"access_token":"om_0123456789abcdef","refresh_token":"private"}"#;
    fs::write(&token, saved_response).unwrap();
    receiver.respond(Some(OK));
    restart(&mut dev, 0);
    let requests = until("the events arrive", WITHIN, || {
        Some(receiver.requests.lock().clone()).filter(|all| all.len() > 3)
    });
    for (request, subject) in requests.iter().zip(["0", "0", "1", "2"]) {
        assert_eq!(
            request.headers["authorization"],
            "Bearer om_0123456789abcdef"
        );
        assert_eq!(
            request.headers["content-type"],
            "application/cloudevents+json"
        );
        assert_eq!(request.body.parse::<Value>().unwrap()["subject"], subject);
    }
}

#[test]
fn usage_is_compressed_before_the_cap_leaves_a_gap() {
    let mut random = StdRng::seed_from_u64(152);
    for is_compressible in [true, false] {
        let mut dev = super::start(1, QUOTA, &format!("{FILE}max_disk_mb = 1"));
        let name = |number| match is_compressible {
            true => format!("{number:01000}"),
            false => Alphanumeric.sample_string(&mut random, 1_000),
        };
        charge(&mut dev.node(0), (0..2_500).map(name), 1);
        dev.stop(0);
        let report = super::invoices::report(&dev);
        assert_eq!(
            report["rows"].as_array().unwrap().len() == 2_500,
            is_compressible
        );
        let warnings = report["warnings"].to_string();
        assert_eq!(
            warnings.contains("records of n1 are missing"),
            !is_compressible
        );
    }
}

#[test]
fn a_spool_of_format_1_is_delivered_without_its_partial_line() {
    let mut receiver = Receiver::new();
    receiver.respond(Some(OK));
    let mut dev = start(&receiver.settings());
    dev.stop(0);
    for file in files(&Path::new(FIXTURES).join("spool")) {
        fs::copy(
            &file,
            dev.folder.join("n1/spool").join(file.file_name().unwrap()),
        )
        .unwrap();
    }
    restart(&mut dev, 0);
    until_warning(
        &dev,
        "(1 so far), because the webhook's spool was unwritable or damaged",
    );
    let text = fs::read_to_string(format!("{FIXTURES}/events.jsonl")).unwrap();
    let expected: Vec<Value> = text.lines().map(|it| it.parse().unwrap()).collect();
    assert_eq!(receiver.until_accepted(expected.len()), expected);
}

mod upgrade {
    use super::{FILE, OK, QUOTA, Receiver, charge, restart, written};
    use crate::harness::{previous_release, text, tollgate};

    #[test]
    #[ignore = "long tier"]
    fn each_release_continues_the_file_and_spool_of_the_other() {
        let programs = [previous_release(), tollgate().get_program().to_owned()];
        let mut receiver = Receiver::new();
        let mut dev =
            crate::monitoring::events::start(1, QUOTA, &format!("{FILE}{}", receiver.settings()));
        for (round, next) in programs.iter().enumerate() {
            receiver.respond(Some("500 Internal Server Error"));
            charge(&mut dev.node(0), [round], 8);
            dev.stop(0);
            receiver.respond(Some(OK));
            dev.program = next.into();
            restart(&mut dev, 0);
            let events = ["threshold", "usage"]
                .map(|kind| written(&dev, kind))
                .concat();
            assert_eq!(events.len(), 2 * (round + 1));
            super::until("the spool is delivered", super::WITHIN, || {
                let accepted = receiver.until_accepted(1);
                events
                    .iter()
                    .all(|event| accepted.contains(event))
                    .then_some(())
            });
        }
        for program in programs {
            let mut usage = std::process::Command::new(program);
            usage.arg("usage").arg(dev.folder.join("events/n1.jsonl"));
            let report = text(&usage.output().unwrap().stdout);
            assert_eq!(report.matches(" 8 ").count(), 2, "{report}");
        }
    }
}
