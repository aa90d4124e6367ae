//! Determines the client address of a logged request that may have passed through proxies.
//!
//! With trusted proxies, the client is chosen as on a node. Without them, it depends on what the record has:
//!
//! | The record has | Client |
//! | -- | -- |
//! | The header that an option or the policy file names | Its last address, with a warning if it has several |
//! | An address and a different `X-Forwarded-For` | The address, with a warning unless the other looks like an upstream server's |
//! | `client, proxy` in the client field | The first address, with a warning |
//! | A longer list in the client field | None: the command fails |
//! | Only `X-Forwarded-For` | Its address; the command fails if it has several |

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use tollgate_limit::client_address;

use super::{fields::Fault, record::Record, tokens::address};

const FORWARDED_FOR: &str = "x-forwarded-for";

/// Resolves clients, and counts the requests for which the result rests on an assumption.
#[derive(Debug, Default)]
pub(crate) struct ClientResolver {
    /// The client address header, in lower case.
    header: String,
    /// The attribute name of `header`.
    attribute: String,
    /// Whether an option or the policy file asked for the header to be used.
    uses_header: bool,
    trusted: Vec<IpNet>,
    without_client: u64,
    without_header: u64,
    header_ignored: u64,
    first_hop_used: u64,
    last_hop_used: u64,
    /// Whether the logged value is the client, whatever it holds.
    as_given: bool,
    first_client: Option<String>,
    first_client_requests: u64,
    other_client_requests: u64,
}

impl ClientResolver {
    pub(crate) fn new(header: Option<&str>, trusted: &[IpNet]) -> Self {
        let name = header.unwrap_or(FORWARDED_FOR).to_ascii_lowercase();
        Self {
            attribute: format!("header.{name}"),
            header: name,
            uses_header: header.is_some() || !trusted.is_empty(),
            trusted: trusted.to_vec(),
            ..Self::default()
        }
    }

    /// A resolver that takes `ip` as logged.
    pub(crate) fn as_given() -> Self {
        Self {
            as_given: true,
            ..Self::default()
        }
    }

    /// The client of `record`, without a port; `None` if the record names none.
    pub(crate) fn resolve(&mut self, record: &Record<'_>) -> Result<Option<String>, Fault> {
        if self.as_given {
            return Ok(record.value("ip").map(str::to_owned));
        }
        let client = self.client(record)?;
        if let Some(client) = &client {
            if self.first_client.get_or_insert_with(|| client.clone()) == client {
                self.first_client_requests += 1;
            } else {
                self.other_client_requests += 1;
            }
        }
        Ok(client)
    }

    fn client(&mut self, record: &Record<'_>) -> Result<Option<String>, Fault> {
        let logged = record.value("ip").filter(|ip| *ip != "-");
        let peer = logged.map(|logged| self.peer(logged)).transpose()?;
        let lines: Vec<&str> = record.values(&self.attribute).collect();
        let forwarded = client_address(&self.header, &lines, |ip| self.trusts(ip));
        let Some(forwarded) = forwarded else {
            self.without_client += u64::from(peer.is_none());
            self.without_header += u64::from(self.uses_header && peer.is_some());
            return Ok(peer);
        };
        let has_several_hops = lines.iter().flat_map(|line| line.split(',')).count() > 1;
        let peer_address = peer.as_deref().and_then(address);
        if !self.trusted.is_empty() {
            if peer_address.is_some_and(|ip| !self.trusts(ip)) {
                return Ok(peer);
            }
        } else if self.uses_header {
            self.last_hop_used += u64::from(has_several_hops);
        } else if peer.is_some() {
            let last = lines.last().and_then(|line| line.rsplit(',').next());
            let is_upstream = last.is_some_and(|last| is_upstream(peer_address, last));
            self.header_ignored += u64::from(peer_address != address(&forwarded) && !is_upstream);
            return Ok(peer);
        } else if has_several_hops {
            return Err(Fault::AmbiguousHops);
        }
        Ok(Some(forwarded))
    }

    /// One warning for each assumption that was made.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let header = &self.header;
        let advice = "Pass --trusted-proxies to skip your proxies as a node does";
        [
            (
                self.without_client,
                "no client address. If a field holds it, pass --field ip=FIELD".to_owned(),
            ),
            (
                self.without_header,
                format!("no {header} header, so the logged address was used"),
            ),
            (
                self.header_ignored,
                format!(
                    "an {header} header that was ignored. If the logged address is a proxy, pass \
                 --trusted-proxies or --client-ip-header {header}"
                ),
            ),
            (
                self.first_hop_used,
                format!("two client addresses; the first was used. {advice}"),
            ),
            (
                self.last_hop_used,
                format!("several addresses in {header}; the last was used. {advice}"),
            ),
        ]
        .into_iter()
        .filter_map(|(count, text)| match count {
            0 => None,
            1 => Some(format!("1 request has {text}.")),
            _ => Some(format!("{count} requests have {text}.")),
        })
        .chain(self.proxy_warning())
        .collect()
    }

    /// Warns if the only client looks like a proxy, unless an ignored header already explains it.
    fn proxy_warning(&self) -> Option<String> {
        let is_internal = is_internal(address(self.first_client.as_deref()?)?);
        let is_only_client = self.first_client_requests > 1 && self.other_client_requests == 0;
        (is_internal && is_only_client && self.header_ignored == 0).then(|| {
            "Every request has the same private or loopback client address. If the logged address \
             is a proxy, pass --client-ip-header HEADER or --field ip=FIELD."
                .to_owned()
        })
    }

    /// Reads the client field, in which some servers log the whole `X-Forwarded-For` list.
    fn peer(&mut self, logged: &str) -> Result<String, Fault> {
        let client = match logged.split_once(',') {
            None => logged,
            Some(_) if !self.trusted.is_empty() => {
                return client_address(FORWARDED_FOR, [logged], |ip| self.trusts(ip))
                    .ok_or(Fault::UnknownClient);
            }
            Some((client, proxy)) if address(client).and_then(|_| address(proxy)).is_some() => {
                self.first_hop_used += 1;
                client
            }
            Some(_) => return Err(Fault::AmbiguousHops),
        };
        Ok(address(client).map_or_else(|| client.to_owned(), |ip| ip.to_string()))
    }

    fn trusts(&self, ip: IpAddr) -> bool {
        self.trusted.iter().any(|network| network.contains(&ip))
    }
}

/// Whether an address that looks forwarded is more likely the upstream server's, which many formats also log last.
fn is_upstream(peer: Option<IpAddr>, logged: &str) -> bool {
    let [is_peer_internal, is_logged_internal] =
        [peer, address(logged)].map(|ip| ip.is_some_and(is_internal));
    if is_peer_internal == is_logged_internal {
        logged.trim().parse::<SocketAddr>().is_ok()
    } else {
        is_logged_internal
    }
}

const fn is_internal(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private() || ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local(),
    }
}
