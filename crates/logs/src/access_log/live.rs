//! Turns the rows of a growing log into reports of responses, for `tollgate follow`.
//!
//! A report can ban, so this reader is stricter than a backtest. It believes a forwarded address only behind a trusted
//! proxy, and it drops every row that an earlier run may have reported.

use std::{cmp, collections::BTreeMap, mem, net::IpAddr};

use ipnet::IpNet;
use jiff::{Timestamp, tz::TimeZone};
use serde::Deserialize;
use serde_json::json;
use thiserror::Error;
use tollgate_limit::{
    AttributeRules, Nanos, client_address, is_private, parse_address, parse_network,
};

use super::{
    fields::{Fault, TimeReader, parse_status},
    form::Form,
    line_parser::{Expected, LineParser},
    log_set::{LogError, LogOptions},
    names::{header_of, same_name},
    proxy_formats::{ends_as_traefik, is_truncated_haproxy_entry},
    record::{AUTHORIZATION, Record},
    template::Template,
    time::TimeFormat,
};
use crate::format::{format_duration, printable};

/// A node counts a response when it is reported, so a backlog would look like a burst.
const MAX_ROW_AGE: Nanos = Nanos::from_millis(60_000);
/// A row may be this old under any window, because many logs have only whole seconds.
const TOLERATED_ROW_AGE: Nanos = Nanos::from_millis(2_000);
/// The least time between two messages about one cause.
pub const MESSAGE_INTERVAL: Nanos = Nanos::from_millis(60_000);
const TRUNCATION_WARNING: &str = "HAProxy or syslog truncated a request, so a guesser can hide \
                                  its path; raise the limits as in \
                                  examples/public-site/haproxy.cfg";
/// The number of rows after which a missing attribute or a lone address is pointed out.
const SURVEYED_ROWS: u64 = 100;

/// The fields in which Caddy and Traefik log the connection's address, beside a client that they may take from a header.
const CADDY_PEER: &str = "request.remote_ip";
const TRAEFIK_PEER: &str = "ClientAddr";

/// What a policy counts: the member `responses` of `POST /v1/explain`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
pub struct CountedResponses {
    pub statuses: Vec<u16>,
    pub refusal_statuses: Vec<u16>,
    get_statuses: Vec<u16>,
    attributes: Vec<String>,
    key_attributes: Vec<String>,
    client_ip_header: String,
    #[serde(default)]
    trusted_proxies: Vec<String>,
    shortest_window_ms: Option<u64>,
}

impl CountedResponses {
    /// A backlog of half a window cannot double a key's count.
    fn max_row_age(&self) -> Nanos {
        self.shortest_window_ms.map_or(MAX_ROW_AGE, |window| {
            Nanos::from_millis(window / 2).clamp(TOLERATED_ROW_AGE, MAX_ROW_AGE)
        })
    }

    fn has_key_of_credentials(&self) -> bool {
        self.key_attributes
            .iter()
            .any(|name| name.eq_ignore_ascii_case(AUTHORIZATION))
    }
}

/// The report of one response.
#[derive(Debug)]
pub struct ResponseReport {
    /// The Unix time after which the row is too old to count.
    pub deadline: Nanos,
    pub client: String,
    /// For `POST /v1/check-request`.
    pub body: String,
}

/// Why a row that may count is not reported.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum DroppedRow {
    #[error("unreadable: {0}")]
    Unreadable(#[from] Fault),
    #[error(
        "logged before this command started; if it is new and its time has no zone, set TZ to the proxy's"
    )]
    BeforeStart,
    #[error(
        "logged over {} ago; unless the request took that long, see that the proxy does not buffer its log",
        format_duration(*.0)
    )]
    Old(Nanos),
    #[error("its time is in the future; if it has no zone, set TZ to the proxy's")]
    Future,
    #[error("no client address; if a field holds it, pass --field ip=FIELD")]
    NoClient,
    #[error(
        "it shows only a proxy's address; log X-Forwarded-For, or the policy's client_ip_header if it has one"
    )]
    OnlyProxy,
    #[error(
        "its address is in the node's http.trusted_proxies, and a proxy is never banned; \
         log the header that holds the client's address, and pass --trusted-proxies"
    )]
    TrustedProxy,
    #[error(
        "the log's server took its address from a header, but the proxy that sent it is not trusted; \
         list that proxy in the node's http.trusted_proxies and in --trusted-proxies"
    )]
    UntrustedProxy,
    #[error(
        "in Traefik's default log format, a visitor can forge rows and get any address banned; \
         set `accessLog.format: json`"
    )]
    Forgeable,
}

