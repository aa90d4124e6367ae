//! What a refused end user reads, if the policy sets `refusal_message` or `refusal_page`, or the limit has a message.
//!
//! Invariant: a notice has nothing from the request and nothing about the cluster. A page is one line of ASCII of less
//! than 4 KiB, so that it also fits in a header.

use std::{fmt::NumBuffer, sync::Arc};

use http::StatusCode;
use tollgate_limit::{CheckError, Decision, Outcome, Reason, text::rounded_wait};

/// A policy's settings for the refusals that end users get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusalStyle {
    /// At most [`Self::MAX_MESSAGE_CHARS`] characters, none of which is a control character.
    pub message: Option<String>,
    /// Whether browsers get a page.
    pub has_page: bool,
}

/// Why a request is refused, as far as that concerns its sender. A wait is in seconds, and `None` if waiting does not help.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Grounds<'a> {
    Limited(Option<u64>),
    Banned(Option<u64>),
    Paused(Option<u64>),
    Undecided,
    /// The text of a [`Complaint`].
    Invalid(&'a str),
}

/// The texts of one refusal.
#[derive(Debug)]
pub(crate) struct Notice {
    pub(crate) error: &'static str,
    pub(crate) message: String,
    pub(crate) page: Option<String>,
}

/// What to tell an end user whose request is invalid.
#[derive(Debug)]
pub(crate) struct Complaint {
    /// Not 429, because no retry helps.
    pub(crate) status: StatusCode,
    pub(crate) text: String,
}

/// The complaint if an end user's request has caused this error; `None` if the caller has.
pub(crate) fn complaint(error: &CheckError) -> Option<Complaint> {
    let attribute = error.faulty_attribute()?;
    Some(Complaint {
        status: match error.lacks_body_size() {
            true => StatusCode::LENGTH_REQUIRED,
            false => StatusCode::BAD_REQUEST,
        },
        text: match matches!(error, CheckError::Repeated { .. }) {
            true => format!("The request has two values for {attribute}"),
            false => format!("The request lacks a valid {attribute}"),
        },
    })
}

impl Notice {
    /// The default for an attribute that is missing or malformed.
    pub(crate) fn of_invalid(complaint: &str) -> Self {
        Self {
            error: "invalid_request",
            message: complaint.to_owned(),
            page: None,
        }
    }
}

impl RefusalStyle {
    /// The longest message. A character takes up to ten bytes of a page.
    pub const MAX_MESSAGE_CHARS: usize = 300;

    /// The style of a refusal: the policy's, with the message of the limit that refuses if it has one. That message is
    /// about a spent limit, so it does not suit a pause or an outage.
    pub(crate) fn of_refusal(
        of_policy: Option<Arc<Self>>,
        grounds: Grounds<'_>,
        decision: Option<&Decision>,
    ) -> Option<Arc<Self>> {
        let headline = decision
            .filter(|_| matches!(grounds, Grounds::Limited(_) | Grounds::Banned(_)))
            .and_then(Decision::headline);
        let Some(message) = headline.and_then(|check| check.limit.refusal_message()) else {
            return of_policy;
        };
        Some(Arc::new(Self {
            message: Some(message.to_owned()),
            has_page: of_policy.is_some_and(|style| style.has_page),
        }))
    }

    pub(crate) fn notice(&self, grounds: Grounds<'_>, accepts_html: bool) -> Notice {
        const EXCEEDED: &str = "rate_limit_exceeded";
        const UNAVAILABLE: &str = "Temporarily unavailable";
        let (error, heading, advice) = match grounds {
            Grounds::Limited(None) => (EXCEEDED, "Request not allowed", advice(None)),
            Grounds::Limited(wait) => (EXCEEDED, "Too many requests", advice(wait)),
            Grounds::Banned(wait) => ("banned", "Access blocked", advice(wait)),
            Grounds::Paused(wait) => (EXCEEDED, UNAVAILABLE, advice(wait)),
            Grounds::Undecided => (
                "temporarily_undecided",
                UNAVAILABLE,
                "Please try again in a moment.".to_owned(),
            ),
            Grounds::Invalid(complaint) => (
                "invalid_request",
                "Invalid request",
                format!("{complaint:.96}."),
            ),
        };
        let message = match &self.message {
            // No other field or header tells the sender what to correct.
            Some(message) if matches!(grounds, Grounds::Invalid(_)) => {
                format!("{advice} {message}")
            }
            Some(message) => message.clone(),
            None => format!("{heading}. {advice}"),
        };
        let page = (self.has_page && accepts_html).then(|| self.page(heading, &advice));
        Notice {
            error,
            message,
            page,
        }
    }

