//! Tells middleware which parts of a request to send, so that no other credential leaves its process.
//!
//! Middleware repeats in each call the list that it last got. If the list lacks a field, the node charges nothing and
//! returns a longer one. A reload therefore misses no request, and charges none twice.

use std::sync::Arc;

use tollgate_limit::{Duty, Limit, Policy};

/// In place of a list: send everything.
const ALL: &str = "*";
/// The longest list, in bytes.
const MAX_LENGTH: usize = 1000;
/// For the address, and for `tollgate tap`.
const ALWAYS: &str = "header.host header.user-agent header.x-forwarded-for";
/// Says that a check may take a permit, which its caller must release even if it is cancelled.
const PERMIT: &str = "permit";

/// The list for a check that reads the `wanted` attributes.
pub(super) fn needed(
    policy: &Policy,
    limits: &[Arc<Limit>],
    wanted: &[String],
    has_page: bool,
) -> String {
    let takes_permits = limits.iter().any(|limit| limit.is_concurrency());
    let mut list = String::with_capacity(128);
    list.push_str(ALWAYS);
    for name in wanted {
        let Some((source, member)) = name.split_once('.') else {
            continue;
        };
        // Each language decodes other names in its own way.
        let is_plain = |it: u8| it.is_ascii_alphanumeric() || matches!(it, b'-' | b'_' | b'.');
        match (source, member.bytes().all(is_plain)) {
            ("header", true) => add(&mut list, &name.to_ascii_lowercase()),
            ("header", false) => return everything(takes_permits),
            ("query" | "cookie", true) => add(&mut list, name),
            ("query", false) => add(&mut list, "url.query"),
            ("cookie", false) => add(&mut list, "header.cookie"),
            ("url", _) if member == "query" => add(&mut list, name),
            ("auth", _) if member == "bearer" => add(&mut list, "header.authorization"),
            _ => {}
        }
        if name.eq_ignore_ascii_case(Duty::BODY_SIZE) {
            add(&mut list, "header.transfer-encoding");
        }
    }
    if let Some(header) = &policy.attribute_rules().client_ip_header {
        add(&mut list, &format!("header.{header}"));
    }
    if has_page {
        add(&mut list, "header.accept");
    }
    if takes_permits {
        add(&mut list, PERMIT);
    }
    match list.len() > MAX_LENGTH {
        true => everything(takes_permits),
        false => list,
    }
}

/// The list with which to repeat a check; `None` if `sent` suffices. It keeps what was sent, so that the repeats end
/// even between nodes whose policies differ.
pub(super) fn completed(sent: &str, needed: &str) -> Option<String> {
    let is_sent = |field| has(sent, field) || (field != PERMIT && has(sent, ALL));
    if sent == needed || needed.split(' ').all(is_sent) {
        return None;
    }
    let mut list = needed.to_owned();
    for field in sent.split_ascii_whitespace() {
        if list.len().saturating_add(field.len()) >= MAX_LENGTH {
            return Some(everything(true));
        }
        if field.bytes().all(|it| it.is_ascii_graphic()) {
            add(&mut list, field);
        }
    }
    Some(list)
}

fn everything(takes_permits: bool) -> String {
    match takes_permits {
        true => [ALL, PERMIT].join(" "),
        false => ALL.to_owned(),
    }
}

fn has(list: &str, field: &str) -> bool {
    list.split(' ').any(|it| it == field)
}

fn add(list: &mut String, field: &str) {
    if !has(list, field) {
        list.extend([" ", field]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(wanted: &[&str]) -> String {
        let wanted = Vec::from_iter(wanted.iter().map(|it| (*it).to_owned()));
        needed(Policy::of_inline_limits(), &[], &wanted, false).replace(ALWAYS, "")
    }

    #[test]
    fn the_list_has_only_what_the_attributes_come_from() {
        assert_eq!(list(&["ip", "user", "path", "route.id"]), "");
        let plain = ["header.X-Key", "query.k", "cookie.s", "auth.bearer"];
        let expected = " header.x-key query.k cookie.s header.authorization";
        assert_eq!(list(&plain), expected);
        assert_eq!(list(&["query.a[]", "cookie.é"]), " url.query header.cookie");
        assert_eq!(list(&[&format!("query.{}", "a".repeat(1000))]), ALL);
    }

    #[test]
    fn a_repeat_satisfies_both_of_two_policies() {
        let both = completed("query.a", "query.b permit").unwrap();
        assert_eq!(both, "query.b permit query.a");
        assert_eq!(completed(&both, "query.a"), None);
        assert_eq!(completed(ALL, "query.a"), None);
        assert_eq!(completed(ALL, "permit").unwrap(), "permit *");
        assert_eq!(completed(&"a".repeat(999), "query.b").unwrap(), "* permit");
    }
}
