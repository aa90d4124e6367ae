//! Tells middleware which responses to refund, and records whether it can, for the cluster's advice.

use std::borrow::Cow;

use http::HeaderValue;
use tollgate_limit::{Attributes, Decision, Duty, Policy};

/// The statuses with which frameworks add or remove a trailing slash.
const REDIRECT_STATUSES: [&str; 3] = ["301", "307", "308"];
/// The most bytes of all entries for a redirect. An end user chooses the path that they repeat.
const MAX_REDIRECT_BYTES: usize = 4096;

/// What limits want to learn of a request's response, as far as that is known before the decision.
#[derive(Debug, Default)]
pub(crate) struct WantedReports {
    /// The start of `Tollgate-Report`, if the policy takes reports.
    pub(crate) statuses: Option<HeaderValue>,
    pub(crate) redirect: Option<Box<FreeRedirect>>,
}

/// The redirects that add or remove a request's trailing slash, and the limits under which they cost nothing.
#[derive(Debug)]
pub(crate) struct FreeRedirect {
    limits: Vec<String>,
    /// Each status with the path of its `Location`, as in `301/reset 307/reset 308/reset`.
    responses: String,
}

impl FreeRedirect {
    /// `None` unless a limit [refunds](tollgate_limit::Limit::refunds_redirect) it. `target` is as the end user sent it.
    pub(crate) fn of(
        policy: &Policy,
        attributes: &Attributes<'_>,
        target: &str,
    ) -> Option<Box<Self>> {
        let limits = policy.limits().iter();
        let limits = limits.filter(|limit| limit.refunds_redirect(attributes));
        let limits = Vec::from_iter(limits.map(|limit| limit.name().to_owned()));
        if limits.is_empty() {
            return None;
        }
        // Some frameworks repeat the path as it was sent, and others encode it anew.
        let mut paths = vec![attributes.value("path")?, target.split('?').next()?];
        paths.dedup();
        // Spaces and commas separate the words and the entries of the header.
        paths.retain(|path| {
            path.starts_with('/')
                && *path != "/"
                && path.bytes().all(|it| it.is_ascii_graphic() && it != b',')
        });
        let responses = paths.into_iter().flat_map(|path| {
            let (stem, slash) = path
                .strip_suffix('/')
                .map_or((path, "/"), |stem| (stem, ""));
            REDIRECT_STATUSES.map(|status| [status, stem, slash].concat())
        });
        let responses = Vec::from_iter(responses).join(" ");
        let size = responses.len().saturating_mul(limits.len());
        (1..=MAX_REDIRECT_BYTES)
            .contains(&size)
            .then(|| Box::new(Self { limits, responses }))
    }
}

impl WantedReports {
    /// The value of `Tollgate-Report`. Only a caller that has said that it `can_refund` gets the entries of refunds.
    #[inline]
    pub(crate) fn into_header(self, decision: &Decision, can_refund: bool) -> Option<HeaderValue> {
        let mut wanted = self.statuses;
        for limit in decision.limits.iter().map(|check| &check.limit) {
            if limit.refunds_responses() {
                match can_refund {
                    true => limit.duty(Duty::Report).record_met(),
                    false => limit.duty(Duty::Refund).record_miss(),
                }
            }
            let (name, listed) = (limit.name(), limit.refund_entry());
            let redirect = self.redirect.as_deref();
            let entry = match (
                listed,
                redirect.filter(|it| it.limits.iter().any(|it| it == name)),
            ) {
                (None, None) => continue,
                (Some(listed), None) => Cow::Borrowed(listed),
                (Some(listed), Some(free)) => format!("{listed} {}", free.responses).into(),
                (None, Some(free)) => format!("refund {name} {}", free.responses).into(),
            };
            if can_refund && decision.is_allowed() {
                let earlier = wanted.as_ref().and_then(|value| value.to_str().ok());
                wanted = match earlier {
                    None | Some("none") => HeaderValue::from_str(&entry).ok(),
                    Some(earlier) => [earlier, &entry].join(", ").try_into().ok(),
                };
            }
        }
        wanted
    }
}
