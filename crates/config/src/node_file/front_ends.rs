//! The `[http]`, `[grpc]`, `[redis]` and `[envoy]` tables of `node.toml`.

use std::{
    net::{IpAddr, SocketAddr},
    os::unix,
    path::{Path, PathBuf},
    time::Duration,
};

use http::{HeaderName, HeaderValue};
use ipnet::IpNet;
use rustls::pki_types::ServerName;
use tollgate_api::{HeaderNames, Token};
use toml::Spanned;

use super::{
    fields,
    raw::{ChargeRefused, RawEnvoy, RawGrpc, RawNode, RawRedis},
    require_token::{self, Access},
    tokens,
};
use crate::{
    DEFAULTS, ListenerTokens, NodeOverrides,
    error::ConfigError,
    source::{Source, read_lossy},
    token_file::preferred,
};

/// Read and write access for the owner and the group.
const DEFAULT_SOCKET_MODE: u32 = 0o660;

/// The most networks of trusted proxies.
const MAX_TRUSTED_PROXIES: usize = 256;

/// The default of envoyproxy/ratelimit.
const DEFAULT_GRPC_CONNECTION_AGE: Duration = Duration::from_secs(24 * 3600);

/// The HTTP listener.
#[derive(Clone, Debug)]
pub struct HttpSettings {
    /// The listen address.
    pub listen: SocketAddr,
    /// The address that the node advertises to other members.
    pub advertise: SocketAddr,
    /// An additional unix socket.
    pub socket: Option<SocketSettings>,
    /// The token for the operator endpoints.
    pub token: Option<Token>,
    /// The proxies whose forwarded client addresses are trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// The longest delay of a check with `?wait=true`.
    pub max_wait: Duration,
}

/// Where a protocol listens. With neither address, it is off.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// The TCP address.
    pub listen: Option<SocketAddr>,
    /// The unix socket.
    pub socket: Option<SocketSettings>,
}

/// A unix socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketSettings {
    /// A path that fits a socket address.
    pub path: PathBuf,
    /// The file's permission bits.
    pub mode: u32,
}

/// The gRPC listener.
#[derive(Clone, Debug)]
pub struct GrpcSettings {
    /// Where it listens.
    pub addresses: Addresses,
    /// Where other machines reach it.
    pub advertise: Option<SocketAddr>,
    /// The token that callers must present.
    pub token: Option<Token>,
    /// TLS for TCP connections.
    pub tls: Option<GrpcTlsFiles>,
}

/// The PEM files of a listener: gRPC, HTTP or Redis.
#[derive(Clone, Debug)]
pub struct GrpcTlsFiles {
    /// The server's certificate chain.
    pub certificate: PathBuf,
    /// The server's private key.
    pub key: PathBuf,
    /// The CA of the client certificates, which are then required.
    pub authority: Option<PathBuf>,
}

/// The Redis listener.
#[derive(Clone, Debug)]
pub struct RedisSettings {
    /// Where it listens.
    pub addresses: Addresses,
    /// The password that callers must present.
    pub token: Option<Token>,
}

/// Envoy's rate limit service.
#[derive(Clone, Debug)]
pub struct EnvoySettings {
    /// The folder of YAML files.
    pub config: PathBuf,
    /// Which counters a refused request is charged to.
    pub charge_refused: ChargeRefused,
    /// Whether a domain may span several files.
    pub merge_domains: bool,
    /// Whether responses carry `dynamic_metadata`.
    pub metadata: bool,
}

/// Further settings of the front ends.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct FrontEndOptions {
    /// The token that may reserve, settle, refund, report and hold permits.
    pub service_token: Option<Token>,
    pub http_tokens: ListenerTokens,
    pub grpc_tokens: ListenerTokens,
    pub redis_tokens: ListenerTokens,
    /// Whether HTTP checks need a token.
    pub require_token: bool,
    /// Whether those that arrive at a loopback address are exempt.
    pub open_on_loopback: bool,
    /// Whether local callers may make an operator's changes without a token.
    pub trusts_local_operators: bool,
    /// Set by [`generated_token::provide`](crate::generated_token::provide).
    pub token_hint: Option<HeaderValue>,
    /// Whether packages may withdraw checks through an HTTP proxy.
    pub proxy_passes_close: bool,
    /// A gRPC client's certificate must have one of these names. Empty admits every name.
    pub grpc_client_names: Vec<String>,
    /// How long a gRPC connection is used before its client must reconnect.
    pub grpc_connection_age: Duration,
    /// Whether Envoy's service counts requests but refuses none.
    pub envoy_shadow_mode: bool,
    /// The fraction of an Envoy limit above which hits count as near it.
    pub envoy_near_limit_ratio: Option<f64>,
    /// The rate limit headers of Envoy's responses, if they are on.
    pub envoy_headers: Option<HeaderNames>,
    pub http_tls: Option<GrpcTlsFiles>,
    pub redis_tls: Option<GrpcTlsFiles>,
}

