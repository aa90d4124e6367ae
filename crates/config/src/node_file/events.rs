//! The `[events]` table of `node.toml`.

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use http::HeaderValue;
use reqwest::Url;
use rustls::pki_types::CertificateDer;
use serde::Deserialize;
use tollgate_tls::hmac;
use toml::Spanned;

use super::raw::EventType;
use crate::{
    error::ConfigError,
    pem::Pem,
    raw::{Span, Whole},
    source::{Source, read_text},
    token_file::TokenFile,
};

const DISK_MB: RangeInclusive<u64> = 1..=1 << 16;
const DEFAULT_DISK_MB: u64 = 1_024;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 86_400_000;
/// The lengths that the Standard Webhooks specification allows.
const SECRET_BYTES: RangeInclusive<usize> = 24..=64;
const MAX_SECRETS: usize = 8;

#[derive(Clone, Debug)]
pub struct EventSettings {
    pub file: Option<EventFile>,
    pub webhook: Option<WebhookSettings>,
    /// The cap on the files, and separately on the spool.
    pub max_disk_bytes: u64,
    /// Divides a day.
    pub usage_interval_ms: u64,
}

impl EventSettings {
    /// Whether the file or the webhook takes usage. Otherwise it goes to a file in the data directory.
    pub fn directs_usage(&self) -> bool {
        let mut webhook = self.webhook.iter();
        self.file.is_some() || webhook.any(|it| it.types.contains(&EventType::Usage))
    }
}

#[derive(Clone, Debug)]
pub enum EventFile {
    Stdout,
    Path(PathBuf),
}

#[derive(Clone, Debug)]
pub struct WebhookSettings {
    pub url: Url,
    /// More than one during a rotation.
    pub keys: Vec<hmac::Key>,
    /// CAs to trust besides the usual ones.
    pub authorities: Vec<CertificateDer<'static>>,
    pub authorization: Option<HeaderValue>,
    pub types: Vec<EventType>,
    pub is_batched: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawEvents {
    file: Option<String>,
    webhook: Option<Spanned<String>>,
    webhook_secret_file: Option<Spanned<String>>,
    webhook_ca_file: Option<Spanned<String>>,
    webhook_token_file: Option<Spanned<String>>,
    webhook_types: Option<Spanned<Vec<EventType>>>,
    webhook_batch: Option<Spanned<bool>>,
    max_disk_mb: Option<Spanned<Whole>>,
    usage_interval: Option<Spanned<Span>>,
}

impl RawEvents {
    pub(super) fn validate(&self, source: &Source) -> Result<EventSettings, ConfigError> {
        let (disk, interval) = (self.max_disk_mb.as_ref(), self.usage_interval.as_ref());
        let megabytes = disk.map_or(DEFAULT_DISK_MB, |it| it.get_ref().0);
        if let Some(raw) = disk.filter(|_| !DISK_MB.contains(&megabytes)) {
            let wrong = format!("{megabytes} is out of range");
            let right = format!("expected {} to {}", DISK_MB.start(), DISK_MB.end());
            return Err(source.mistake(&raw.span(), "events.max_disk_mb", wrong, right));
        }
        let millis = interval.map_or(HOUR_MS, |it| it.get_ref().0.ceil_millis());
        if let Some(raw) = interval.filter(|_| millis < 1000 || !DAY_MS.is_multiple_of(millis)) {
            let right = "expected a duration from 1s to 1d that divides a day, such as \"1h\"";
            return Err(source.mistake(&raw.span(), "events.usage_interval", "is invalid", right));
        }
        let options = [
            self.webhook_ca_file.as_ref().map(Spanned::span),
            self.webhook_token_file.as_ref().map(Spanned::span),
            self.webhook_types.as_ref().map(Spanned::span),
            self.webhook_batch.as_ref().map(Spanned::span),
        ];
        if let Some(span) = options
            .iter()
            .flatten()
            .next()
            .filter(|_| self.webhook.is_none())
        {
            return Err(source.mistake(
                span,
                "events",
                "a setting is missing",
                "set `webhook` too",
            ));
        }
        if let Some(types) = self
            .webhook_types
            .as_ref()
            .filter(|types| types.get_ref().is_empty())
        {
            let right = "expected some of usage, threshold, cutoff, ban and audit";
            return Err(source.mistake(&types.span(), "events.webhook_types", "is empty", right));
        }
        Ok(EventSettings {
            file: self.file.as_deref().map(|path| match path {
                "-" => EventFile::Stdout,
                _ => EventFile::Path(source.resolve(path)),
            }),
            webhook: self.webhook(source).map_err(hide_value)?,
            max_disk_bytes: megabytes << 20,
            usage_interval_ms: millis,
        })
    }

