//! Recovers the client's request from a proxy's forward-auth request.
//!
//! Forwarding headers count only if the peer is a trusted proxy. The policy chooses which headers
//! become attributes, so a client cannot displace one by sending others.

use std::{borrow::Cow, net::IpAddr};

use http::request::Parts;
use ipnet::IpNet;
use tollgate_limit::{Attributes, Policy, client_address, header_text};

/// A proxied request.
#[derive(Debug)]
pub(super) struct Original<'r> {
    /// The head of the proxy's request.
    pub(super) head: &'r Parts,
    /// The client's path and query, if the proxy appended them to the URL.
    pub(super) below: Option<&'r str>,
    /// The proxy's address.
    pub(super) peer: Option<IpAddr>,
    /// The networks of trusted proxies.
    pub(super) trusted: &'r [IpNet],
}

impl<'r> Original<'r> {
    pub(super) fn attributes(&self, policy: &'r Policy) -> Attributes<'r> {
        policy.request_attributes(|field| {
            let single = match field {
                "ip" => self.ip(policy).map(Cow::Owned),
                "method" => self
                    .forwarded(&["x-forwarded-method", "x-original-method"])
                    .or_else(|| Some(self.head.method.as_str().into())),
                "path" => self
                    .forwarded(&["x-forwarded-uri", "x-original-uri", "x-original-url"])
                    .or_else(|| self.below.map(Cow::Borrowed)),
                "host" => self
                    .forwarded(&["x-forwarded-host"])
                    .or_else(|| Some(self.head.uri.authority()?.as_str().into()))
                    .or_else(|| self.lines("host").next_back()),
                _ => None,
            };
            let header = field.strip_prefix("header.").map(|name| self.lines(name));
            single.into_iter().chain(header.into_iter().flatten())
        })
    }

    fn ip(&self, policy: &Policy) -> Option<String> {
        let peer = self.peer?.to_canonical();
        let header = policy
            .rules()
            .client_ip_header
            .as_deref()
            .unwrap_or("x-forwarded-for");
        let lines = self.lines(header).filter(|_| self.is_trusted(peer));
        client_address(header, lines, |hop| self.is_trusted(hop)).or_else(|| Some(peer.to_string()))
    }

    /// The first of these headers that a trusted proxy set. Its last line is the nearest proxy's.
    fn forwarded(&self, names: &[&str]) -> Option<Cow<'r, str>> {
        self.peer.filter(|peer| self.is_trusted(*peer))?;
        let mut values = names.iter().filter_map(|name| self.lines(name).next_back());
        values.find(|value| !value.is_empty())
    }

    fn is_trusted(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.trusted
            .iter()
            .any(|network| network.contains(&address))
    }

    fn lines(&self, name: &str) -> impl DoubleEndedIterator<Item = Cow<'r, str>> + use<'r> {
        self.head
            .headers
            .get_all(name)
            .into_iter()
            .map(|line| header_text(line.as_bytes()))
    }
}
