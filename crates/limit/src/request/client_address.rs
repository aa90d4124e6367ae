//! Finds the client address in a forwarding header.
//!
//! Each proxy appends the address of its own peer. Only the entries that trusted proxies appended
//! are reliable, so the header is read from the right.

use std::net::IpAddr;

use crate::policy::parse_address;

/// Returns the right-most hop that is not trusted, or the left-most if all are trusted.
///
/// `Forwarded` is read as in RFC 7239, and any other header as a list of addresses. A hop that is
/// not an address is untrusted and is returned as written. `None` if there is no hop.
pub fn client_address(
    header: &str,
    lines: impl IntoIterator<Item = impl AsRef<str>, IntoIter: DoubleEndedIterator>,
    is_trusted: impl Fn(IpAddr) -> bool,
) -> Option<String> {
    let mut last_trusted = None;
    for line in lines.into_iter().rev() {
        // Quotes are not tracked: a client's open quote must not swallow what a proxy appended.
        let hops = line.as_ref().rsplit(',').map(str::trim);
        for hop in hops.filter(|hop| !hop.is_empty()) {
            let hop = node(header, hop);
            match parse_address(hop) {
                Some(address) if is_trusted(address) => last_trusted = Some(address),
                Some(address) => return Some(address.to_string()),
                None => return Some(hop.to_owned()),
            }
        }
    }
    last_trusted.map(|address| address.to_string())
}

/// The part of a list element that identifies the hop.
fn node<'a>(header: &str, element: &'a str) -> &'a str {
    if header.eq_ignore_ascii_case("forwarded") {
        let mut pairs = element.split(';').filter_map(|pair| pair.split_once('='));
        let pair = pairs.find(|(name, _)| name.trim().eq_ignore_ascii_case("for"));
        let node = pair.map(|(_, node)| node.trim().trim_matches('"'));
        node.filter(|node| !node.is_empty()).unwrap_or("unknown")
    } else if header.eq_ignore_ascii_case("cloudfront-viewer-address") {
        // Always has a port, and no brackets around an IPv6 address.
        element
            .rsplit_once(':')
            .map_or(element, |(address, _)| address)
    } else {
        element
    }
}
