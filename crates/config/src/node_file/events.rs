//! The `[events]` table of `node.toml`.

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use reqwest::Url;
use ring::hmac;
use serde::Deserialize;
use toml::Spanned;

use crate::{
    error::ConfigError,
    raw::{Span, Whole},
    source::{Source, read_text},
};

const DISK_MB: RangeInclusive<u64> = 1..=1 << 16;
const DEFAULT_DISK_MB: u64 = 1_024;
const MINUTE_MS: u64 = 60_000;
/// The lengths that the Standard Webhooks specification allows.
const SECRET_BYTES: RangeInclusive<usize> = 24..=64;
const MAX_SECRETS: usize = 8;

#[derive(Clone, Debug)]
pub struct EventSettings {
    pub file: Option<EventFile>,
    pub webhook: Option<WebhookSettings>,
    /// The cap on the files, and separately on the spool.
    pub max_disk_bytes: u64,
    /// Divides a minute, so that no interval spans two days.
    pub usage_interval_ms: u64,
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
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawEvents {
    file: Option<String>,
    webhook: Option<Spanned<String>>,
    webhook_secret_file: Option<Spanned<String>>,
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
        let millis = interval.map_or(MINUTE_MS, |it| it.get_ref().0.ceil_millis());
        if let Some(raw) = interval.filter(|_| millis < 1000 || !MINUTE_MS.is_multiple_of(millis)) {
            let right = "expected a duration from 1s to 1m that divides a minute, such as \"10s\"";
            return Err(source.mistake(&raw.span(), "events.usage_interval", "is invalid", right));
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
        Ok(Some(WebhookSettings { url, keys }))
    }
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
