//! Finds a request's client address, and decides which addresses share a key.
//!
//! One client gets one counter however its address is written. IPv4-mapped addresses become IPv4, ports and zones are
//! removed, and IPv6 addresses are grouped by prefix because a client has at least a /64 (RFC 6177).

use std::{
    borrow::Cow,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use ipnet::Ipv4Net;

/// The default length of the prefix that groups IPv6 addresses.
pub const DEFAULT_IPV6_PREFIX: u8 = 64;

/// The /96 under which a translator presents IPv4 clients to an IPv6 service (RFC 6052).
const NAT64_PREFIX: Ipv6Addr = Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0);

/// The form in which an address enters a key. A value that is not an address is returned unchanged.
pub(crate) fn key_text(value: &str, ipv4_prefix: u8, ipv6_prefix: u8) -> Cow<'_, str> {
    // IPv4 without a port is already canonical.
    if ipv4_prefix == 32 && !value.contains(':') {
        return Cow::Borrowed(value);
    }
    match parse_address(value) {
        Some(IpAddr::V4(address)) => Cow::Owned(match Ipv4Net::new(address, ipv4_prefix) {
            Ok(network) if ipv4_prefix < 32 => network.trunc().to_string(),
            Ok(_) | Err(_) => address.to_string(),
        }),
        Some(IpAddr::V6(address)) => {
            let network = network(address, ipv6_prefix);
            Cow::Owned(format!("{network}/{ipv6_prefix}"))
        }
        None => Cow::Borrowed(value),
    }
}

/// Parses an address that may have a port, brackets or a zone. An IPv4-mapped or NAT64 address becomes IPv4.
#[must_use]
pub fn parse_address(value: &str) -> Option<IpAddr> {
    Some(match parse_untranslated(value)? {
        IpAddr::V6(address) if network(address, 96) == NAT64_PREFIX => {
            let [.., a, b, c, d] = address.octets();
            IpAddr::from([a, b, c, d])
        }
        address @ (IpAddr::V4(_) | IpAddr::V6(_)) => address,
    })
}

/// As [`parse_address`], but a NAT64 address stays IPv6.
pub(crate) fn parse_untranslated(value: &str) -> Option<IpAddr> {
    if let Ok(address) = value.parse::<IpAddr>() {
        return Some(address.to_canonical());
    }
    if let Ok(with_port) = value.parse::<SocketAddr>() {
        return Some(with_port.ip().to_canonical());
    }
    let bare = value
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'));
    let bare = bare.map_or(value, |(address, _)| address);
    let (address, _zone) = bare.split_once('%').unwrap_or((bare, ""));
    let address: IpAddr = address.parse().ok()?;
    Some(address.to_canonical())
}

fn network(address: Ipv6Addr, prefix: u8) -> Ipv6Addr {
    let host_bits = 128_u32.saturating_sub(u32::from(prefix));
    let mask = u128::MAX.unbounded_shl(host_bits);
    Ipv6Addr::from_bits(address.to_bits() & mask)
}

/// Returns the right-most hop that is not trusted, or the left-most if all are trusted.
///
/// Each proxy appends the address of its own peer. Only the entries that trusted proxies appended are
/// reliable, so the header is read from the right.
///
/// `header` is the header's name, and `lines` are its values in the order received.
/// `Forwarded` is read as in RFC 7239, and any other header as a list of addresses. A hop that is not an
/// address is untrusted and is returned as written. `None` if there is no hop.
pub fn client_address(
    header: &str,
    lines: impl IntoIterator<Item = impl AsRef<str>, IntoIter: DoubleEndedIterator>,
    is_trusted: impl Fn(IpAddr) -> bool,
) -> Option<String> {
    let mut last_trusted = None;
    for line in lines.into_iter().rev() {
        // RFC 7239 allows commas in quoted strings, but every comma splits here. Otherwise a client could leave a quote
        // open, and so swallow what a proxy appended.
        let hops = line.as_ref().rsplit(',').map(str::trim);
        for hop in hops.filter(|hop| !hop.is_empty()) {
            let hop = hop_address(header, hop);
            match parse_address(hop) {
                Some(address) if is_trusted(address) => last_trusted = Some(address),
                Some(address) => return Some(address.to_string()),
                None => return Some(hop.to_owned()),
            }
        }
    }
    last_trusted.map(|address| address.to_string())
}

fn hop_address<'a>(header: &str, element: &'a str) -> &'a str {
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

#[cfg(test)]
mod tests {
    use super::key_text;

    fn check(prefix: u8, same: &[&str], expected: &str) {
        for value in same {
            assert_eq!(key_text(value, 32, prefix), expected, "{value}");
        }
    }

    #[test]
    fn one_client_has_one_key() {
        let v4 = [
            "203.0.113.7",
            "203.0.113.7:1234",
            "203.0.113.7:1235",
            "::ffff:203.0.113.7",
            "64:ff9b::cb00:7107",
            "[64:ff9b::203.0.113.7]:443",
        ];
        check(64, &v4, "203.0.113.7");
        check(64, &["[::ffff:203.0.113.7]:443"], "203.0.113.7");
        let v6 = [
            "[2001:db8::1]:443",
            "2001:db8::1",
            "[2001:db8::2]",
            "2001:DB8:0:0:ffff::9",
        ];
        check(64, &v6, "2001:db8::/64");
        check(64, &["fe80::1%eth0", "[fe80::2%25eth0]:80"], "fe80::/64");
        check(
            56,
            &["2001:db8:0:1::1", "2001:db8:0:ff::1"],
            "2001:db8::/56",
        );
        check(128, &["2001:db8::1"], "2001:db8::1/128");
        check(1, &["ffff::"], "8000::/1");
    }

    #[test]
    fn a_non_address_is_unchanged() {
        for value in [
            "",
            "unknown",
            "a:b",
            "::g",
            "[",
            "[]",
            "]:1",
            "1.2.3.4.5:1",
            "%:",
        ] {
            assert_eq!(key_text(value, 32, 64), value);
        }
    }
}
