//! The manual's policy for subscriptions gives one allowance in each billing period.

use super::{Files, json};

const MANUAL: &str = include_str!("../../../../docs/reference/policies.md");

/// The number of refused requests. A row has the day, the subscription's start and the units.
fn refused(calendar: &str, rows: &[(&str, &str, u32)]) -> u64 {
    let (_, section) = MANUAL.split_once("### Billing periods").unwrap();
    let (_, example) = section.split_once("```toml\n").unwrap();
    let (policies, _) = example.split_once("```").unwrap();
    let lines = rows
        .iter()
        .map(|(day, start, units)| format!("{day}T12:00:00Z,ann,{start},{units}\n"));
    let log =
        "time,customer,subscribed_at,units\n".to_owned() + &lines.collect::<Vec<_>>().concat();
    let files = Files::new(&log, &policies.replace("month", calendar));
    let report = json(&files.backtest(&["--json"]));
    report["policies"][0]["refused"].as_u64().unwrap()
}

#[test]
fn a_new_start_gives_no_extra_allowance() {
    let free = ("2027-01-10", "", 1);
    let earlier_subscription = ("2027-01-10", "2026-11-01", 1000);
    for before in [free, earlier_subscription] {
        let paid = |day, units| (day, "2027-01-20", units);
        let first = paid("2027-01-21", 1000);
        assert_eq!(refused("month", &[before, first, paid("2027-02-19", 1)]), 1);
        assert_eq!(
            refused("month", &[before, first, paid("2027-02-20", 1000)]),
            0
        );
    }
}

#[test]
fn the_anchor_in_any_form_keeps_its_day_after_a_short_month() {
    for (calendar, anchor, [first, last, next]) in [
        (
            "month",
            "2027-01-31",
            ["2027-03-01", "2027-03-30", "2027-03-31"],
        ),
        (
            "month",
            "1801353600000",
            ["2027-03-01", "2027-03-30", "2027-03-31"],
        ),
        (
            "month",
            "1801353600.5",
            ["2027-03-01", "2027-03-30", "2027-03-31"],
        ),
        (
            "year",
            "2024-02-29",
            ["2027-03-01", "2028-02-28", "2028-02-29"],
        ),
    ] {
        let twice = |day| refused(calendar, &[(first, anchor, 1000), (day, anchor, 1000)]);
        assert_eq!([last, next].map(twice), [1, 0], "{anchor}");
    }
}
