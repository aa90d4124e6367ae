//! Validates the individual fields of `node.toml` and applies their defaults.

use std::{net::SocketAddr, time::Duration};

use tollgate_limit::NodeId;
use tollgate_node::{Clients, Seed};
use toml::Spanned;

use super::{
    LogFormat, LogSettings,
    raw::{RawLog, RawTraces},
};
#[cfg(feature = "http-client")]
use crate::http_client::{NodeUrl, URL_FORM, UrlError};
use crate::{
    DEFAULTS,
    error::ConfigError,
    raw::{Span, Whole},
    source::Source,
    values::{self, LOG_FILTER_FORM},
};

/// The most seeds of a node.
const MAX_SEEDS: usize = 64;
/// The most memory for counters, in MiB: one TiB.
const MAX_MEMORY_MB: u64 = 1 << 20;
/// The smallest `max_connection_age`.
const MIN_CONNECTION_AGE: Duration = Duration::from_secs(1);
/// The largest value of a field in milliseconds.
const MAX_DEADLINE_MS: u64 = 60_000;
const NAME_FORM: &str = "expected 1 to 64 characters of A-Z, a-z, 0-9, '.', '_' and '-'";
const ADDRESS_FORM: &str =
    "expected an IP address and a port, such as \"127.0.0.1:7601\" or \"[::1]:7601\"";

pub(super) fn node_id(
    source: &Source,
    raw: Option<&Spanned<String>>,
) -> Result<Option<NodeId>, ConfigError> {
    let Some(name) = raw else {
        return Ok(None);
    };
    let Some(node) = NodeId::new(name.get_ref()) else {
        let wrong = format!("{:?} is not a node id", name.get_ref());
        return Err(source.mistake(&name.span(), "node_id", wrong, NAME_FORM));
    };
    Ok(Some(node))
}

pub(super) fn address(
    source: &Source,
    raw: Option<&Spanned<String>>,
    field: &str,
    default: &str,
) -> Result<SocketAddr, ConfigError> {
    let (text, span) = raw.map_or((default, 0..0), |text| {
        (text.get_ref().as_str(), text.span())
    });
    let parsed = text
        .parse::<SocketAddr>()
        .ok()
        .filter(|address| address.port() != 0);
    parsed.ok_or_else(|| {
        source.mistake(
            &span,
            field,
            format!("{text:?} is not an address"),
            ADDRESS_FORM,
        )
    })
}

pub(super) fn advertised(
    source: &Source,
    raw: &Spanned<String>,
) -> Result<SocketAddr, ConfigError> {
    let advertised = address(source, Some(raw), "quic.advertise", "")?;
    if advertised.ip().is_unspecified() {
        let right = "set it to the address that peers use to connect to this node";
        let wrong = format!("{} cannot be reached by the other nodes", advertised.ip());
        return Err(source.mistake(&raw.span(), "quic.advertise", wrong, right));
    }
    Ok(advertised)
}

pub(super) fn joined(seeds: &[Seed]) -> Result<Vec<Seed>, ConfigError> {
    if seeds.len() > MAX_SEEDS {
        return Err(ConfigError::Environment {
            name: "--join or TOLLGATE_JOIN",
            wrong: "too many hosts".to_owned(),
            right: format!("the maximum is {MAX_SEEDS}"),
        });
    }
    Ok(seeds.to_vec())
}

pub(super) fn seeds(source: &Source, raw: &[Spanned<String>]) -> Result<Vec<Seed>, ConfigError> {
    if let Some(extra) = raw.get(MAX_SEEDS) {
        let right = format!("the maximum is {MAX_SEEDS}");
        return Err(source.mistake(&extra.span(), "seeds", "too many seeds", right));
    }
    raw.iter().map(|seed| self::seed(source, seed)).collect()
}

fn seed(source: &Source, raw: &Spanned<String>) -> Result<Seed, ConfigError> {
    let text = raw.get_ref();
    let parsed = match text.strip_prefix("dns:") {
        Some(name) => name.rsplit_once(':').and_then(|(host, port)| {
            let port = port.parse().ok().filter(|port| *port != 0)?;
            (!host.is_empty()).then(|| Seed::Name {
                host: host.to_owned(),
                port,
            })
        }),
        None => text.parse().ok().map(Seed::Address),
    };
    parsed.ok_or_else(|| {
        let right = "expected an address such as \"10.0.0.1:7601\" or \"dns:host:7601\"";
        source.mistake(
            &raw.span(),
            "seeds",
            format!("{text:?} is not a seed"),
            right,
        )
    })
}

