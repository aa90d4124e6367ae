//! Parses the lines of text and JSON logs, after removing what log collectors added to them.

use super::{
    entry, fields::Fault, json_line, prefix, proxy_formats, record::Record, template::Template,
};

/// Text that every access entry of Caddy or Traefik contains. Both write other messages to the same
/// stream, and Caddy's error messages repeat the request.
const ACCESS_MARKERS: [&str; 2] = ["http.log.access", "\"DownstreamStatus\":"];

/// The members in which log shippers and log stores put the original line. Case and punctuation are ignored.
#[rustfmt::skip]
const PAYLOAD_MEMBERS: [&str; 10] = [
    "log", "message", "line", "body", "textPayload", "jsonPayload.message", "jsonPayload.log",
    "_source.message", "_raw", "result._raw",
];
/// The number of lines that are searched for such a member.
const PAYLOAD_SAMPLE: usize = 100;

const ONE_PER_LINE: &str = "expected one object per line; convert an array with `jq -c '.[]'`";

/// The kind of entry that a log holds.
#[derive(Clone, Debug)]
pub(super) enum Expected {
    /// Any built-in format.
    Any,
    Json,
    Template(Template),
}

/// A parser for the lines of one log.
#[derive(Debug)]
pub(super) struct LineParser {
    expected: Expected,
    has_line_numbers: bool,
    /// The member of a shipper's JSON envelope that holds the line.
    payload_member: Option<&'static str>,
    access_marker: Option<&'static str>,
    /// The names in the latest W3C `#Fields:` directive.
    w3c_fields: Vec<String>,
    /// The current line.
    line: String,
}

impl LineParser {
    /// Creates a parser for the log that starts with `head`.
    pub(super) fn new(head: &str, expected: Expected) -> Self {
        let mut parser = Self {
            has_line_numbers: prefix::has_line_numbers(head),
            expected,
            payload_member: None,
            access_marker: None,
            w3c_fields: Vec::new(),
            line: String::new(),
        };
        let mut sample = head.lines().take(PAYLOAD_SAMPLE);
        parser.payload_member = sample.find_map(|line| parser.payload_member_of(line));
        parser.w3c_fields.clear();
        let [caddy, traefik] = ACCESS_MARKERS;
        let mut likely = head
            .lines()
            .filter(|line| line.contains(caddy) || line.contains("DownstreamStatus"));
        parser.access_marker = likely.find_map(|line| {
            parser.load(line);
            let record = parser.json().ok()??;
            let is_caddy = record.value("logger").is_some_and(|it| it.contains(caddy));
            let is_traefik = record.has("StartUTC") && parser.line.contains(traefik);
            is_caddy
                .then_some(caddy)
                .or_else(|| is_traefik.then_some(traefik))
        });
        parser
    }