    fn page(&self, heading: &str, advice: &str) -> String {
        let mut page = format!("{PAGE_START}<title>{heading}</title><h1>{heading}</h1>");
        if let Some(message) = &self.message {
            page.push_str("<p dir=\"auto\">");
            push_escaped(&mut page, message);
            page.push_str("</p>");
        }
        page.push_str("<p>");
        push_escaped(&mut page, advice);
        page + "</p></html>"
    }
}

impl Grounds<'_> {
    /// `None` if the check is admitted.
    #[inline]
    pub(crate) fn of(decision: &Decision) -> Option<Self> {
        if decision.is_allowed() {
            return None;
        }
        let headline = decision.headline()?;
        let wait = headline.verdict.retry_seconds();
        Some(match headline.verdict.outcome {
            Outcome::Allow => return None,
            Outcome::Refuse(Reason::Undecided) => Self::Undecided,
            Outcome::Refuse(Reason::Banned) if headline.refusal_cause().is_some() => {
                Self::Paused(wait)
            }
            Outcome::Refuse(Reason::Banned) => Self::Banned(wait),
            Outcome::Refuse(_) => Self::Limited(wait),
        })
    }
}

/// Whether a line of `Accept` names HTML. A wildcard does not count, because API clients send `*/*`.
pub(crate) fn accepts_html(line: &str) -> bool {
    line.split(',').any(|range| {
        let mut parts = range.split(';').map(str::trim);
        let is_zero_weight =
            |part: &str| part.trim_end_matches(['0', '.']).eq_ignore_ascii_case("q=");
        parts
            .next()
            .is_some_and(|media| media.eq_ignore_ascii_case("text/html"))
            && !parts.any(is_zero_weight)
    })
}

fn advice(wait_seconds: Option<u64>) -> String {
    match wait_seconds {
        None => "Trying again will not help.".to_owned(),
        Some(seconds) => format!("Please try again in {}.", rounded_wait(seconds)),
    }
}

fn push_escaped(page: &mut String, text: &str) {
    for character in text.chars() {
        match character {
            '<' => page.push_str("&lt;"),
            '>' => page.push_str("&gt;"),
            '&' => page.push_str("&amp;"),
            ' '..='~' => page.push(character),
            _ => page.extend([
                "&#",
                u32::from(character).format_into(&mut NumBuffer::new()),
                ";",
            ]),
        }
    }
}

/// The empty icon keeps the browser from requesting `/favicon.ico`, which would be one more refusal.
const PAGE_START: &str = "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
    <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\"><link rel=\"icon\" href=\"data:,\">\
    <style>html{color-scheme:light dark}body{font:1.1rem/1.5 system-ui,sans-serif;max-width:34rem;\
    margin:15vh auto;padding:0 1rem;overflow-wrap:anywhere}</style>";

#[cfg(test)]
mod tests {
    use super::{Grounds, RefusalStyle, accepts_html, advice};

    #[test]
    fn a_wait_is_rounded_up_to_a_human_unit() {
        for (seconds, words) in [
            (1, "1 second"),
            (59, "59 seconds"),
            (60, "1 minute"),
            (61, "2 minutes"),
            (3_712, "62 minutes"),
            (7_141, "2 hours"),
            (86_400, "24 hours"),
            (169_201, "2 days"),
            (2_592_001, "31 days"),
        ] {
            assert_eq!(
                advice(Some(seconds)),
                format!("Please try again in {words}.")
            );
        }
    }

    #[test]
    fn only_a_request_that_names_html_accepts_it() {
        for line in [
            "text/html,*/*;q=0.8",
            "a/b, TEXT/HTML ; q=0.10",
            "text/html;q=1.0",
        ] {
            assert!(accepts_html(line), "{line}");
        }
        for line in [
            "",
            "*/*",
            "text/*",
            "text/htmlx",
            "text/html;q=0",
            "text/html; Q=0.00, */*",
        ] {
            assert!(!accepts_html(line), "{line}");
        }
    }

    #[test]
    fn the_largest_page_fits_in_a_header() {
        let style = RefusalStyle {
            message: Some("\u{10ffff}".repeat(RefusalStyle::MAX_MESSAGE_CHARS)),
            has_page: true,
        };
        let attribute = "&".repeat(1_000);
        for grounds in [
            Grounds::Invalid(&attribute),
            Grounds::Paused(Some(u64::MAX)),
            Grounds::Undecided,
        ] {
            let page = style.notice(grounds, true).page.unwrap();
            assert!(page.len() < 4_096, "{}", page.len());
            assert!(page.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        }
    }
}
