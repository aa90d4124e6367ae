//! Parses a forward-auth URL: the policy, and either the client's target or the operator's options.

use axum::extract::Query;
use http::{StatusCode, Uri};

use crate::{fault::Fault, http::tally::Call};

const PARAMETERS: &str = "`deny_status` and `undecided_status`, each at most once";
const STATUS: &str = "a status from 400 to 599";

/// The parts of a forward-auth URL.
#[derive(Debug, Default)]
pub(super) struct Target<'u> {
    pub(super) policy: &'u str,
    /// The client's path and query, if the proxy appended them.
    pub(super) below: Option<&'u str>,
    /// Overrides the policy's status for refusals.
    pub(super) deny_status: Option<StatusCode>,
    /// Overrides the policy's status for undecided checks.
    pub(super) undecided_status: Option<StatusCode>,
}

impl<'u> Target<'u> {
    /// Parses the URL of a request to [`Call::ForwardAuth`].
    ///
    /// # Errors
    /// An option is invalid. With a path below the policy, the query is the client's and has no options.
    pub(super) fn of(uri: &'u Uri) -> Result<Self, Fault> {
        let whole = uri.path_and_query().map_or("", |it| it.as_str());
        let rest = whole
            .strip_prefix(Call::ForwardAuth.path())
            .unwrap_or(whole);
        let (policy, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let mut target = Self {
            policy,
            ..Self::default()
        };
        if rest.starts_with('/') {
            target.below = Some(rest);
        } else if !rest.is_empty() {
            target.read_options(uri)?;
        }
        Ok(target)
    }

    fn read_options(&mut self, uri: &Uri) -> Result<(), Fault> {
        let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map_err(|error| Fault::new("query", error.to_string(), PARAMETERS))?;
        for (name, value) in pairs {
            let option = match name.as_str() {
                "deny_status" if self.deny_status.is_none() => &mut self.deny_status,
                "undecided_status" if self.undecided_status.is_none() => &mut self.undecided_status,
                _ => {
                    let short: String = name.chars().take(64).collect();
                    return Err(Fault::new(
                        short,
                        "unknown or repeated parameter",
                        PARAMETERS,
                    ));
                }
            };
            let number = value.parse().ok().filter(|it| (400..=599).contains(it));
            let status = number.and_then(|number| StatusCode::from_u16(number).ok());
            *option = Some(status.ok_or_else(|| Fault::new(name, "invalid status", STATUS))?);
        }
        Ok(())
    }
}
