//! Converts a published list of addresses to the rows of an import, without the deployment's own addresses.

use ipnet::IpNet;
use serde_json::json;
use tollgate_api::body::PoliciesBody;
use tollgate_config::network_list;
use tollgate_limit::{MAX_OVERRIDES, PRIVATE_NETWORKS, overlap, parse_network};

use super::import_file::{Place, Row};

pub(super) fn read(text: &str) -> Result<Vec<Row>, String> {
    let mut rows = Vec::new();
    for line in network_list::lines(text) {
        let (number, networks) = line?;
        let place = Place::Line(number);
        for network in networks {
            rows.push(Row::listed(place, &text_of(network)));
        }
        if rows.len() > MAX_OVERRIDES {
            break;
        }
    }
    Ok(rows)
}

/// A limit that counts by address takes no network, not even one of a single address.
fn text_of(network: IpNet) -> String {
    match network.prefix_len() == network.max_prefix_len() {
        true => network.addr().to_string(),
        false => network.to_string(),
    }
}

/// The private, trusted and exempt networks, sorted and disjoint. `loaded` is from `GET /v1/policies?networks`.
pub(super) fn own_networks(loaded: &PoliciesBody, policy: Option<&str>) -> Vec<IpNet> {
    let limits = loaded.limits.iter();
    let limits = limits.filter(|limit| policy.is_none_or(|name| limit.policy == name));
    let exempt = limits.flat_map(|limit| &limit.exempt_networks);
    let texts = exempt.chain(&loaded.trusted_proxies);
    let networks = texts.filter_map(|text| parse_network(text));
    IpNet::aggregate(&networks.chain(PRIVATE_NETWORKS).collect())
}

/// Cuts the `own` networks out of the listed blocks. Also returns a text about each row that this changes.
pub(super) fn spare(rows: Vec<Row>, own: &[IpNet]) -> (Vec<Row>, Vec<String>) {
    let (mut kept, mut spared) = (Vec::new(), Vec::new());
    for row in rows {
        let listed = row.value["attributes"]["ip"]
            .as_str()
            .and_then(parse_network);
        let listed = listed.filter(|_| row.is_listed && row.value["block"] == true);
        let Some((listed, first)) = listed.and_then(|it| Some((it, overlap(own, it)?))) else {
            kept.push(row);
            continue;
        };
        let narrower = if first.contains(&listed) {
            listed
        } else {
            *first
        };
        spared.push(format!("{}: {}", row.place, text_of(narrower)));
        let mut parts = vec![listed];
        while let Some(part) = parts.pop() {
            match overlap(own, part) {
                Some(network) if network.contains(&part) => {}
                Some(_) => parts.extend(part.subnets(part.prefix_len() + 1).into_iter().flatten()),
                None => {
                    let mut rest = row.clone();
                    rest.value["attributes"]["ip"] = json!(text_of(part));
                    kept.push(rest);
                }
            }
        }
    }
    (kept, spared)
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
