//! Summarises what one key asked for, in fixed memory.
//!
//! Requests are grouped by method, top folder, error status, and whether they are for static files. Reports are passed
//! around, so a path ends at its query, a `;` or 64 bytes, and a segment that may be a token or an email address appears as
//! `***`. Whole paths are hidden if the policy file masks `path`, or a route parameter in a key.

use std::{borrow::Cow, cmp::Reverse};

use serde::Serialize;
use tollgate_limit::AttributeRules;

use crate::{
    backtest::{input::Details, request_class::is_static},
    format::{grouped, printable},
};

/// The most groups of one key. A further group replaces the smallest, so counts are lower bounds.
const MAX_GROUPS: usize = 5;
const MAX_PATH_BYTES: usize = 64;
const MAX_METHOD_BYTES: usize = 16;
/// A shorter segment of a path is not taken for a token.
const MIN_TOKEN_BYTES: usize = 16;

/// The refused requests of one key, with the largest group first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct RequestGroups(Vec<RequestGroup>);

/// Requests of one kind whose paths have the same top folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct RequestGroup {
    method: String,
    /// The path of all requests, or else their common folder and `*`.
    path: String,
    #[serde(rename = "static")]
    is_static: bool,
    /// The logged status, if it is 400 or above.
    error_status: Option<u16>,
    requests: u64,
}

impl RequestGroups {
    /// Counts a request, unless the log has no path for it.
    pub(crate) fn count(&mut self, details: &Details<'_>, hides_paths: bool) {
        let Some(new) = RequestGroup::new(details, hides_paths) else {
            return;
        };
        match self.0.iter_mut().find(|group| group.accepts(&new)) {
            Some(group) => group.add(&new.path),
            None => {
                self.0.truncate(MAX_GROUPS - 1);
                self.0.reserve_exact(1);
                self.0.push(new);
            }
        }
        self.0.sort_by_key(|group| Reverse(group.requests));
    }

    /// Lists the two largest groups and the rest of the key's `refused` requests. Empty if there are no groups.
    pub(crate) fn describe(&self, refused: u64) -> String {
        let mut parts = Vec::new();
        let mut rest = refused;
        for group in self.0.iter().take(2) {
            rest = rest.saturating_sub(group.requests);
            let remark = match (group.error_status, group.is_static) {
                (Some(status), _) => format!(" (status {status})"),
                (None, true) => " (static files)".to_owned(),
                (None, false) => String::new(),
            };
            let request = format!("{} {}{remark}", group.method, group.path);
            parts.push(format!("{} {}", grouped(group.requests), request.trim()));
        }
        if rest > 0 && !parts.is_empty() {
            parts.push(format!("{} more", grouped(rest)));
        }
        printable(&parts.join(", "))
    }
}

impl RequestGroup {
    fn new(details: &Details<'_>, hides_paths: bool) -> Option<Self> {
        let wanted = ["path".to_owned()];
        let field = |name: &str| (name == "path").then_some(Cow::Borrowed(details.path));
        let attributes = AttributeRules::default().extract(&wanted, field);
        let path = attributes
            .value("path")
            .filter(|_| !details.path.is_empty())?;
        // A path parameter is often a session id.
        let path = path.split(';').next()?;
        let shown = Vec::from_iter(path.split('/').map(redact)).join("/");
        Some(Self {
            method: shorten(details.method, MAX_METHOD_BYTES).to_ascii_uppercase(),
            path: shorten(if hides_paths { "***" } else { &shown }, MAX_PATH_BYTES),
            is_static: is_static(path),
            error_status: details.status.parse().ok().filter(|status| *status >= 400),
            requests: 1,
        })
    }

    fn accepts(&self, other: &Self) -> bool {
        self.method == other.method
            && self.is_static == other.is_static
            && self.error_status == other.error_status
            && self.folders().nth(1) == other.folders().nth(1)
    }

    /// For `/a/b`, these are `/` and `a/`.
    fn folders(&self) -> impl Iterator<Item = &str> {
        self.path
            .split_inclusive('/')
            .filter(|part| part.ends_with('/'))
    }

    fn add(&mut self, path: &str) {
        self.requests += 1;
        if self.path != path {
            let pairs = self.folders().zip(path.split_inclusive('/'));
            let common = pairs.map_while(|(own, other)| (own == other).then_some(own));
            self.path = common.chain(["*"]).collect();
        }
    }
}

/// Hides a segment that may be a token or an email address, since reports and suggested policies are passed around.
fn redact(segment: &str) -> &str {
    let may_be_token = segment.len() >= MIN_TOKEN_BYTES
        && segment
            .bytes()
            .any(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase());
    if may_be_token || segment.contains('@') || segment.contains("%40") {
        "***"
    } else {
        segment
    }
}

fn shorten(text: &str, max_bytes: usize) -> String {
    let (start, rest) = text.split_at(text.floor_char_boundary(max_bytes));
    [start, if rest.is_empty() { "" } else { "*" }].concat()
}
