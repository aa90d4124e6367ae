//! `tollgate usage` on prepared files.

use std::{fs, io::Write as _};

use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};

use super::{BAN, FILE, FIXTURES, QUOTA, cause_each_type, start, written};
use crate::harness::assert_exit;

const UNNUMBERED: &str =
    "warning: records of release 0.4.0 cannot be checked for gaps, and name no billing period\n";

#[track_caller]
fn usage(content: impl AsRef<[u8]>, flags: &str, code: i32) -> String {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("file"), content).unwrap();
    assert_exit(folder.path(), &format!("usage file {flags}"), code, "")
}

/// A usage record; without a customer, a correction.
fn record(time: &str, hash: &str, customer: Option<&str>, units: i64) -> String {
    let mut data = json!({"limit": "l", "hash": hash, "units": units, "refused": 0});
    if let Some(name) = customer {
        (data["policy"], data["attributes"]) = (json!("p"), json!({"customer": name}));
    }
    let event = json!({"type": "tollgate.usage", "formatversion": 1, "source": "/s", "data": data,
        "id": format!("{time}{hash}"), "time": format!("2026-{time}:00:00Z")});
    format!("{event}\n")
}

fn fixture() -> String {
    fs::read_to_string(format!("{FIXTURES}/events.jsonl")).unwrap()
}

