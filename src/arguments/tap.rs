//! The arguments of `tollgate tap`.

use std::{num::NonZeroU64, time::Duration};

use clap::Args;
use http::{HeaderName, HeaderValue, header::USER_AGENT};
use reqwest::Url;

use super::{ConnectionArguments, pair_or_address, parse_duration};

#[derive(Debug, Args)]
pub(crate) struct TapArguments {
    /// Show only the checks with this attribute or policy, such as path=/login or policy=api
    #[arg(value_name = "NAME=VALUE", value_parser = pair_or_address)]
    pub(crate) filters: Vec<(String, String)>,
    /// Send three GET requests to this URL of your site; exit with 1 unless a limit applies once to each
    #[arg(long, value_name = "URL", value_parser = site_url, conflicts_with_all = ["count", "duration"])]
    pub(crate) request: Option<Url>,
    /// Add a header to those requests, such as 'X-Api-Key: test'
    #[arg(long = "header", value_name = "NAME:VALUE", value_parser = header, requires = "request")]
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    /// Stop after this many checks
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<NonZeroU64>,
    /// Stop after this long, such as 30s
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) duration: Option<Duration>,
    /// Print a line of JSON for each check instead of text
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

fn site_url(text: &str) -> Result<Url, &'static str> {
    let url = Url::parse(text).ok();
    url.filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or("expected a URL that starts with http:// or https://")
}

fn header(text: &str) -> Result<(HeaderName, HeaderValue), &'static str> {
    let parsed = text.split_once(':').and_then(|(name, value)| {
        let value = HeaderValue::from_bytes(value.trim().as_bytes());
        Some((name.parse().ok()?, value.ok()?))
    });
    match parsed.ok_or("expected NAME:VALUE")? {
        (name, _) if name == USER_AGENT => {
            Err("the command recognises its requests by their own User-Agent")
        }
        header => Ok(header),
    }
}