/// Reads one log, a line at a time.
#[derive(Debug)]
pub struct LiveLog {
    expected: Expected,
    /// Set by the first line that holds a response.
    parser: Option<LineParser>,
    rows: RowReader,
    /// Whether a line has had Traefik's default format, which does not escape a line break in the user name.
    is_forgeable: bool,
    next_truncation_warning: Nanos,
    warnings: Vec<String>,
}

/// The settings of a [`LiveLog`].
#[derive(Debug)]
pub struct LiveOptions {
    pub logs: LogOptions,
    pub time: Option<String>,
    pub time_format: Option<TimeFormat>,
    /// The Unix time before which rows are dropped.
    pub start: Nanos,
    /// The host's zone.
    pub zone: TimeZone,
}

#[derive(Debug)]
struct RowReader {
    options: LiveOptions,
    policy: String,
    counted: CountedResponses,
    /// The raw fields of the counted attributes.
    fields: Vec<String>,
    /// The proxies that the node trusts.
    node_proxies: Vec<IpNet>,
    survey: Survey,
}

/// What the first rows since a change of the policy lack.
#[derive(Debug, Default)]
struct Survey {
    rows: u64,
    unseen_attributes: Vec<String>,
    first_client: Option<String>,
    has_other_client: bool,
    ignored_headers: u64,
}

impl LiveLog {
    /// Fails if an option is invalid, or does not suit a live log.
    pub fn new(options: LiveOptions) -> Result<Self, LogError> {
        let invalid = |text: &str| LogError::Invalid(printable(text));
        if options.logs.as_given || options.logs.form == Some(Form::Csv) {
            return Err(invalid("--as-given and CSV do not suit a proxy's live log"));
        }
        let expected = match &options.logs.log_format {
            Some(format) => Expected::Template(
                Template::new(format).map_err(|why| invalid(&format!("--log-format: {why}")))?,
            ),
            None if options.logs.form == Some(Form::Json) => Expected::Json,
            None => Expected::Any,
        };
        let rows = RowReader {
            options,
            policy: String::new(),
            counted: CountedResponses::default(),
            fields: Vec::new(),
            node_proxies: Vec::new(),
            survey: Survey::default(),
        };
        Ok(Self {
            expected,
            parser: None,
            rows,
            is_forgeable: false,
            next_truncation_warning: Nanos::default(),
            warnings: Vec::new(),
        })
    }

    /// Follows a new version of the policy. Fails if a visitor could then forge the client's address.
    pub fn set_policy(
        &mut self,
        name: String,
        mut counted: CountedResponses,
    ) -> Result<(), LogError> {
        self.rows.policy = name;
        let logs = &self.rows.options.logs;
        if let Some(header) = &logs.client_ip_header {
            counted.client_ip_header = header.to_ascii_lowercase();
        }
        let is_address = |variable: &str| {
            let is_header =
                header_of(variable).is_some_and(|name| same_name(name, &counted.client_ip_header));
            variable == "remote_addr"
                || (is_header && !logs.trusted_proxies.is_empty())
                || logs
                    .renames
                    .iter()
                    .any(|(name, field)| name == "ip" && same_name(field, variable))
        };
        if let Expected::Template(template) = &self.expected
            && let Some(variable) = template.unquoted_text_before(is_address)
        {
            return Err(LogError::Invalid(printable(&format!(
                "--log-format: a visitor could put another address in ${variable}; log it in double quotes"
            ))));
        }
        self.rows.fields = AttributeRules::fields(&counted.attributes);
        let proxies = counted.trusted_proxies.iter();
        self.rows.node_proxies = proxies.filter_map(|text| parse_network(text)).collect();
        let is_logged =
            |name: &&String| !name.starts_with("route") && *name != tollgate_limit::AMBIGUOUS_PATH;
        // A site that names such a header is behind a CDN, and the usual log formats omit it.
        let address_header = (counted.client_ip_header != "x-forwarded-for")
            .then(|| format!("header.{}", counted.client_ip_header))
            .filter(|name| !counted.statuses.is_empty() && !counted.attributes.contains(name));
        let attributes = counted.attributes.iter().filter(is_logged).cloned();
        let unseen_attributes = attributes.chain(address_header).collect();
        self.rows.survey = Survey {
            unseen_attributes,
            ..Survey::default()
        };
        self.rows.counted = counted;
        Ok(())
    }