    fn webhook(&self, source: &Source) -> Result<Option<WebhookSettings>, ConfigError> {
        let (text, secret) = match (&self.webhook, &self.webhook_secret_file) {
            (None, None) => return Ok(None),
            (Some(text), Some(secret)) => (text, secret),
            (Some(only), None) | (None, Some(only)) => {
                let right = "set both `webhook` and `webhook_secret_file`";
                return Err(source.mistake(&only.span(), "events", "a setting is missing", right));
            }
        };
        let url = Url::parse(text.get_ref()).ok();
        let Some(url) = url.filter(|it| matches!(it.scheme(), "http" | "https")) else {
            let right = "expected a URL that starts with https:// or http://";
            return Err(source.mistake(&text.span(), "events.webhook", "is invalid", right));
        };
        let keys = read_keys(&source.resolve(secret.get_ref()))?;
        let path = |file: &Spanned<String>| source.resolve(file.get_ref());
        let authorities = self
            .webhook_ca_file
            .as_ref()
            .map(|file| read_authorities(&path(file)));
        let authorization = self
            .webhook_token_file
            .as_ref()
            .map(|file| read_authorization(&path(file)));
        Ok(Some(WebhookSettings {
            url,
            keys,
            authorities: authorities.transpose()?.unwrap_or_default(),
            authorization: authorization.transpose()?,
            types: self
                .webhook_types
                .clone()
                .map_or_else(|| EventType::ALL.into(), Spanned::into_inner),
            is_batched: self.webhook_batch.clone().is_none_or(Spanned::into_inner),
        }))
    }
}

fn read_authorities(file: &Path) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    let pem = Pem::read(file, "events.webhook_ca_file".to_owned())?;
    // This names the cause of more mistakes than the HTTP client does.
    pem.roots()?;
    pem.certificates()
}

fn read_authorization(file: &Path) -> Result<HeaderValue, ConfigError> {
    let token = TokenFile::first_token(file)?;
    // A JSON object may hold further secrets, which the webhook must not get.
    let member = TokenFile::inner_token(&token).filter(|_| token.starts_with('{'));
    let token = member.unwrap_or(token);
    let value = HeaderValue::try_from(format!("Bearer {token}")).ok();
    let mut value = value
        .filter(|_| !token.is_empty())
        .ok_or_else(|| ConfigError::Secret {
            file: file.to_owned(),
            reason: "events.webhook_token_file: expected one token".to_owned(),
        })?;
    value.set_sensitive(true);
    Ok(value)
}

/// A webhook's URL often holds a secret.
fn hide_value(mut error: ConfigError) -> ConfigError {
    if let ConfigError::Mistake(mistake) = &mut error {
        let name = mistake
            .excerpt
            .chars()
            .take(mistake.column.saturating_sub(1));
        (mistake.excerpt, mistake.width) = (name.chain("***".chars()).collect(), 3);
    }
    error
}

fn read_keys(file: &Path) -> Result<Vec<hmac::Key>, ConfigError> {
    let key = |line: &str| {
        let encoded = line.trim_start_matches("whsec_").trim_end_matches('=');
        let bytes = STANDARD_NO_PAD.decode(encoded).ok();
        let bytes = bytes.filter(|it| SECRET_BYTES.contains(&it.len()))?;
        Some(hmac::Key::new(hmac::HMAC_SHA256, &bytes))
    };
    let text = read_text(file)?.replace('\u{feff}', "");
    let lines = text.split(['\n', '\r']).map(str::trim);
    let lines = lines.filter(|it| !it.is_empty() && !it.starts_with('#'));
    let keys: Option<Vec<_>> = lines.map(key).collect();
    let keys = keys.filter(|it| (1..=MAX_SECRETS).contains(&it.len()));
    keys.ok_or_else(|| ConfigError::Secret {
        file: file.to_owned(),
        reason: format!(
            "expected 1 to {MAX_SECRETS} webhook secrets, one on each line: `whsec_` and 24 to 64 bytes in \
             base64; create one with `echo whsec_$(openssl rand -base64 32)`"
        ),
    })
}
