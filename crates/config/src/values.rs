//! Parsers for the values that can come from a flag, an environment variable or `node.toml`.

use std::{
    net::{IpAddr, SocketAddr},
    str::FromStr,
    time::Duration,
};

use thiserror::Error;
use tollgate_api::duration;
use tollgate_cluster::Zone;
use tollgate_limit::{Nanos, NodeId};
use tollgate_node::Seed;

/// The QUIC port of a seed that names none.
const DEFAULT_PORT: u16 = 7601;
/// Below the five minutes after which a node starts without a fresh DNS response.
const MAX_DNS_TTL: Duration = Duration::from_secs(240);

/// The address that a node advertises to its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advertised {
    ip: IpAddr,
    /// Defaults to the port that the node listens on.
    port: Option<u16>,
}

impl Advertised {
    /// The advertised address of a socket that is bound to `listen`.
    pub(super) fn of(self, listen: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.ip, self.port.unwrap_or_else(|| listen.port()))
    }
}

/// The text is not an address that peers can connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotReachable;

impl FromStr for Advertised {
    type Err = NotReachable;

    fn from_str(text: &str) -> Result<Self, NotReachable> {
        let with_port = text.parse::<SocketAddr>().map(|address| Self {
            ip: address.ip(),
            port: Some(address.port()),
        });
        let advertised = with_port.or_else(|_error| text.parse().map(|ip| Self { ip, port: None }));
        let advertised = advertised
            .ok()
            .filter(|it| !it.ip.is_unspecified() && it.port != Some(0));
        advertised.ok_or(NotReachable)
    }
}

/// A value that cannot be parsed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{wrong}; {right}")]
pub struct ValueError {
    pub(super) wrong: String,
    pub(super) right: &'static str,
}

pub fn node_id(text: &str) -> Result<NodeId, ValueError> {
    NodeId::new(text).ok_or_else(|| ValueError {
        wrong: format!("{text:?} is not a node id"),
        right: "expected 1 to 64 characters of A-Z, a-z, 0-9, '.', '_' and '-'",
    })
}

pub fn zone(text: &str) -> Result<Zone, ValueError> {
    Zone::new(text.trim()).ok_or_else(|| ValueError {
        wrong: format!("{text:?} is not a zone"),
        right: "expected 1 to 253 printable ASCII characters without spaces, such as \"eu-west-1a\"",
    })
}

pub(crate) const MAX_WORKERS: u8 = 64;

/// Kubernetes passes a host's number of CPUs, which may be more than a node can use.
pub(crate) fn workers(text: &str) -> Result<u8, ValueError> {
    let count = text.trim().parse::<u32>().ok().filter(|count| *count > 0);
    let count = count.ok_or_else(|| ValueError {
        wrong: format!("{text:?} is not a number of threads"),
        right: "expected a whole number, at least 1",
    })?;
    Ok(u8::try_from(count).map_or(MAX_WORKERS, |count| count.min(MAX_WORKERS)))
}

pub fn dns_ttl(text: &str) -> Result<Duration, ValueError> {
    let ttl = duration::parse(text.trim()).ok().map(Duration::from);
    ttl.filter(|ttl| *ttl <= MAX_DNS_TTL)
        .ok_or_else(|| ValueError {
            wrong: format!("{text:?} is not a DNS cache time"),
            right: "expected a duration of at most \"4m\", such as \"30s\"",
        })
}

/// Zero stands for `off`.
pub(crate) fn history(text: &str) -> Result<Nanos, ValueError> {
    const HOUR_MS: u64 = 3_600_000;
    if text == "off" {
        return Ok(Nanos::ZERO);
    }
    let length = duration::parse(text).ok();
    length
        .filter(|length| (HOUR_MS..=31 * 24 * HOUR_MS).contains(&length.ceil_millis()))
        .ok_or_else(|| ValueError {
            wrong: format!("{text:?} is not a length of the history"),
            right: "expected a duration from \"1h\" to \"31d\", or \"off\"",
        })
}

pub fn listen(text: &str) -> Result<SocketAddr, ValueError> {
    let address = text.parse::<SocketAddr>().ok();
    address
        .filter(|address| address.port() != 0)
        .ok_or_else(|| ValueError {
            wrong: format!("{text:?} is not an address"),
            right: "expected an IP address and a port, such as \"127.0.0.1:7600\" or \"[::]:7600\"",
        })
}

