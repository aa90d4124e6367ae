//! `require_token`: a listener that other hosts can reach starts only if its file says who may check.

use std::net::SocketAddr;

use tollgate_api::Role;
use toml::Spanned;

use super::raw::RawHttp;
use crate::{ConfigError, NodeOverrides, TokenFile, source::Source};

/// Whether HTTP checks need a token.
pub(super) fn of_http(
    source: &Source,
    raw: &RawHttp,
    overrides: &NodeOverrides,
    listen: SocketAddr,
    tokens: &[TokenFile],
) -> Result<bool, ConfigError> {
    let written = raw.require_token.as_ref();
    let Some(is_required) = overrides
        .require_token
        .or_else(|| written.map(|it| *it.get_ref()))
    else {
        return require_loopback("http", listen).map(|()| false);
    };
    if !is_required || tokens.iter().any(|it| it.grant.role != Role::Read) {
        return Ok(is_required);
    }
    let wrong = "no token may check";
    let right = "create one with `tollgate keygen --out FILE`, and set http.service_token_file in node.toml";
    Err(
        match written.filter(|_| overrides.require_token.is_none()) {
            Some(setting) => source.mistake(&setting.span(), "http.require_token", wrong, right),
            None => ConfigError::Environment {
                name: "--require-token",
                wrong: wrong.to_owned(),
                right: right.to_owned(),
            },
        },
    )
}

/// The settings of `[grpc]` or `[redis]` that decide who may call.
pub(super) struct Access<'a> {
    pub(super) table: &'static str,
    pub(super) listen: Option<SocketAddr>,
    pub(super) require_token: Option<&'a Spanned<bool>>,
    pub(super) has_token: bool,
    pub(super) has_authority: bool,
}

impl Access<'_> {
    /// These protocols require every credential that is configured, so they need no setting beside one.
    pub(super) fn validate(&self, source: &Source) -> Result<(), ConfigError> {
        let table = self.table;
        let Some(setting) = self.require_token else {
            let open = self
                .listen
                .filter(|_| !self.has_token && !self.has_authority);
            return open.map_or(Ok(()), |listen| require_loopback(table, listen));
        };
        let (wrong, right) = match (*setting.get_ref(), self.has_token) {
            (true, false) => ("no token may check", format!("set {table}.token_file")),
            (false, true) => ("contradicts token_file", "remove one of the two".to_owned()),
            (true, true) | (false, false) => return Ok(()),
        };
        Err(source.mistake(
            &setting.span(),
            &format!("{table}.require_token"),
            wrong,
            right,
        ))
    }
}

fn require_loopback(table: &'static str, address: SocketAddr) -> Result<(), ConfigError> {
    match address.ip().to_canonical().is_loopback() {
        true => Ok(()),
        false => Err(ConfigError::OpenListener { table, address }),
    }
}
