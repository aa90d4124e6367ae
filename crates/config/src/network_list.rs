//! Reads a published list of networks.
//!
//! A plain list has an address, a network or a range on each line, and comments after `#` or `;`. No error quotes the
//! text, because a policy can name any file.

use std::{net::IpAddr, slice};

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};
use serde_json::{Deserializer, Value, value::RawValue};
use tollgate_limit::{parse_address, parse_network};

const MAX_NETWORKS: usize = 500_000;
/// Parsed JSON can take eighty times the size of its text.
const MAX_JSON_VALUE_BYTES: usize = 4 << 20;
/// The advice for a file that exceeds a limit.
pub(crate) const SPLIT: &str = "split it, and list the parts: file = [\"a.txt\", \"b.txt\"]";
const FORMS: &str = "expected an address, a network such as 192.0.2.0/24, or a range such as 192.0.2.1-192.0.2.9; \
                     write # before any other text";
/// The members of a JSON entry that hold a network.
const JSON_MEMBERS: [&str; 5] = [
    "ipv4Prefix",
    "ipv6Prefix",
    "ip_prefix",
    "ipv6_prefix",
    "cidr",
];
const JSON_FORMS: &str = "expected a network, as in {\"prefixes\": [{\"ipv4Prefix\": \"192.0.2.0/24\"}]}; to list every \
                          network of other JSON, run:";
const JQ: &str = "jq -r '.. | strings | select(test(\"^[0-9a-fA-F:.]+/[0-9]+$\"))' FILE";

/// Whether the first line with content starts with an address, or there is none.
#[must_use]
pub fn is_plain(text: &str) -> bool {
    let first = text.lines().map(content).find(|it| !it.is_empty());
    first.is_none_or(|line| words(line).next().and_then(parse_network).is_some())
}

/// The number and the networks of each line with content.
pub fn lines(text: &str) -> impl Iterator<Item = Result<(u64, Vec<IpNet>), String>> {
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let lines = (1..).zip(lines.map(content));
    lines
        .filter(|(_, line)| !line.is_empty())
        .map(|(number, line)| match networks(line) {
            None => Err(format!("line {number}: {FORMS}")),
            Some(found) if found.first().is_some_and(|it| is_cut_off(line, it)) => Err(format!(
                "line {number} looks cut off; download the file again"
            )),
            Some(found) => Ok((number, found)),
        })
}

/// The networks of a plain list or of JSON; at least one.
pub(crate) fn parse(text: &str) -> Result<Vec<IpNet>, String> {
    let mut all = Vec::new();
    if text.trim_start().starts_with(['{', '[']) {
        all = parse_json(text)?;
    } else {
        for line in lines(text) {
            all.extend(line?.1);
            if all.len() > MAX_NETWORKS {
                break;
            }
        }
    }
    match all.len() {
        0 => Err("it lists no network".to_owned()),
        1..=MAX_NETWORKS => Ok(all),
        _ => Err(format!(
            "it lists more than {MAX_NETWORKS} networks; {SPLIT}"
        )),
    }
}

/// Reads the `prefixes` of search engines and clouds, an array, or an object on each line.
fn parse_json(text: &str) -> Result<Vec<IpNet>, String> {
    let invalid = |error| format!("invalid JSON: {error}");
    let mut all = Vec::new();
    let mut number: u64 = 0;
    for value in Deserializer::from_str(text).into_iter::<&RawValue>() {
        let value = value.map_err(invalid)?.get();
        if value.len() > MAX_JSON_VALUE_BYTES {
            return Err(format!(
                "a JSON document may have 4 MiB; to make it a plain list, run: {JQ}"
            ));
        }
        for entry in json_entries(&serde_json::from_str(value).map_err(invalid)?) {
            number += 1;
            let members = JSON_MEMBERS.iter().filter_map(|name| entry.get(name));
            let texts = members.chain([entry]).filter_map(Value::as_str);
            let networks: Option<Vec<_>> = texts.map(parse_network).collect();
            // Spamhaus ends its list with a summary.
            let is_summary = entry.get("type").is_some_and(|kind| kind == "metadata");
            let networks = networks.filter(|networks| !networks.is_empty() || is_summary);
            all.extend(networks.ok_or_else(|| format!("entry {number}: {JSON_FORMS} {JQ}"))?);
        }
    }
    Ok(all)
}

fn json_entries(value: &Value) -> impl Iterator<Item = &Value> {
    let arrays = [
        value.get("prefixes").or(Some(value)),
        value.get("ipv6_prefixes"),
    ];
    arrays.into_iter().flatten().flat_map(|array| {
        array
            .as_array()
            .map_or_else(|| slice::from_ref(array), Vec::as_slice)
    })
}

/// Whether a line has lost its end, as when `198.51.100.0/24` has become `198.51.100.0/2`.
fn is_cut_off(line: &str, network: &IpNet) -> bool {
    let shortest_usual = if network.addr().is_ipv4() { 8 } else { 16 };
    let address = || parse_address(words(line).next()?.split_once('/')?.0);
    network.prefix_len() < shortest_usual && address().is_some_and(|it| it != network.network())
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
    let is_country =
        |word: &str| word.len() == 2 && word.bytes().all(|it| it.is_ascii_alphabetic());
    match *words(line).collect::<Vec<_>>() {
        [only] => Some(vec![parse_network(only)?]),
        // A geofeed (RFC 8805): the network, its country and places.
        [first, country, ref places @ ..]
            if is_country(country) && places.iter().all(|it| parse_network(it).is_none()) =>
        {
            Some(vec![parse_network(first)?])
        }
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