    /// The member of a JSON line that holds an entry. A line with a method of its own is already parsed.
    fn payload_member_of(&mut self, line: &str) -> Option<&'static str> {
        self.load(line);
        let line = std::mem::take(&mut self.line);
        let envelope = json_line::envelope(&line)?;
        if envelope.has("method") {
            return None;
        }
        PAYLOAD_MEMBERS.into_iter().find(|member| {
            self.load(envelope.value(member).unwrap_or_default());
            let is_request = |record: Record<'_>| {
                record.time(None).is_some() && (record.has("ip") || record.has("method"))
            };
            let is_text =
                !matches!(self.expected, Expected::Json) && matches!(self.text(), Ok(Some(_)));
            is_text || self.json().ok().flatten().is_some_and(is_request)
        })
    }

    /// Makes `line` the current line.
    pub(super) fn load(&mut self, line: &str) {
        // Concatenating files leaves byte order marks, and `copytruncate` leaves NUL bytes.
        let mut line = line.trim_start_matches(['\u{feff}', '\0']).trim();
        if self.has_line_numbers {
            line = prefix::line_number(line).map_or(line, |(_, rest)| rest);
        }
        let envelope = self
            .payload_member
            .and_then(|member| Some((json_line::envelope(line)?, member)));
        if let Some((envelope, member)) = &envelope {
            line = envelope.value(member).unwrap_or(line);
        }
        let payload = json_line::docker_payload(line);
        payload
            .as_deref()
            .unwrap_or(line)
            .trim()
            .clone_into(&mut self.line);
        if let Some(names) = self.line.strip_prefix("#Fields:") {
            self.w3c_fields = names.split_whitespace().map(str::to_owned).collect();
        }
    }

    /// The current line, without a collector's envelope.
    pub(super) fn line(&self) -> &str {
        &self.line
    }

    /// Parses the current line as a text entry; `None` for a comment or a server message.
    pub(super) fn text(&self) -> Result<Option<Record<'_>>, Fault> {
        if self.is_comment() {
            return Ok(None);
        }
        if let Expected::Template(template) = &self.expected {
            let mut stripped = prefix::candidates(&self.line).skip(1);
            return template
                .record(&self.line)
                .or_else(|fault| {
                    stripped
                        .find_map(|it| template.record(it).ok())
                        .ok_or(fault)
                })
                .map(Some);
        }
        if !self.w3c_fields.is_empty() {
            return proxy_formats::w3c(&self.w3c_fields, &self.line).map(Some);
        }
        let mut fault = Fault::NotAnEntry;
        for line in prefix::candidates(&self.line) {
            match entry::record(line) {
                Ok(record) => return Ok(Some(record)),
                Err(_) if proxy_formats::is_haproxy_message(line) => return Ok(None),
                Err(why) => fault = why,
            }
            let record = proxy_formats::haproxy(line)
                .or_else(|| proxy_formats::envoy(line))
                .or_else(|| proxy_formats::aws_load_balancer(line));
            if record.is_some() {
                return Ok(record);
            }
        }
        Err(fault)
    }

    /// Parses the current line as JSON; `None` for a comment or a server message.
    pub(super) fn json(&self) -> Result<Option<Record<'_>>, Fault> {
        if self.is_comment() {
            return Ok(None);
        }
        let parsed = prefix::candidates(&self.line).find_map(|line| {
            if line.starts_with('{') {
                Some(json_line::record(line))
            } else {
                caddy_console(line)
            }
        });
        let record = parsed.ok_or_else(|| Fault::NotJson(ONE_PER_LINE.to_owned()))??;
        let is_message =
            self.access_marker.is_some_and(|it| !self.line.contains(it)) && record.has("level");
        Ok((!is_message).then_some(record))
    }

    /// Parses the current line as whichever of the two it is.
    pub(super) fn any(&self) -> Result<Option<Record<'_>>, Fault> {
        match self.expected {
            Expected::Template(_) => self.text(),
            Expected::Json => self.json(),
            Expected::Any if self.line.starts_with('{') => self.json(),
            Expected::Any => self
                .text()
                .or_else(|fault| self.json().map_err(|_not_json| fault)),
        }
    }

    fn is_comment(&self) -> bool {
        self.line.is_empty() || self.line.starts_with('#')
    }
}

/// The JSON text in a line, without a collector's prefixes and envelope.
#[must_use]
pub fn collected_json(line: &str) -> Option<String> {
    let bare = |line: &str| {
        let line = prefix::line_number(line).map_or(line, |(_, rest)| rest);
        let mut candidates = prefix::candidates(line.trim());
        candidates
            .find(|text| text.starts_with('{') || text.starts_with("[{"))
            .map(str::to_owned)
    };
    let outer = bare(line)?;
    let payload = json_line::envelope(&outer).and_then(|envelope| {
        PAYLOAD_MEMBERS
            .iter()
            .find_map(|member| bare(envelope.value(member)?))
    });
    // Some collectors parse the line, and nest it as an object.
    let nested = || {
        let envelope: serde_json::Value = outer.parse().ok()?;
        let members = ["jsonPayload", "_source"]
            .into_iter()
            .chain(PAYLOAD_MEMBERS);
        let mut values = members.map(|member| &envelope[member]);
        Some(values.find(|value| value.is_object())?.to_string())
    };
    Some(payload.or_else(nested).unwrap_or(outer))
}

/// Caddy's console format: time, level, logger, message and a JSON object, separated by tabs.
fn caddy_console(line: &str) -> Option<Result<Record<'_>, Fault>> {
    let fields: Vec<&str> = line.splitn(5, '\t').collect();
    let &[time, level, logger, _message, object] = fields.as_slice() else {
        return None;
    };
    let is_entry = object.starts_with('{') && time.starts_with(char::is_numeric);
    is_entry.then(|| {
        let mut record = json_line::record(object)?;
        record.push("ts", time);
        record.push("level", level);
        record.push("logger", logger);
        Ok(record)
    })
}
