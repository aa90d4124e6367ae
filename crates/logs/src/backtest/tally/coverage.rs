//! Tracks whether the logs hold the attributes that a limit uses.

use std::collections::BTreeSet;

use tollgate_limit::{AMBIGUOUS_PATH, Attributes, Limit};

/// Which of one limit's attributes the requests so far have had.
#[derive(Debug)]
pub(crate) struct Coverage {
    /// The limit's attributes that no request has had.
    missing: BTreeSet<String>,
    has_match: bool,
    /// Whether a matching request had the whole key.
    has_key: bool,
}

impl Coverage {
    pub(crate) fn new(limit: &Limit) -> Self {
        // Any log with paths can show an ambiguous one.
        let names = limit
            .attributes()
            .map(|name| if name == AMBIGUOUS_PATH { "path" } else { name });
        Self {
            missing: names.map(str::to_owned).collect(),
            has_match: false,
            has_key: false,
        }
    }

    pub(crate) fn observe(&mut self, limit: &Limit, attributes: &Attributes<'_>) {
        self.missing
            .retain(|name| !limit.has_attribute(name, attributes));
        if !self.has_key && limit.matches(attributes) {
            self.has_match = true;
            self.has_key = limit.missing_key_part(attributes).is_none();
        }
    }

    /// A warning if the limit uses attributes that no request had.
    pub(crate) fn warning(&self, limit: &Limit) -> Option<String> {
        let names = self.missing_names().filter(|_| !limit.is_concurrency())?;
        Some(format!(
            "{}/{} uses {names}, which no request in the log has. If live requests do, the results will differ.",
            limit.policy(),
            limit.name()
        ))
    }

    /// The cause, for a limit that decided no request.
    pub(crate) fn why_unused(&self, limit: &Limit) -> String {
        if self.has_key {
            "matching requests are exempt, unlimited, invalid or without a cost".to_owned()
        } else if self.has_match {
            let parts = Vec::from_iter(limit.key_parts().map(|part| part.join(" or ")));
            format!("no matching request has {}", parts.join(" and "))
        } else if let Some(names) = self.missing_names() {
            format!("none matches; the log has no {names}")
        } else {
            "none matches".to_owned()
        }
    }

    fn missing_names(&self) -> Option<String> {
        (!self.missing.is_empty()).then(|| Vec::from_iter(self.missing.clone()).join(", "))
    }
}
