//! Starts the check of a described request, unless its description is incomplete.

use std::{collections::BTreeSet, sync::Arc};

use http::HeaderValue;
use tollgate_limit::{
    Attributes, Call, CallerProblem, CheckError, CheckRequest, Counted, Decision, Limit, Mode,
    Nanos, NowOrLater, Policy, Reading, Subject, TraceContext, Waiter,
};

use super::{DescribedRequest, fields};
use crate::{
    http::routes::forward_auth::wanted_attributes,
    limiter::{Limiter, submit},
    refunds::{FreeRedirect, WantedReports},
};

/// A request's check, and the headers that its middleware gets besides the decision.
#[derive(Debug)]
pub(crate) struct StartedRequest {
    pub(crate) checked: Result<NowOrLater<Decision>, CheckError>,
    pub(crate) wanted_reports: WantedReports,
    /// The value of [`FIELDS`], unless the caller has it.
    pub(crate) fields: Option<HeaderValue>,
}

/// Nothing was charged, and the check must be repeated with the fields of this list.
pub(super) struct Incomplete(pub(super) String);

/// The sampled trace of an attempt, and its wait.
pub(super) type Terms<'a> = (Option<TraceContext>, Option<&'a dyn Waiter>);

impl DescribedRequest<'_> {
    /// Starts the check of the policy, or else of the `inline` limit.
    #[inline]
    pub(super) fn start(
        &self,
        limiter: &impl Limiter,
        now: Nanos,
        inline: Option<Arc<Limit>>,
        reading: Option<Reading>,
        terms: Terms<'_>,
    ) -> Result<StartedRequest, Incomplete> {
        let (name, policies) = (self.policy(), limiter.policies());
        let policy = match inline {
            Some(_) => Some(Policy::of_inline_limits()),
            None => policies.policy(name),
        };
        let Some(policy) = policy else {
            let attributes = Attributes::new();
            let subject = Subject::Policy { name, attributes };
            return Ok(StartedRequest {
                checked: self.start_check(limiter, now, subject, terms),
                wanted_reports: WantedReports::default(),
                fields: None,
            });
        };
        let limits = inline
            .as_ref()
            .map_or_else(|| policy.limits(), std::slice::from_ref);
        let wanted = wanted_attributes(limiter, policy);
        let has_page = limiter.refusal_style(name).is_some_and(|it| it.has_page);
        let needed = fields::needed(policy, limits, &wanted, has_page);
        let sent = self.fields.list.as_deref();
        if let Some(list) = sent.and_then(|sent| fields::completed(sent, &needed)) {
            return Err(Incomplete(list));
        }
        let mut attributes = match inline {
            Some(_) => self.inline_attributes(limiter, &wanted),
            None => self.attributes(policy, reading, &wanted),
        };
        attributes.note_charged(self.charged);
        if let Some(peer) = self.unlisted_proxy(policy.attribute_rules()) {
            attributes.mark_ip_unverified();
            if limits
                .iter()
                .any(|limit| limit.attributes().any(|it| it == "ip"))
            {
                limiter.note_problem(CallerProblem::UnlistedProxy, Some(peer), name);
            }
        }
        let wanted_reports = WantedReports {
            statuses: Some(policy)
                .filter(|policy| policy.takes_reports())
                .and_then(|policy| wanted_reports(policy, &attributes)),
            redirect: FreeRedirect::of(policy, &attributes, &self.fields.target),
        };
        let subject = match inline {
            Some(limit) => Subject::Inline {
                limit,
                key: attributes,
            },
            None => Subject::Policy { name, attributes },
        };
        let news = Some(needed).filter(|needed| sent != Some(needed));
        Ok(StartedRequest {
            checked: self.start_check(limiter, now, subject, terms),
            wanted_reports,
            fields: news.and_then(|list| list.try_into().ok()),
        })
    }

    /// Whether this is a check from middleware that releases permits.
    const fn takes_permits(&self) -> bool {
        self.fields.list.is_some() && self.fields.status.is_none()
    }

    /// An inline limit's key, and the rest of the request if a block needs it.
    fn inline_attributes<'r>(
        &'r self,
        limiter: &impl Limiter,
        wanted: &'r [String],
    ) -> Attributes<'r> {
        let mut key = self.inline_key();
        if limiter.block_attributes().is_some_and(|it| !it.is_empty()) {
            let request = self.attributes(Policy::of_inline_limits(), None, wanted);
            for (name, value) in request.into_pairs() {
                if key.value(&name).is_none() {
                    key.insert_proxied(name, value);
                }
            }
        }
        key
    }

    #[inline]
    fn start_check(
        &self,
        limiter: &impl Limiter,
        now: Nanos,
        subject: Subject<'_>,
        terms: Terms<'_>,
    ) -> Result<NowOrLater<Decision>, CheckError> {
        let call = match self.fields.status {
            Some(status) => Call::Report(status),
            None if self.takes_permits() => Call::Acquire,
            None => Call::Check,
        };
        let mut request = CheckRequest::new(subject, call, self.cost, Mode::Consume);
        (request.trace, request.waiter) = terms;
        request.renews = self.renews;
        let has_header = |name: &str| !self.lines(name).is_empty();
        submit(limiter, now, &request, || self.source(&has_header))
    }
}

/// Lists the statuses that limits count for this request, and `outcome` if one counts failures; or else `none`.
fn wanted_reports(policy: &Policy, attributes: &Attributes<'_>) -> Option<HeaderValue> {
    let is_exempt = policy.exemption(attributes).is_some();
    let mut wanted = BTreeSet::new();
    for limit in policy.limits().iter().filter(|_| !is_exempt) {
        wanted.extend(
            limit
                .statuses_for(attributes)
                .map(|status| status.to_string()),
        );
        if limit.counted() == Counted::Failures && limit.matches(attributes) {
            wanted.insert("outcome".to_owned());
        }
    }
    match wanted.is_empty() {
        true => Some(HeaderValue::from_static("none")),
        false => Vec::from_iter(wanted).join(", ").try_into().ok(),
    }
}