    /// Reads a line at the Unix time `now`. `None` if the policy does not count it.
    pub fn read(&mut self, line: &str, now: Nanos) -> Result<Option<ResponseReport>, DroppedRow> {
        let was_detected = self.parser.is_some();
        let mut parser = self
            .parser
            .take()
            .unwrap_or_else(|| LineParser::new(line, self.expected.clone()));
        parser.load(line);
        self.is_forgeable |= ends_as_traefik(parser.line());
        if self.is_forgeable {
            return Err(DroppedRow::Forgeable);
        }
        if self.next_truncation_warning <= now && is_truncated_haproxy_entry(parser.line()) {
            self.next_truncation_warning = now.saturating_add(MESSAGE_INTERVAL);
            self.warnings.push(TRUNCATION_WARNING.to_owned());
        }
        let result = match parser.any() {
            Ok(Some(record)) => self.rows.read(record, now),
            Ok(None) => Ok(None),
            Err(fault) => Err(fault.into()),
        };
        if was_detected || self.rows.survey.rows > 0 || line.starts_with("#Fields:") {
            self.parser = Some(parser);
        }
        result
    }

    /// Returns the new warnings. Those about what the log lacks come once it has had enough rows, or has ended.
    pub fn take_warnings(&mut self, has_ended: bool) -> Vec<String> {
        let mut warnings = mem::take(&mut self.warnings);
        let survey = &mut self.rows.survey;
        if survey.rows < SURVEYED_ROWS && !(has_ended && survey.rows > 0) {
            return warnings;
        }
        let unseen = survey.unseen_attributes.drain(..);
        warnings.extend(unseen.map(|name| {
            if name.eq_ignore_ascii_case(AUTHORIZATION) {
                return format!(
                    "the policy uses {name}, which none of the first rows has, so guessed tokens, and passwords without \
                     a logged user name, go uncounted; examples/public-site shows how to mark such requests in each proxy's log"
                );
            }
            format!("the policy uses {name}, which none of the first rows has; if requests have it, log it, or pass --field {name}=FIELD")
        }));
        if let Some(client) = survey.first_client.take()
            && (survey.ignored_headers * 2 > survey.rows
                || (!survey.has_other_client && parse_address(&client).is_some_and(is_private)))
        {
            warnings.push(format!(
                "the log may show a proxy's address, {client}, in place of the clients'; if so, log {}, and pass --trusted-proxies",
                self.rows.counted.client_ip_header
            ));
        }
        warnings
    }
}

impl RowReader {
    fn read(
        &mut self,
        record: Record<'_>,
        now: Nanos,
    ) -> Result<Option<ResponseReport>, DroppedRow> {
        let record = record.with_renames(&self.options.logs.renames);
        // Caddy's error messages repeat the request and its status.
        if record
            .exact("logger")
            .is_some_and(|name| name.starts_with("http.") && !name.starts_with("http.log.access"))
        {
            return Ok(None);
        }
        // HAProxy's status for a client that left before the response.
        if record.exact("status") == Some("-1") {
            return Ok(None);
        }
        let status = record
            .value("status")
            .and_then(parse_status)
            .ok_or_else(|| Fault::Absent {
                name: "status".to_owned(),
            })?;
        let counted = &self.counted;
        let is_counted = counted.statuses.contains(&status)
            && !counted.refusal_statuses.contains(&status)
            && (counted.get_statuses.contains(&status) || record.value("method") != Some("GET"));
        let is_surveyed = self.survey.rows < SURVEYED_ROWS;
        if !is_counted && !is_surveyed {
            return Ok(None);
        }
        let client =
            self.client(&record)
                .and_then(|client| match contains(&self.node_proxies, client) {
                    true => Err(DroppedRow::TrustedProxy),
                    false => Ok(client.to_string()),
                });
        if is_surveyed {
            self.survey
                .observe(&record, client.as_deref().ok(), counted);
        }
        if !is_counted {
            return Ok(None);
        }
        let time = self.time(&record, now)?;
        let max_age = counted.max_row_age();
        let deadline = time.saturating_add(max_age);
        if time < self.options.start {
            Err(DroppedRow::BeforeStart)
        } else if now > deadline {
            Err(DroppedRow::Old(max_age))
        } else if time.saturating_sub(now) > MAX_ROW_AGE {
            Err(DroppedRow::Future)
        } else {
            let client = client?;
            Ok(self
                .body(&record, &client, status)
                .map(|body| ResponseReport {
                    deadline,
                    client,
                    body,
                }))
        }
    }

