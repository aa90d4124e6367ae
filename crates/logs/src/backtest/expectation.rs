//! Policy tests: compares the decision on each row of a log with the one that the row expects.
//!
//! A limit in shadow mode counts as refusing, so that the same rows test a policy before and after it goes live.

use serde::Serialize;
use tollgate_limit::CheckError;

use super::{
    engine::Outcome,
    input::{Details, LogSummary},
    plan::Plan,
};
use crate::{
    LogError,
    format::{grouped, printable},
};

/// The most mismatches that are described.
const MAX_MISMATCHES: usize = 20;

/// The results of the rows that expect a decision.
#[derive(Debug, Default, Serialize)]
pub(super) struct Expectations {
    tested: u64,
    pub(super) failed: u64,
    /// The earliest mismatches, each with its file and line.
    mismatches: Vec<String>,
}

impl Expectations {
    /// Fails if a row would go untested, or its policy is not clear.
    pub(super) fn new(plans: &[Plan], log: &LogSummary) -> Result<Self, LogError> {
        let why = match log.faults.first() {
            Some(fault) => format!("cannot test an unreadable row: {fault}"),
            None if plans.len() > 1 => "tests one policy; choose it with --policy".to_owned(),
            None => return Ok(Self::default()),
        };
        Err(LogError::Invalid(format!("--expect {why}")))
    }

    /// Tests one row. Fails if its expectation is malformed.
    pub(super) fn test(
        &mut self,
        plan: &Plan,
        row: &Details<'_>,
        decision: Result<&[Outcome], &CheckError>,
    ) -> Result<(), LogError> {
        let limits = Vec::from_iter(plan.limits().iter().map(|limit| limit.name()));
        let [admitting, refusing] = [true, false].map(|is_admitted| {
            let outcomes = decision.unwrap_or_default().iter();
            let chosen = outcomes.filter(|outcome| outcome.is_admitted == is_admitted);
            Vec::from_iter(chosen.filter_map(|outcome| limits.get(outcome.limit).copied()))
        });
        // Reports call a limit `POLICY/LIMIT`.
        let expected = row.expected.replace(&format!(" {}/", plan.policy()), " ");
        let words = Vec::from_iter(expected.split_whitespace());
        let Some((verdict, rest)) = words.split_first() else {
            return Ok(());
        };
        let holds = match (verdict.to_ascii_lowercase().as_str(), rest) {
            ("admitted", []) => decision.is_ok() && refusing.is_empty(),
            ("refused", []) => !refusing.is_empty(),
            ("refused", ["by", limit]) if limits.contains(limit) => refusing.contains(limit),
            ("invalid", []) => decision.is_err(),
            // The value is not quoted, because the wrong column may hold credentials.
            _ => {
                return Err(LogError::Invalid(format!(
                    "{}: unknown expectation; write admitted, refused, invalid or refused by LIMIT, \
                     where LIMIT is one of: {}",
                    row.location,
                    limits.join(", ")
                )));
            }
        };
        self.tested += 1;
        self.failed += u64::from(!holds);
        if !holds && self.mismatches.len() < MAX_MISMATCHES {
            let actual = match decision {
                Err(error) => format!("it is invalid: {error}"),
                Ok([]) => "no limit applied to it".to_owned(),
                Ok(_) if refusing.is_empty() => {
                    format!("it was admitted by {}", admitting.join(", "))
                }
                Ok(_) => format!("it was refused by {}", refusing.join(", ")),
            };
            let text = format!(
                "{}: expected {}, but {actual}",
                row.location,
                words.join(" ")
            );
            self.mismatches.push(printable(&text));
        }
        Ok(())
    }

    /// Fails if no row was tested.
    pub(super) fn finish(self) -> Result<Self, LogError> {
        if self.tested == 0 {
            let why = "--expect tested nothing, because its column is empty in every row";
            return Err(LogError::Invalid(why.to_owned()));
        }
        Ok(self)
    }

    /// The mismatches, and then the totals.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = self.mismatches.clone();
        lines.push(format!(
            "Rows tested: {}, failed: {}.",
            grouped(self.tested),
            grouped(self.failed)
        ));
        lines
    }
}