pub(super) fn options(
    source: &Source,
    raw: &RawNode,
    overrides: &NodeOverrides,
    http: &HttpSettings,
    grpc: &GrpcSettings,
    redis: &RedisSettings,
) -> Result<FrontEndOptions, ConfigError> {
    let (path, field) = (
        raw.http.service_token_file.as_ref(),
        "http.service_token_file",
    );
    let service_token = token(source, path, field)?;
    if let Some(path) = path
        && service_token == http.token
    {
        let right = "create a separate token for services";
        return Err(source.mistake(&path.span(), field, "holds the operator token", right));
    }
    let (age, envoy) = (raw.grpc.max_connection_age.as_ref(), raw.envoy.as_ref());
    let ratio = envoy.and_then(|envoy| envoy.near_limit_ratio.as_ref());
    if let Some(ratio) = ratio.filter(|ratio| !(0.0..=1.0).contains(ratio.get_ref())) {
        let wrong = format!("{} is out of range", ratio.get_ref());
        let right = "expected a number from 0 to 1";
        return Err(source.mistake(&ratio.span(), "envoy.near_limit_ratio", wrong, right));
    }
    let loaded = [http.token.clone(), service_token.clone()];
    let files = tokens::files(source, &raw.http, overrides, loaded)?;
    Ok(FrontEndOptions {
        require_token: require_token::of_http(source, &raw.http, overrides, http.listen, &files)?,
        open_on_loopback: raw.http.open_on_loopback,
        trusts_local_operators: overrides.is_dev,
        token_hint: None,
        http_tokens: ListenerTokens::new(files),
        grpc_tokens: tokens::single(
            source,
            "grpc",
            raw.grpc.token_file.as_ref(),
            grpc.token.clone(),
        ),
        redis_tokens: tokens::single(
            source,
            "redis",
            raw.redis.token_file.as_ref(),
            redis.token.clone(),
        ),
        proxy_passes_close: raw.http.proxy_passes_close,
        service_token,
        grpc_client_names: client_names(source, &raw.grpc)?,
        grpc_connection_age: fields::connection_age(source, age, DEFAULT_GRPC_CONNECTION_AGE)?,
        envoy_shadow_mode: envoy.is_some_and(|envoy| envoy.shadow_mode == Some(true)),
        envoy_near_limit_ratio: ratio.map(|ratio| *ratio.get_ref()),
        envoy_headers: envoy.map_or(Ok(None), |envoy| header_names(source, envoy))?,
        http_tls: tls(
            source,
            "http",
            [&raw.http.certificate, &raw.http.key, &raw.http.authority],
        )?,
        redis_tls: tls(
            source,
            "redis",
            [&raw.redis.certificate, &raw.redis.key, &raw.redis.authority],
        )?,
    })
}

fn client_names(source: &Source, raw: &RawGrpc) -> Result<Vec<String>, ConfigError> {
    const FIELD: &str = "grpc.client_names";
    let Some(names) = &raw.client_names else {
        return Ok(Vec::new());
    };
    if raw.authority.is_none() {
        let wrong = "has no effect without client certificates";
        return Err(source.mistake(&names.span(), FIELD, wrong, "set grpc.authority"));
    }
    if names.get_ref().is_empty() {
        let right = "list a name, or remove the setting to admit every certificate of the CA";
        return Err(source.mistake(&names.span(), FIELD, "is empty", right));
    }
    let validate = |name: &Spanned<String>| {
        let text = name.get_ref();
        if text.contains("://") || ServerName::try_from(text.as_str()).is_ok() {
            return Ok(text.clone());
        }
        let right = "expected a DNS name without `*`, an IP address or a URI";
        Err(source.mistake(
            &name.span(),
            FIELD,
            format!("{text:?} is not a name"),
            right,
        ))
    };
    names.get_ref().iter().map(validate).collect()
}

fn header_names(source: &Source, raw: &RawEnvoy) -> Result<Option<HeaderNames>, ConfigError> {
    let (mut names, is_on) = (HeaderNames::default(), raw.response_headers == Some(true));
    for (field, written, name) in [
        ("envoy.limit_header", &raw.limit_header, &mut names.limit),
        (
            "envoy.remaining_header",
            &raw.remaining_header,
            &mut names.remaining,
        ),
        ("envoy.reset_header", &raw.reset_header, &mut names.reset),
    ] {
        let Some(written) = written else { continue };
        let (text, span) = (written.get_ref(), written.span());
        if HeaderName::try_from(text).is_err() {
            let wrong = format!("{text:?} is not a header name");
            return Err(source.mistake(&span, field, wrong, "use letters, digits and `-`"));
        }
        if !is_on {
            let right = "set envoy.response_headers = true";
            return Err(source.mistake(&span, field, "has no effect", right));
        }
        *name = text.clone().into();
    }
    Ok(is_on.then_some(names))
}