    /// A time without a zone is local or in UTC, whichever is nearer to `now`. A proxy in a container often uses UTC.
    fn time(&self, record: &Record<'_>, now: Nanos) -> Result<Nanos, Fault> {
        let options = &self.options;
        let mut reader = TimeReader::new(options.time.as_deref(), options.time_format.as_ref());
        let in_utc = reader.read(record)?;
        let instant = Timestamp::from_nanosecond(now.as_nanos().into()).unwrap_or_default();
        reader.offset = options.zone.to_offset(instant);
        let local = reader.read(record)?;
        Ok(cmp::min_by_key(in_utc, local, |time| {
            time.as_nanos().abs_diff(now.as_nanos())
        }))
    }

    /// The last address that a trusted proxy vouches for. Some servers log a whole list as the client.
    fn client(&self, record: &Record<'_>) -> Result<IpAddr, DroppedRow> {
        let logs = &self.options.logs;
        let logged = record.value("ip");
        let is_renamed = logs.renames.iter().any(|(name, _)| name == "ip");
        let traefik_peer = record.exact(TRAEFIK_PEER);
        let outer_proxy = traefik_peer
            .or_else(|| record.exact(CADDY_PEER))
            .and_then(parse_address)
            .filter(|peer| !is_renamed && logged.and_then(parse_address) != Some(*peer));
        // The node trusts loopback by default, which may carry visitors. So its trust counts only if the server shares it.
        let trusts = |address| {
            contains(&logs.trusted_proxies, address)
                || (outer_proxy.is_some() && contains(&self.node_proxies, address))
        };
        let address = |text: Option<String>| text.as_deref().and_then(parse_address);
        let last_logged = address(client_address("x-forwarded-for", logged, trusts));
        let peer = outer_proxy.or(last_logged).ok_or(DroppedRow::NoClient)?;
        if !trusts(peer) {
            return outer_proxy.map_or(Ok(peer), |_| Err(DroppedRow::UntrustedProxy));
        }
        let header = &self.counted.client_ip_header;
        let lines = Vec::from_iter(record.values(&format!("header.{header}")));
        // Traefik logs the whole list as the client. Caddy logs its first entry, which the visitor chooses.
        let listed = last_logged.filter(|client| traefik_peer.is_some() && !trusts(*client));
        address(client_address(header, lines, trusts))
            .or(listed)
            .ok_or(DroppedRow::OnlyProxy)
    }

    /// Describes the request as middleware does. `None` for a malformed request, which the proxy has not checked.
    fn body(&self, record: &Record<'_>, client: &str, status: u16) -> Option<String> {
        let mut headers = Vec::new();
        let mut attributes = BTreeMap::new();
        for field in &self.fields {
            if field == AUTHORIZATION && !self.counted.has_key_of_credentials() {
                headers.extend(
                    record
                        .credentials()
                        .into_iter()
                        .flat_map(|value| ["authorization", value]),
                );
            } else if let Some(name) = field.strip_prefix("header.") {
                headers.extend(record.values(field).flat_map(|value| [name, value]));
            } else if !matches!(field.as_str(), "ip" | "method" | "path") {
                attributes.extend(record.value(field).map(|value| (field, value)));
            }
        }
        let method = record
            .value("method")
            .or_else(|| (status != 400).then_some("-"))?;
        let body = json!({
            "policy": self.policy,
            "peer": client,
            "method": method,
            "target": record.value("path").unwrap_or_default(),
            "headers": headers,
            "attributes": attributes,
            "status": status,
        });
        Some(body.to_string())
    }
}

impl Survey {
    fn observe(&mut self, record: &Record<'_>, client: Option<&str>, counted: &CountedResponses) {
        self.rows += 1;
        self.unseen_attributes.retain(|name| {
            if name.eq_ignore_ascii_case(AUTHORIZATION) && !counted.has_key_of_credentials() {
                // A user's name shows Basic credentials, but no token.
                let logs_every_header = record.exact(CADDY_PEER).is_some();
                return !logs_every_header
                    && !record.has(AUTHORIZATION)
                    && record.value("user") != Some("REDACTED");
            }
            let fields = AttributeRules::fields(std::slice::from_ref(name));
            // Only an absolute URL names its host.
            !fields
                .iter()
                .any(|field| record.value(field).is_some() && !(name == "host" && field == "path"))
        });
        if let Some(client) = client {
            self.has_other_client |=
                self.first_client.get_or_insert_with(|| client.to_owned()) != client;
            let forwarded = record.value(&format!("header.{}", counted.client_ip_header));
            self.ignored_headers += u64::from(forwarded.is_some_and(|hops| !hops.contains(client)));
        }
    }
}

fn contains(networks: &[IpNet], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(&address))
}

#[cfg(test)]
mod tests;
