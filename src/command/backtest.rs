//! `tollgate backtest`: evaluates a policy file against logs and prints the report.

use std::{fs, path::Path};

use tollgate_config::PolicyFile;
use tollgate_limit::HashKey;
use tollgate_logs::backtest::{Backtest, Options, Report, SortBounds};

use super::{Exit, Failure};
use crate::{arguments::BacktestArguments, output};

pub(super) fn run(arguments: &BacktestArguments) -> Result<Exit, Failure> {
    let mut report = backtest(arguments, SortBounds::default())?;
    if let Some(path) = &arguments.html {
        fs::write(path, report.html()).map_err(|error| file_error(path, &error))?;
    }
    let tested_nothing = arguments.max_refused_share.is_some() && report.decided_nothing();
    if tested_nothing {
        report.omit_fields_hint();
    }
    if arguments.json {
        output::json(&report)?;
    } else {
        output::line(&report)?;
    }
    for warning in report.attribute_warnings() {
        output::note(format_args!("warning: {warning}"));
    }
    if tested_nothing {
        return Err(Failure::Usage(format!(
            "no limit decided any request, so --max-refused-share tested nothing. {}",
            report.fields_hint()
        )));
    }
    Ok(if report.is_exceeded() || report.has_mismatch() {
        Exit::Refused
    } else {
        Exit::Done
    })
}

fn backtest(arguments: &BacktestArguments, sort: SortBounds) -> Result<Report, Failure> {
    // The hash key does not affect decisions, and a fixed one makes reports reproducible.
    let file = PolicyFile::load(&arguments.policies, &HashKey::new([0; 16]))?;
    super::policies::print_warnings(&file);
    let backtest = Backtest::new(file.policies, arguments.policy.as_deref())
        .map_err(|error| file_error(&arguments.policies, &error))?;
    let options = Options {
        sort,
        ..arguments.options()
    };
    Ok(backtest.run(&options, &output::spinner("reading"))?)
}

/// A usage error about a file.
fn file_error(path: &Path, why: &impl std::fmt::Display) -> Failure {
    Failure::Usage(format!("{}: {why}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser as _;
    use serde_json::{Value, json};

    use super::{SortBounds, backtest};
    use crate::arguments::{Action, CommandLine};

    const ACCESS_LOG: &str = include_str!("../../tests/data/access-excerpt.log");
    const TOKENS: &str = include_str!("../../tests/data/llm-tokens-excerpt.csv");

    fn limit(algorithm: &str, settings: &str) -> String {
        format!(
            "[[limit]]\nname = 'l'\npolicy = '{algorithm}'\nalgorithm = '{algorithm}'\n{settings}\n"
        )
    }

    fn report(log: &str, policies: &str, options: &[&str], bounds: SortBounds) -> Value {
        let folder = tempfile::tempdir().unwrap();
        let files = [("log", log), ("policies", policies)].map(|(name, text)| {
            let path = folder.path().join(name);
            fs::write(&path, text).unwrap();
            format!("--{name}={}", path.display())
        });
        let line = [&["tollgate", "backtest", &files[0], &files[1]], options].concat();
        let Action::Backtest(arguments) = CommandLine::parse_from(line).action else {
            panic!("not a backtest");
        };
        serde_json::to_value(backtest(&arguments, bounds).unwrap()).unwrap()
    }

    fn counts(section: &Value) -> [u64; 2] {
        ["admitted", "refused"].map(|name| section[name].as_u64().unwrap())
    }

    #[test]
    fn the_unsorted_excerpt_gives_the_same_report_when_the_sort_spills() {
        let policies = limit("fixed-window", "key = ['ip']\nlimit = 10\nwindow = '1m'");
        let in_memory = report(ACCESS_LOG, &policies, &[], SortBounds::default());
        let mut tiny = SortBounds::default();
        (tiny.bytes, tiny.fan_in) = (1024, 3);
        assert_eq!(report(ACCESS_LOG, &policies, &[], tiny), in_memory);
        assert_eq!(counts(&in_memory["policies"][0]), [193, 61]);
    }

    #[test]
    fn a_generated_log_is_evaluated_by_three_algorithms_in_one_pass() {
        // One request per second for three minutes.
        let log: String = (0..180)
            .map(|second| format!("{{\"time\":{second}}}\n"))
            .collect();
        let policies = [
            limit("concurrency", "limit = 1\nttl = '1m'"),
            limit("fixed-window", "limit = 30\nwindow = '1m'"),
            limit("token-bucket", "limit = 30\nwindow = '1m'"),
        ];
        let report = report(&log, &policies.concat(), &[], SortBounds::default());
        let policies = &report["policies"];
        assert_eq!(policies[0]["skipped"], json!(["l"]));
        assert_eq!(counts(&policies[0]), [180, 0]);
        assert_eq!(counts(&policies[1]), [90, 90]);
        // A full bucket of 30, and 89 refills in 179 seconds.
        assert_eq!(counts(&policies[2]), [119, 61]);
    }

    #[test]
    fn the_peak_of_the_token_excerpt_is_the_sum_of_its_cost_columns() {
        let cells = TOKENS
            .lines()
            .skip(1)
            .flat_map(|row| row.split(',').skip(1));
        let total: u64 = cells.map(|cell| cell.parse::<u64>().unwrap()).sum();
        let policies = limit("fixed-window", "limit = 500000\nwindow = '1m'");
        let cost = ["--cost=ContextTokens+GeneratedTokens"];
        let report = report(TOKENS, &policies, &cost, SortBounds::default());
        assert_eq!(
            report["policies"][0]["limits"][0]["peaks"][0]["most"],
            total
        );
        assert_eq!(counts(&report["policies"][0]), [311, 191]);
    }

    #[test]
    fn a_cost_attribute_must_be_a_whole_number() {
        let policies = limit("fixed-window", "limit = 5\nwindow = '1m'\ncost = 'n'");
        let log = "time,n\n1,3.0\n2,3\n3,1.5\n4,1.000\n";
        let report = report(log, &policies, &[], SortBounds::default());
        assert_eq!(counts(&report["policies"][0]), [1, 1]);
        assert_eq!(report["policies"][0]["faulty"], 2);
    }
}