pub(super) fn http(
    source: &Source,
    raw: &RawNode,
    overrides: &NodeOverrides,
    peer: SocketAddr,
) -> Result<HttpSettings, ConfigError> {
    let table = &raw.http;
    let listen = fields::address(
        source,
        table.listen.as_ref(),
        "http.listen",
        DEFAULTS.http_listen,
    )?;
    let listen = overrides.http.unwrap_or(listen);
    let advertise = match table.advertise.as_ref() {
        Some(_) => fields::address(source, table.advertise.as_ref(), "http.advertise", "")?,
        None => reachable_at(listen, peer),
    };
    let (path, mode) = (table.socket.as_ref(), table.socket_mode.as_ref());
    let max_wait = table.max_wait_ms.as_ref();
    Ok(HttpSettings {
        listen,
        advertise,
        socket: socket(source, "http", path, mode)?,
        token: match &overrides.token_file {
            _ if is_operator_revoked(source, raw, overrides) => None,
            Some(path) => Some(read_token(path, |reason| ConfigError::Secret {
                file: path.clone(),
                reason,
            })?),
            None => token(source, table.token_file.as_ref(), "http.token_file")?,
        },
        trusted_proxies: trusted_proxies(source, table.trusted_proxies.as_deref())?,
        max_wait: fields::millis(source, max_wait, "http.max_wait_ms", DEFAULTS.max_wait_ms)?,
    })
}

/// No check depends on the operator token, so a node also starts with its file emptied.
fn is_operator_revoked(source: &Source, raw: &RawNode, overrides: &NodeOverrides) -> bool {
    let in_file = || Some(source.resolve(raw.http.token_file.as_ref()?.get_ref()));
    let path = overrides.token_file.clone().or_else(in_file);
    path.is_some_and(|path| {
        path.is_file() && read_lossy(&path).is_ok_and(|it| it.trim().is_empty())
    })
}

pub(super) fn grpc(
    source: &Source,
    raw: &RawGrpc,
    peer: SocketAddr,
) -> Result<GrpcSettings, ConfigError> {
    let listen = address(source, raw.listen.as_ref(), "grpc.listen")?;
    let socket = socket(
        source,
        "grpc",
        raw.socket.as_ref(),
        raw.socket_mode.as_ref(),
    )?;
    let advertise = address(source, raw.advertise.as_ref(), "grpc.advertise")?;
    let access = Access {
        table: "grpc",
        listen,
        require_token: raw.require_token.as_ref(),
        has_token: raw.token_file.is_some(),
        has_authority: raw.authority.is_some(),
    };
    access.validate(source)?;
    Ok(GrpcSettings {
        addresses: Addresses { listen, socket },
        advertise: advertise.or_else(|| Some(reachable_at(listen?, peer))),
        token: token(source, raw.token_file.as_ref(), "grpc.token_file")?,
        tls: tls(source, "grpc", [&raw.certificate, &raw.key, &raw.authority])?,
    })
}

fn tls(
    source: &Source,
    table: &str,
    [certificate, key, authority]: [&Option<Spanned<String>>; 3],
) -> Result<Option<GrpcTlsFiles>, ConfigError> {
    let resolve = |path: &Spanned<String>| source.resolve(path.get_ref());
    let (field, value) = match (certificate, key, authority) {
        (None, None, None) => return Ok(None),
        (Some(certificate), Some(key), authority) => {
            return Ok(Some(GrpcTlsFiles {
                certificate: resolve(certificate),
                key: resolve(key),
                authority: authority.as_ref().map(resolve),
            }));
        }
        (Some(certificate), None, _) => ("certificate", certificate),
        (None, Some(key), _) => ("key", key),
        (None, None, Some(authority)) => ("authority", authority),
    };
    let field = format!("{table}.{field}");
    let right = format!("set both {table}.certificate and {table}.key");
    Err(source.mistake(&value.span(), &field, "incomplete TLS settings", right))
}

pub(super) fn redis(source: &Source, raw: &RawRedis) -> Result<RedisSettings, ConfigError> {
    let listen = address(source, raw.listen.as_ref(), "redis.listen")?;
    let access = Access {
        table: "redis",
        listen,
        require_token: raw.require_token.as_ref(),
        has_token: raw.token_file.is_some(),
        has_authority: raw.authority.is_some(),
    };
    access.validate(source)?;
    Ok(RedisSettings {
        addresses: Addresses {
            listen,
            socket: socket(
                source,
                "redis",
                raw.socket.as_ref(),
                raw.socket_mode.as_ref(),
            )?,
        },
        token: token(source, raw.token_file.as_ref(), "redis.token_file")?,
    })
}

