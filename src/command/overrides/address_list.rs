//! Reads a published list of addresses: an address, a network or a range on each line, and comments after `#` or `;`.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};
use serde_json::json;
use tollgate_limit::{MAX_OVERRIDES, parse_address, parse_network};

use super::import_file::{Place, Row};

const FORMS: &str =
    "expected an address, a network such as 192.0.2.0/24, or a range such as 192.0.2.1-192.0.2.9";

/// Whether the first line with content starts with an address, or there is none.
pub(super) fn is_list(text: &str) -> bool {
    let first = text.lines().map(content).find(|it| !it.is_empty());
    first.is_none_or(|line| words(line).next().and_then(parse_network).is_some())
}

pub(super) fn read(text: &str) -> Result<Vec<Row>, String> {
    let mut rows = Vec::new();
    for (number, line) in (1..)
        .zip(text.lines().map(content))
        .filter(|it| !it.1.is_empty())
    {
        let place = Place::Line(number);
        for network in networks(line).ok_or_else(|| format!("{place}: {FORMS}"))? {
            // A limit that counts by address takes no network, not even one of a single address.
            let ip = match network.prefix_len() == network.max_prefix_len() {
                true => network.addr().to_string(),
                false => network.to_string(),
            };
            rows.push(Row::new(place, json!({"attributes": {"ip": ip}})));
        }
        if rows.len() > MAX_OVERRIDES {
            break;
        }
    }
    Ok(rows)
}

fn content(line: &str) -> &str {
    let line = line.split(['#', ';']).next().unwrap_or_default();
    line.trim_matches(|it: char| it.is_whitespace() || matches!(it, '\u{feff}' | ','))
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|it: char| it.is_whitespace() || matches!(it, '-' | ',' | '"'));
    words.filter(|it| !it.is_empty())
}

/// The networks of one line. Anything that might be a further address or a host name is refused, not ignored.
fn networks(line: &str) -> Option<Vec<IpNet>> {
    let is_count = |word: &str| word.bytes().all(|it| it.is_ascii_digit());
    match *words(line).collect::<Vec<_>>() {
        [only] => Some(vec![parse_network(only)?]),
        [first, last] if line.contains('-') => range(parse_address(first)?, parse_address(last)?),
        // Some lists say how often an address was reported.
        [first, count] if is_count(count) && !line.contains(',') => {
            Some(vec![parse_network(first)?])
        }
        // DShield: the first address, the last, the prefix length and statistics.
        [first, last, length, ..] => {
            let network = parse_network(&format!("{first}/{length}"))?;
            (network.broadcast() == parse_address(last)?).then(|| vec![network])
        }
        _ => None,
    }
}

fn range(first: IpAddr, last: IpAddr) -> Option<Vec<IpNet>> {
    match (first, last) {
        _ if first > last => None,
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            Some(Ipv4Subnets::new(first, last, 0).map(IpNet::V4).collect())
        }
        (IpAddr::V6(first), IpAddr::V6(last)) => {
            Some(Ipv6Subnets::new(first, last, 0).map(IpNet::V6).collect())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::read;

    #[test]
    fn published_forms_are_read_and_a_doubtful_line_is_named() {
        let list = "# a\n; b\n\n192.0.2.0/25 ; SBL1\n 2001:db8::1\t7\n192.0.2.8 - 192.0.2.12\n\
                    198.51.100.0\t198.51.100.255\t24\t99\tISP\n";
        let rows = read(list).unwrap();
        let read_back: Vec<_> = rows
            .iter()
            .map(|it| &it.value["attributes"]["ip"])
            .collect();
        let expected = [
            "192.0.2.0/25",
            "2001:db8::1",
            "192.0.2.8/30",
            "192.0.2.12",
            "198.51.100.0/24",
        ];
        assert_eq!(read_back, expected);
        for line in [
            "0.0.0.0 evil.example",
            "10.0.0.0 255.0.0.0",
            "10.0.0.9-10.0.0.1",
            "10.0.0.1-9",
            "10.0.0.0/33",
        ] {
            assert!(
                read(&format!("::1\n{line}"))
                    .unwrap_err()
                    .starts_with("line 2"),
                "{line}"
            );
        }
    }
}