pub fn advertised(text: &str) -> Result<Advertised, ValueError> {
    text.parse().map_err(|NotReachable| ValueError {
        wrong: format!("{text:?} is not an address that peers can reach"),
        right: "expected an IP address with an optional port, such as \"10.0.0.1\" or \"10.0.0.1:7601\"",
    })
}

/// Parses `HOST[:PORT]`.
pub fn seed(text: &str) -> Result<Seed, ValueError> {
    parse_seed(text.trim()).ok_or_else(|| ValueError {
        wrong: format!("{text:?} is not a host"),
        right: "expected a name or IP address with an optional port, such as \"node1\" or \"10.0.0.1:7601\"",
    })
}

fn parse_seed(text: &str) -> Option<Seed> {
    let bare = text.strip_circumfix('[', ']');
    let without_port = bare
        .unwrap_or(text)
        .parse()
        .map(|ip: IpAddr| SocketAddr::new(ip, DEFAULT_PORT));
    if let Ok(address) = without_port.or_else(|_error| text.parse()) {
        let is_reachable = address.port() != 0 && !address.ip().is_unspecified();
        return is_reachable.then_some(Seed::Address(address));
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0)?),
        None => (text, DEFAULT_PORT),
    };
    // Accept the spelling of `seeds` in node.toml as well.
    let host = host.trim_prefix("dns:");
    let is_name = host.len() <= 254
        && host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        && host.bytes().any(|byte| byte.is_ascii_alphabetic());
    is_name.then(|| Seed::Name {
        host: host.to_owned(),
        port,
    })
}

pub(super) const LOG_FILTER_FORM: &str = "expected \"off\", \"error\", \"warn\", \"info\", \"debug\", \"trace\", or directives \
         such as \"info,tollgate_node=debug\"";
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Validates a log filter: a level, or directives such as `info,tollgate_node=debug`.
///
/// `EnvFilter` takes a bare word for a target, so a mistyped level would silence the log. Here a bare word
/// must be a level.
pub(super) fn check_log_filter(text: &str) -> Result<(), String> {
    for directive in text.split(',') {
        let (target, level) = directive.rsplit_once('=').unwrap_or(("-", directive));
        let is_level = LEVELS.iter().any(|name| name.eq_ignore_ascii_case(level));
        if target.is_empty() || !is_level {
            return Err(format!("{directive:?} is not a log level"));
        }
    }
    #[cfg(feature = "log-filter")]
    if let Err(error) = text.parse::<tracing_subscriber::EnvFilter>() {
        return Err(format!("{text:?} is not a log level: {error}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tollgate_node::Seed;

    use super::{check_log_filter, seed};

    #[test]
    fn a_large_host_gets_the_most_workers() {
        let parsed = ["1", "64", "96", "384", "0", "2.5"].map(|text| super::workers(text).ok());
        assert_eq!(parsed, [Some(1), Some(64), Some(64), Some(64), None, None]);
    }

    #[test]
    fn a_seed_is_a_host_with_an_optional_port() {
        let address = |text: &str| Seed::Address(text.parse().unwrap());
        let name = |port| Seed::Name {
            host: "n1.example".to_owned(),
            port,
        };
        for (text, expected) in [
            ("10.0.0.1", address("10.0.0.1:7601")),
            (" 10.0.0.1:9", address("10.0.0.1:9")),
            ("fd00::1", address("[fd00::1]:7601")),
            ("[fd00::1]", address("[fd00::1]:7601")),
            ("[fd00::1]:9", address("[fd00::1]:9")),
            ("n1.example", name(7601)),
            ("n1.example:9", name(9)),
            ("dns:n1.example:9", name(9)),
        ] {
            assert_eq!(seed(text), Ok(expected));
        }
        for text in [
            "",
            ":9",
            "a:",
            "a:0",
            "a:65536",
            "a b",
            "http://a:9",
            "10.0.0.256",
            "0.0.0.0",
            "10.0.0.1:0",
        ] {
            assert!(seed(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_log_filter_may_have_levels_and_targets() {
        for text in [
            "off",
            "trace",
            "warn,tollgate_node=debug",
            "INFO",
            "info,tollgate_api=off",
        ] {
            assert_eq!(check_log_filter(text), Ok(()), "{text}");
        }
    }

    #[test]
    fn a_bare_word_in_a_log_filter_must_be_a_level() {
        for text in [
            "",
            "loud",
            "info,loud",
            "info,",
            "info, tollgate_api=off",
            "tollgate_node",
            "tollgate_node=loud",
            "=debug",
            "a=b=debug",
        ] {
            assert!(check_log_filter(text).is_err(), "{text}");
        }
    }
}
