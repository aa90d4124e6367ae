//! The messages by which `tollgate usage` fetches one member's sums.
//!
//! Summing can take minutes, so the command polls. The pages together are lines of JSON, each with a part of the
//! member's [`Totals`].

use std::mem;

use serde::{Deserialize, Serialize};

use super::{completeness::NumberRun, ledger::Query, totals::Totals};

/// Changes whenever these messages or the totals do.
pub(super) const FORMAT: u32 = 1;

#[derive(Debug, Deserialize, Serialize)]
pub struct Poll {
    pub(super) format: u32,
    /// Random, and the same in all polls for one report.
    pub(super) id: u64,
    /// The number of pages that have arrived.
    pub(super) page: u64,
    pub(super) query: Query,
    /// The records to leave out, because another member has summed them.
    pub(super) known: Vec<NumberRun>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The next page is not ready. The member has read this share of its files, in percent.
    Pending(u64),
    Page(String),
    Done,
    Failed(String),
}

/// The command's side of one member's report.
#[derive(Debug)]
pub struct Download {
    poll: Poll,
    /// The start of a line that the next page continues.
    partial_line: String,
    totals: Totals,
}

impl Download {
    pub fn new(id: u64, query: Query, known: Vec<NumberRun>) -> Self {
        Self {
            poll: Poll {
                format: FORMAT,
                id,
                page: 0,
                query,
                known,
            },
            partial_line: String::new(),
            totals: Totals::default(),
        }
    }

    pub const fn next_poll(&self) -> &Poll {
        &self.poll
    }

    pub fn add_page(&mut self, page: &str) -> serde_json::Result<()> {
        self.poll.page += 1;
        for piece in page.split_inclusive('\n') {
            self.partial_line.push_str(piece);
            if piece.ends_with('\n') {
                let line = mem::take(&mut self.partial_line);
                self.totals.add(serde_json::from_str(&line)?);
            }
        }
        Ok(())
    }

    pub fn into_totals(self) -> Totals {
        self.totals
    }
}