pub(super) fn envoy(source: &Source, raw: &RawEnvoy) -> EnvoySettings {
    EnvoySettings {
        config: source.resolve(&raw.config),
        charge_refused: raw.charge_refused,
        merge_domains: raw.merge_domains,
        metadata: raw.metadata,
    }
}

fn address(
    source: &Source,
    raw: Option<&Spanned<String>>,
    field: &str,
) -> Result<Option<SocketAddr>, ConfigError> {
    raw.map(|_| fields::address(source, raw, field, ""))
        .transpose()
}

/// The `socket` and `socket_mode` of a table.
fn socket(
    source: &Source,
    table: &str,
    path: Option<&Spanned<String>>,
    mode: Option<&Spanned<String>>,
) -> Result<Option<SocketSettings>, ConfigError> {
    let mode = mode.map_or(Ok(DEFAULT_SOCKET_MODE), |mode| {
        socket_mode(source, table, mode)
    })?;
    let Some(written) = path else {
        return Ok(None);
    };
    let path = source.resolve(written.get_ref());
    let wrong = if written.get_ref().is_empty() || written.get_ref().contains('\0') {
        format!("{:?} is not a file path", written.get_ref())
    } else if unix::net::SocketAddr::from_pathname(&path).is_err() {
        format!("{path:?} is too long for a unix socket")
    } else {
        return Ok(Some(SocketSettings { path, mode }));
    };
    let right = "expected a path of at most 107 bytes (103 on macOS), including the folder";
    Err(source.mistake(&written.span(), &format!("{table}.socket"), wrong, right))
}

fn socket_mode(source: &Source, table: &str, raw: &Spanned<String>) -> Result<u32, ConfigError> {
    let text = raw.get_ref();
    match u32::from_str_radix(text, 8) {
        Ok(mode) if text.len() == 3 && !text.starts_with('+') => Ok(mode),
        Ok(_) | Err(_) => Err(source.mistake(
            &raw.span(),
            &format!("{table}.socket_mode"),
            format!("{text:?} is not a file mode"),
            "expected three octal digits, such as \"660\"",
        )),
    }
}

/// The address of a listener, with the peer address's IP in place of a wildcard.
const fn reachable_at(listen: SocketAddr, peer: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() {
        SocketAddr::new(peer.ip(), listen.port())
    } else {
        listen
    }
}

fn trusted_proxies(
    source: &Source,
    raw: Option<&[Spanned<String>]>,
) -> Result<Vec<IpNet>, ConfigError> {
    let Some(raw) = raw else {
        return Ok(DEFAULTS.trusted_proxies.to_vec());
    };
    if let Some(extra) = raw.get(MAX_TRUSTED_PROXIES) {
        let right = format!("the maximum is {MAX_TRUSTED_PROXIES}");
        let wrong = "too many networks";
        return Err(source.mistake(&extra.span(), "http.trusted_proxies", wrong, right));
    }
    let network = |text: &Spanned<String>| {
        let written = text.get_ref();
        let one = || written.parse().map(|address: IpAddr| address.into());
        let parsed = written.parse().or_else(|_error| one());
        // Host bits have no effect, and usually mean that the prefix length is wrong.
        match parsed {
            Ok(network) if IpNet::prefix_len(&network) == 0 => {
                let wrong = format!("{written:?} lets each visitor choose their own address");
                let right = "list only the networks of your proxies";
                Err(source.mistake(&text.span(), "http.trusted_proxies", wrong, right))
            }
            Ok(network) if network == IpNet::trunc(&network) => Ok(network),
            Ok(_) | Err(_) => {
                let wrong = format!("{written:?} is not a network");
                let right = "expected CIDR notation without host bits, such as \"10.0.0.0/8\" or \"::1/128\"";
                Err(source.mistake(&text.span(), "http.trusted_proxies", wrong, right))
            }
        }
    };
    raw.iter().map(network).collect()
}

fn token(
    source: &Source,
    path: Option<&Spanned<String>>,
    field: &str,
) -> Result<Option<Token>, ConfigError> {
    let Some(path) = path else {
        return Ok(None);
    };
    let invalid = |reason| source.mistake(&path.span(), field, reason, "");
    read_token(&source.resolve(path.get_ref()), invalid).map(Some)
}

fn read_token(
    path: &Path,
    invalid: impl FnOnce(String) -> ConfigError,
) -> Result<Token, ConfigError> {
    let text = read_lossy(path)?;
    // The watcher adds the token's other form.
    preferred(&text)
        .and_then(|token| Ok(Token::new(&token)?))
        .map_err(|error| invalid(error.to_string()))
}