#[test]
fn format_1_is_read_however_it_was_saved() {
    let expected = "period   limit          key            units  refused\n\
                    2026-12  default/quota  customer=acme     12        4\n\
                    usage from these nodes: n1\n";
    let clean = fixture();
    let collected = |wrap: fn(&str) -> String| {
        Vec::from_iter(fixture().lines().map(wrap))
            .join("\n")
            .into_bytes()
    };
    let windows = format!("\u{feff}{}", clean.replace('\n', "\r\n\r\n"));
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(clean.as_bytes()).unwrap();
    for content in [
        gzip.finish().unwrap(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.repeat(2).into(),
        format!("[{}]", clean.trim().replace('\n', ",")).into(),
        format!("[{}]", clean.repeat(200).trim().replace('\n', ","))
            .repeat(2)
            .into(),
        collected(|line| {
            format!("[pod/tollgate-0/tollgate] 2026-11-20T09:01:00.123456789Z {line}")
        }),
        collected(|line| format!("Nov 20 09:01:00 host tollgate[41]: {line}")),
        collected(|line| format!("2026-11-20T09:01:00.1Z stdout F {line}")),
        collected(|line| format!("n1-1  | {line}")),
        collected(|line| json!({"log": format!("{line}\n"), "stream": "stdout"}).to_string()),
        collected(|line| json!({"MESSAGE": line}).to_string()),
        collected(|line| format!(r#"{{"jsonPayload": {line}}}"#)),
        clean.into(),
    ] {
        assert_eq!(usage(content, "", 1), format!("{expected}{UNNUMBERED}"));
    }
}

#[test]
fn a_node_writes_every_field_of_format_1() {
    let mut dev = start(1, &format!("{QUOTA}{BAN}"), FILE);
    cause_each_type(&dev, "acme");
    dev.stop(0);
    let has_fields = |new: &Value, old: &Value| {
        let mut fields = old.as_object().unwrap().iter();
        fields.all(|(name, it)| {
            new.get(name).map(std::mem::discriminant) == Some(std::mem::discriminant(it))
        })
    };
    for old in fixture().lines().map(|it| it.parse::<Value>().unwrap()) {
        let new = written(
            &dev,
            old["type"]
                .as_str()
                .unwrap()
                .trim_start_matches("tollgate."),
        );
        assert!(
            new.iter()
                .any(|it| has_fields(it, &old) && has_fields(&it["data"], &old["data"])),
            "{old}"
        );
    }
}

#[test]
fn rows_follow_the_period_the_zone_and_the_size() {
    let file = [
        record("01-30T11", "x", None, -3),
        record("01-30T10", "x", Some("a"), 10),
        // The limit's window has been edited.
        record("01-31T23", "z", Some("a"), 5),
        record("01-31T10", "y", Some("b"), 20),
    ]
    .concat();
    for (flags, rows) in [
        ("", "2026-01,p,l,20,0,y,b\n2026-01,p,l,12,0,x,a\n"),
        (
            "--from 2026-01-31 --to 2026-01-31T23:00:00Z",
            "2026-01,p,l,20,0,y,b\n",
        ),
        (
            "--from 2026-02-01 --time-zone Europe/Berlin",
            "2026-02,p,l,5,0,z,a\n",
        ),
        ("--over 12", "2026-01,p,l,20,0,y,b\n"),
        (
            "--by day --over 5",
            "2026-01-30,p,l,7,0,x,a\n2026-01-31,p,l,20,0,y,b\n",
        ),
        (
            "--time-zone Europe/Berlin",
            "2026-01,p,l,20,0,y,b\n2026-01,p,l,7,0,x,a\n2026-02,p,l,5,0,z,a\n",
        ),
    ] {
        let expected =
            format!("period,policy,limit,units,refused,hash,customer\n{rows}{UNNUMBERED}");
        assert_eq!(usage(&file, &format!("--csv {flags}"), 1), expected);
    }
}

#[test]
fn the_output_of_an_idle_node_is_skipped() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("idle"), "INFO ready\n").unwrap();
    fs::write(
        folder.path().join("busy"),
        fixture() + "{\"type\":\"tollgate.usage\0\0",
    )
    .unwrap();
    let printed = assert_exit(folder.path(), "usage idle busy", 1, "customer=acme");
    assert!(printed.contains("idle: skipped") && printed.contains("busy: skipped"));
}

#[test]
fn a_name_stays_text() {
    for (name, cell) in [
        ("=1+A1", "'=1+A1"),
        (" @SUM(A1)", "\"' @SUM(A1)\""),
        ("a;=B1", "\"a;'=B1\""),
        ("007", "'007"),
        ("1e5", "'1e5"),
        ("'a", "''a"),
        ("192.0.2.1", "192.0.2.1"),
        ("Müller, \"M\"", "\"Müller, \"\"M\"\"\""),
        ("\t=1\u{1b}", r"\t=1\u{1b}"),
    ] {
        let file = record("01-01T00", "x", Some(name), 1);
        let csv = usage(&file, "--csv", 1);
        assert!(csv.ends_with(&format!(",x,{cell}\n{UNNUMBERED}")), "{csv}");
        assert!(!usage(&file, "", 1).contains(['\t', '\u{1b}']));
    }
}

#[test]
fn usage_that_cannot_be_summed_is_named() {
    let good = record("01-01T00", "x", Some("a"), 5);
    for (content, code, message) in [
        (String::new(), 1, "the files have no usage"),
        (
            format!("INFO a log line\n{good}"),
            1,
            "1, starting with line 1",
        ),
        (
            record("01-01T00", "x", None, -5),
            1,
            "corrections but no checks: 1;",
        ),
        (
            record("01-01T00", "x", Some("a"), -5),
            1,
            "customer=a on l in 2026-01 is negative: -5",
        ),
        (
            good.replace("\"units", "\"uncounted\":2,\"units"),
            1,
            "whose units are missing: 2;",
        ),
        (
            format!("{:#}", good.parse::<Value>().unwrap()),
            2,
            "`jq -c . FILE`",
        ),
        ("a,b\n1,2\n".to_owned(), 2, "no file has events"),
        (
            format!("{good}unknown prefix {good}"),
            2,
            "file: line 2: invalid usage event",
        ),
        (good.replace("units", "unit"), 2, "missing field `units`"),
        (
            good.replace(":1,", ":2,"),
            2,
            "format 2 needs a later release",
        ),
    ] {
        let printed = usage(content, "", code);
        assert!(printed.contains(message), "{printed}");
    }
}

#[test]
fn it_fails_only_for_what_the_range_lacks() {
    let hour = |hour: i64| {
        let [since, until] = [hour, hour + 1].map(|hour| format!("2026-01-01T{hour}:00:00Z"));
        let mut event: Value = record(&format!("01-01T{hour}"), "x", Some("a"), 1)
            .parse()
            .unwrap();
        event["node"] = json!("n1");
        let data = json!({"boot": "b", "number": 2 * hour - 19, "until": until, "since": since, "state": "running",
            "started": "2026-01-01T10:00:00Z", "unrecorded": i64::from(hour == 14), "members": {}, "left": {}});
        event["data"]
            .as_object_mut()
            .unwrap()
            .extend(data.as_object().unwrap().clone());
        let usage = event.to_string();
        event["type"] = json!("tollgate.checkpoint");
        event["time"] = json!(until);
        event["data"]["number"] = json!(2 * hour - 18);
        format!("{usage}\nINFO a log line\n{event}\n")
    };
    let file = [10, 12, 13, 14, 15].map(hour).concat();
    for (flags, code, words) in [
        (
            "",
            1,
            "2 records of n1 are missing between 2026-01-01T11:00:00Z and 2026-01-01T13:00:00Z",
        ),
        (
            "--to 2026-01-01T11:00",
            0,
            "complete up to 2026-01-01T16:00:00Z",
        ),
        ("--from 2026-01-01T16:00", 0, ""),
        ("--from 2026-01-01T14:00", 1, "n1 could not record 1 checks"),
        (
            "--to 2026-01-01T10:30",
            1,
            "cannot be divided at 2026-01-01T10:30:00Z",
        ),
        ("--from 2026-01-02 --to 2026-01-03", 1, "before --to"),
        (
            "--from 2025-11-01 --to 2025-12-01",
            1,
            "the records begin at 2026-01-01T10:00:00Z",
        ),
        ("--from 01/02/2026", 2, "expected a date"),
        ("--from 2026-01-02 --to 2026-01-01", 2, "must be later"),
    ] {
        let printed = usage(&file, flags, code);
        assert!(printed.contains(words), "{flags}: {printed}");
    }
    assert!(usage(fixture(), "", 1).contains("0.4.0 cannot be checked"));
}

#[test]
fn other_nodes_reveal_one_that_fell_silent_or_began_late() {
    let checkpoint = |node: &str, number: u64, time: &str, members: Value| {
        let time = format!("2026-{time}:00:00Z");
        let state = if number == 1 { "started" } else { "running" };
        let data = json!({"boot": node, "number": number, "since": time, "until": time, "state": state, "left": {},
            "started": "2026-01-01T00:00:00Z", "interval_ms": 3_600_000, "unrecorded": 0, "members": members});
        let event = json!({"type": "tollgate.checkpoint", "formatversion": 1, "source": "/s", "id": "", "node": node,
            "time": time, "data": data});
        format!("{event}\n")
    };
    let sum = |number: u64, time: &str| {
        let numbered =
            format!(r#""boot":"n1","number":{number},"until":"2026-{time}:30:00Z","units"#);
        record(time, "x", Some("a"), 1).replace("\"units", &numbered)
    };
    let file = [
        checkpoint("n1", 1, "01-01T00", json!({"n2": "n2"})),
        checkpoint("n2", 1, "01-01T05", json!({})),
        sum(2, "01-02T00"),
        sum(3, "01-03T00"),
        checkpoint("n1", 4, "01-03T01", json!({})),
    ]
    .concat();
    let printed = usage(&file, "", 1);
    assert!(
        printed.contains("n2 had no metered limit between"),
        "{printed}"
    );
    assert!(
        printed.contains("n2 end at 2026-01-01T05:00:00Z without a stop"),
        "{printed}"
    );
    let later = usage(&file, "--from 2026-01-02 --by day --json", 0);
    assert!(
        later.contains(r#"02","whole_period":true"#)
            && later.contains(r#"03","whole_period":false"#),
        "{later}"
    );
    assert!(
        usage(file.replace("01-02T00:00", "01-02T09:00"), "", 2).contains("replaced its `time`")
    );
}

#[test]
fn a_date_selects_the_period_of_each_limits_own_time_zone() {
    let month = |zone: &str, [start, end]: [&str; 2], units: i64, is_correction: bool| {
        let event = record(start, zone, (!is_correction).then_some(zone), units);
        let mut event: Value = serde_json::from_str(&event).unwrap();
        event["id"] = json!(format!("{zone}{units}"));
        for (field, time) in [("period_start", start), ("period_end", end)] {
            event["data"][field] = json!(format!("2026-{time}:00:00Z"));
        }
        if !is_correction {
            event["data"]["time_zone"] = json!(zone);
        }
        format!("{event}\n")
    };
    let mut file = String::new();
    for (zone, [october, november, december]) in [
        ("America/Los_Angeles", ["10-01T07", "11-01T07", "12-01T08"]),
        ("Asia/Tokyo", ["09-30T15", "10-31T15", "11-30T15"]),
        ("UTC", ["10-01T08", "11-01T08", "12-01T08"]),
    ] {
        file += &month(zone, [november, december], -1, true);
        file += &month(zone, [october, november], 10, false);
        file += &month(zone, [november, december], 112, false);
    }
    let flags = "--by period --whole --from 2026-11-01 --to 2026-12-01 --csv";
    let printed = usage(file, flags, 1);
    let rows = printed.lines().filter(|line| line.starts_with("2026"));
    let rows = rows.map(|line| Vec::from_iter(line.split(',').skip(3).take(3)).join(" "));
    // The last limit's periods start at 08:00 in its own zone, so its November ends on 1 December.
    let expected = ["10 0 UTC", "111 0 Asia/Tokyo", "111 0 America/Los_Angeles"];
    assert_eq!(Vec::from_iter(rows), expected, "{printed}");
}