pub(super) fn clients(
    source: &Source,
    raw: Option<&Spanned<String>>,
) -> Result<Clients, ConfigError> {
    match raw.map(|text| (text.get_ref().as_str(), text.span())) {
        None | Some(("certificate", _)) => Ok(Clients::Certificate),
        Some(("off", _)) => Ok(Clients::Off),
        Some(("open", _)) => Ok(Clients::Open),
        Some((other, span)) => {
            let right = "expected \"off\", \"certificate\" or \"open\"";
            Err(source.mistake(
                &span,
                "quic.clients",
                format!("unknown value {other:?}"),
                right,
            ))
        }
    }
}

pub(super) fn log_settings(
    source: &Source,
    raw: Option<&RawLog>,
) -> Result<LogSettings, ConfigError> {
    let format = match raw
        .and_then(|table| table.format.as_ref())
        .map(|text| (text.get_ref().as_str(), text.span()))
    {
        None | Some(("text", _)) => LogFormat::Text,
        Some(("json", _)) => LogFormat::Json,
        Some((other, span)) => {
            let right = "expected \"text\" or \"json\"";
            let wrong = format!("unknown log format {other:?}");
            return Err(source.mistake(&span, "log.format", wrong, right));
        }
    };
    let level = raw.and_then(|table| table.level.as_ref());
    if let Some(level) = level {
        values::check_log_filter(level.get_ref())
            .map_err(|wrong| source.mistake(&level.span(), "log.level", wrong, LOG_FILTER_FORM))?;
    }
    Ok(LogSettings {
        format,
        level: level
            .map_or(DEFAULTS.log_level, |level| level.get_ref())
            .to_owned(),
    })
}

#[cfg(feature = "http-client")]
pub(super) fn collector(
    source: &Source,
    raw: Option<&RawTraces>,
) -> Result<Option<NodeUrl>, ConfigError> {
    let Some(RawTraces { collector }) = raw else {
        return Ok(None);
    };
    let parsed = collector.get_ref().parse::<NodeUrl>();
    parsed.map(Some).map_err(|UrlError| {
        let wrong = format!("{:?} is not a collector URL", collector.get_ref());
        let right = format!("{URL_FORM}, such as http://127.0.0.1:4318");
        source.mistake(&collector.span(), "traces.collector", wrong, right)
    })
}

pub(super) fn weight(source: &Source, raw: Option<&Spanned<Whole>>) -> Result<u8, ConfigError> {
    raw.map_or(Ok(DEFAULTS.weight), |raw| {
        one_to(u8::MAX, source, "weight", raw)
    })
}

pub(super) fn workers(source: &Source, raw: Option<&Spanned<Whole>>) -> Result<u8, ConfigError> {
    raw.map_or(Ok(1), |raw| {
        one_to(values::MAX_WORKERS, source, "workers", raw)
    })
}

pub(super) fn min_members(
    source: &Source,
    raw: Option<&Spanned<Whole>>,
) -> Result<Option<usize>, ConfigError> {
    const MAX: usize = 1000;
    raw.map(|raw| one_to(MAX, source, "min_members", raw))
        .transpose()
}

fn one_to<N>(max: N, source: &Source, key: &str, raw: &Spanned<Whole>) -> Result<N, ConfigError>
where
    N: TryFrom<u64> + PartialOrd + std::fmt::Display,
{
    let number = raw.get_ref().0;
    let valid = N::try_from(number)
        .ok()
        .filter(|value| number > 0 && *value <= max);
    valid.ok_or_else(|| {
        let right = format!("expected a whole number from 1 to {max}");
        source.mistake(&raw.span(), key, format!("{number} is out of range"), right)
    })
}

pub(super) fn max_memory_bytes(
    source: &Source,
    raw: Option<&Spanned<Whole>>,
) -> Result<u64, ConfigError> {
    let megabytes = raw.map(|raw| one_to(MAX_MEMORY_MB, source, "max_memory_mb", raw));
    Ok(megabytes.unwrap_or(Ok(DEFAULTS.max_memory_mb))? << 20)
}

pub(super) fn millis(
    source: &Source,
    raw: Option<&Spanned<Whole>>,
    field: &str,
    default: u64,
) -> Result<Duration, ConfigError> {
    raw.map_or(Ok(default), |raw| {
        one_to(MAX_DEADLINE_MS, source, field, raw)
    })
    .map(Duration::from_millis)
}

pub(super) fn connection_age(
    source: &Source,
    raw: Option<&Spanned<Span>>,
    default: Duration,
) -> Result<Duration, ConfigError> {
    let Some(age) = raw else {
        return Ok(default);
    };
    let span = Duration::from(age.get_ref().0);
    if span >= MIN_CONNECTION_AGE {
        return Ok(span);
    }
    let wrong = format!("{} ms is too short", span.as_millis());
    Err(source.mistake(
        &age.span(),
        "max_connection_age",
        wrong,
        "the minimum is \"1s\"",
    ))
}
