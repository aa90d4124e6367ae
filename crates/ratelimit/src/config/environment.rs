//! Finds the nodes' QUIC addresses from `TOLLGATE_URL`, which lists their HTTP URLs.

use std::{
    env,
    net::{SocketAddr, ToSocketAddrs as _},
};

use tracing::warn;

use super::ConfigError;

#[expect(
    clippy::disallowed_methods,
    reason = "the caller asks for the environment"
)]
pub(super) fn servers() -> Result<Vec<SocketAddr>, ConfigError> {
    let urls = env::var("TOLLGATE_URL")
        .ok()
        .filter(|it| !it.trim().is_empty());
    resolve(urls.as_deref().unwrap_or("http://127.0.0.1:7600"))
}

/// Leaves out a name that does not resolve, because a stopped container has no address.
fn resolve(urls: &str) -> Result<Vec<SocketAddr>, ConfigError> {
    let (mut servers, mut failure) = (Vec::new(), ConfigError::Servers);
    for url in urls.split([',', ' ', '\n']).filter(|url| !url.is_empty()) {
        let error = |reason: String| ConfigError::Url {
            url: url.to_owned(),
            reason,
        };
        let address =
            quic_address(url).ok_or_else(|| error("expected http://HOST:PORT".to_owned()))?;
        match address.to_socket_addrs() {
            Ok(found) => servers.extend(found),
            Err(cause) => {
                failure = error(cause.to_string());
                warn!(target: "tollgate_client::config", error = %failure, "leaving out a node");
            }
        }
    }
    match servers.is_empty() {
        true => Err(failure),
        false => Ok(servers),
    }
}

fn quic_address(url: &str) -> Option<(&str, u16)> {
    let rest = url
        .strip_prefix("http://")
        .or_else(|| url.strip_prefix("https://"))?;
    let (host, port) = rest.trim_end_matches('/').rsplit_once(':')?;
    Some((
        host.trim_matches(['[', ']']),
        port.parse::<u16>().ok()?.checked_add(1)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::resolve;

    #[test]
    fn each_url_gives_the_next_port_of_its_host() {
        let servers = resolve("http://127.0.0.1:7600, https://[::1]:7610/,").unwrap();
        assert_eq!(format!("{servers:?}"), "[127.0.0.1:7601, [::1]:7611]");
        for url in ["unix:///run/http.sock", "http://node", "127.0.0.1:7600"] {
            let error = resolve(&format!("http://127.0.0.1:7600,{url}")).unwrap_err();
            assert!(error.to_string().contains(url), "{error}");
        }
    }
}
