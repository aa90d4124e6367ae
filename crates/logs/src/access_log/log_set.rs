//! Reads the logs of one command in turn, and keeps count of what could not be read.

use std::{
    collections::BTreeSet,
    fmt, io,
    path::{Path, PathBuf},
};

use indicatif::ProgressBar;
use ipnet::IpNet;
use thiserror::Error;

use super::{
    client::ClientResolver,
    cloudflare::VisitorFilter,
    fields::{Fault, Fields},
    form::Form,
    input::{Input, is_stdin, stored_size},
    log::{Log, ReadOptions},
    record::Record,
    template::Template,
    text::quotable_name,
};
use crate::format::{printable, restart_as_bar};

/// The most unreadable lines that are described.
const MAX_FAULTS: usize = 5;
/// Field names are collected from this many records of each log.
const SAMPLED_RECORDS: u64 = 1000;
/// The most field names that are collected.
const MAX_FIELD_NAMES: usize = 100;

/// The logs of one command, and how their fields map to request attributes.
#[derive(Clone, Debug, Default)]
pub struct LogOptions {
    /// The files, in reading order; `-` is standard input.
    pub paths: Vec<PathBuf>,
    /// The format; detected for each file if `None`.
    pub form: Option<Form>,
    /// The layout of text logs, in the syntax of nginx's `log_format`. Overrides `form`.
    pub log_format: Option<String>,
    /// Pairs of an attribute and the field that holds it.
    pub renames: Vec<(String, String)>,
    /// The fields whose sum is a request's cost; without any, the cost is 1.
    pub cost: Vec<String>,
    /// The header that holds the client address. Overrides the policy's setting.
    pub client_ip_header: Option<String>,
    /// The proxies that are skipped in a list of forwarded addresses.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether logged values are used without normalisation.
    pub as_given: bool,
}

impl LogOptions {
    /// The resolver for a policy whose `client_ip_header` setting is `configured`.
    pub(crate) fn client_resolver(&self, configured: Option<&str>) -> ClientResolver {
        if self.as_given {
            return ClientResolver::as_given();
        }
        let header = self.client_ip_header.as_deref().or(configured);
        ClientResolver::new(header, &self.trusted_proxies)
    }
}

/// Several logs, of which one at a time is open.
#[derive(Debug)]
pub(crate) struct LogSet {
    paths: Vec<PathBuf>,
    options: ReadOptions,
    progress: ProgressBar,
    /// Attributes that an option refers to and that no record has had yet, each with that option.
    unseen: Vec<(String, String)>,
    pub(crate) summary: ReadSummary,
}

/// What has been read so far.
#[derive(Debug, Default)]
pub(crate) struct ReadSummary {
    /// The name of the logs' format, or `mixed`.
    pub(crate) form: &'static str,
    pub(crate) requests: u64,
    pub(crate) unreadable: u64,
    /// The first unreadable lines, each with its cause.
    pub(crate) faults: Vec<String>,
    /// The field names, escaped for display.
    pub(crate) fields: BTreeSet<String>,
    /// Describes the first log that has more unreadable lines than requests.
    pub(crate) mostly_unreadable: Option<String>,
    pub(crate) visitors: VisitorFilter,
}

/// The file and line of a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Location<'a> {
    path: &'a Path,
    line: u64,
}

impl fmt::Display for Location<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&located(self.path, format_args!("line {}", self.line)))
    }
}

/// Reading had to stop.
#[derive(Debug, Error)]
pub enum LogError {
    /// A log or an option is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The system failed partway through.
    #[error("{0}")]
    System(String),
}

impl LogSet {
    /// Checks that all logs exist, and sets the length of `progress` to their total size.
    pub(crate) fn new(
        logs: &LogOptions,
        fields: Fields,
        needs_time: bool,
        progress: &ProgressBar,
    ) -> Result<Self, LogError> {
        let paths = &logs.paths;
        if paths.iter().filter(|path| is_stdin(path)).count() > 1 {
            return Err(LogError::Invalid(
                "standard input (`-`) can be read only once".to_owned(),
            ));
        }
        let template = logs.log_format.as_deref().map(Template::new).transpose();
        let template = template
            .map_err(|why| LogError::Invalid(printable(&format!("--log-format: {why}"))))?;
        let sizes = paths
            .iter()
            .map(|path| stored_size(path).map_err(|error| invalid(path, error)));
        let total = sizes.sum::<Result<u64, LogError>>()?;
        if total > 0 {
            restart_as_bar(progress, total);
        }
        let renames = logs
            .renames
            .iter()
            .map(|(name, field)| (name.clone(), format!("--field {name}={field}")));
        let header = logs.client_ip_header.iter().map(|header| {
            (
                format!("header.{header}"),
                format!("--client-ip-header {header}"),
            )
        });
        Ok(Self {
            paths: paths.clone(),
            unseen: renames.chain(header).collect(),
            options: ReadOptions {
                form: logs.form,
                template,
                fields,
                renames: logs.renames.clone(),
                needs_time,
            },
            progress: progress.clone(),
            summary: ReadSummary::default(),
        })
    }

    /// Passes every record through `convert` and then to `sink`. Records that `convert` rejects count
    /// as unreadable.
    pub(crate) fn read<T>(
        &mut self,
        mut convert: impl FnMut(&Record<'_>, Location<'_>) -> Result<T, Fault>,
        mut sink: impl FnMut(T) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        for path in self.paths.clone() {
            let input =
                Input::open(&path, &self.progress).map_err(|error| invalid(&path, error))?;
            // Log rotation leaves empty files.
            if !input.is_blank() {
                let log =
                    Log::new(input, self.options.clone()).map_err(|error| invalid(&path, error))?;
                self.read_log(&path, log, &mut convert, &mut sink)?;
            }
        }
        if self.summary.requests == 0 {
            let skipped = self.summary.visitors.warnings().join(" ");
            return Err(
                match (&self.summary.mostly_unreadable, self.paths.as_slice()) {
                    (Some(why), _) => LogError::Invalid(why.clone()),
                    (None, _) if !skipped.is_empty() => {
                        LogError::Invalid(format!("the logs contain no requests. {skipped}"))
                    }
                    (None, [path]) => invalid(path, "contains no requests"),
                    (None, _) => LogError::Invalid("the logs contain no requests".to_owned()),
                },
            );
        }
        if let Some((_, option)) = self.unseen.first() {
            let fields = Vec::from_iter(self.summary.fields.clone()).join(", ");
            return Err(LogError::Invalid(format!(
                "{option}: the log has no such field; its fields are {fields}"
            )));
        }
        Ok(())
    }

    fn read_log<T>(
        &mut self,
        path: &Path,
        mut log: Log,
        convert: &mut impl FnMut(&Record<'_>, Location<'_>) -> Result<T, Fault>,
        sink: &mut impl FnMut(T) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        let form = log.form().as_str();
        let summary = &mut self.summary;
        summary.form = if ["", form].contains(&summary.form) {
            form
        } else {
            "mixed"
        };
        let (mut requests, mut unreadable, mut faults) = (0_u64, 0_u64, Vec::new());
        let mut is_cloudflare = None;
        while let Some(row) = log.next_row().map_err(|error| read_error(path, &error))? {
            let Some(record) = row.record.transpose() else {
                continue;
            };
            if let Ok(record) = &record
                && *is_cloudflare.get_or_insert_with(|| VisitorFilter::applies_to(record))
                && !summary.visitors.keeps(record)
            {
                continue;
            }
            let converted = record.and_then(|record| {
                self.unseen.retain(|(attribute, _)| !record.has(attribute));
                if requests + unreadable < SAMPLED_RECORDS {
                    summary.add_fields(&record);
                }
                convert(
                    &record,
                    Location {
                        path,
                        line: row.line,
                    },
                )
            });
            match converted {
                Ok(request) => {
                    requests += 1;
                    sink(request)?;
                }
                // Skipping these lines would hide exactly the clients that are behind a proxy.
                Err(why @ Fault::AmbiguousHops) => {
                    return Err(invalid(path, format_args!("line {}: {why}", row.line)));
                }
                Err(why) => {
                    unreadable += row.lines;
                    if faults.len() < MAX_FAULTS {
                        faults.push(format!("line {}: {why}", row.line));
                    }
                }
            }
        }
        if unreadable > requests && summary.mostly_unreadable.is_none() {
            let (lines, faults) = (unreadable + requests, faults.join("\n  "));
            let why =
                format!("{unreadable} of {lines} lines cannot be read as {form}:\n  {faults}");
            summary.mostly_unreadable = Some(located(path, why));
        }
        summary.requests += requests;
        summary.unreadable += unreadable;
        for fault in faults.into_iter().take(MAX_FAULTS - summary.faults.len()) {
            summary.faults.push(if self.paths.len() > 1 {
                located(path, fault)
            } else {
                fault
            });
        }
        Ok(())
    }
}

impl ReadSummary {
    fn add_fields(&mut self, record: &Record<'_>) {
        for name in record.names().filter(|name| !name.is_empty()) {
            if self.fields.len() < MAX_FIELD_NAMES && !self.fields.contains(name) {
                self.fields.insert(quotable_name(name));
            }
        }
    }
}

fn read_error(path: &Path, error: &io::Error) -> LogError {
    if error.kind() == io::ErrorKind::InvalidData {
        invalid(path, error)
    } else {
        LogError::System(located(path, error))
    }
}

fn invalid(path: &Path, why: impl fmt::Display) -> LogError {
    LogError::Invalid(located(path, why))
}

fn located(path: &Path, why: impl fmt::Display) -> String {
    if is_stdin(path) {
        return format!("standard input: {why}");
    }
    format!("{}: {why}", printable(&path.to_string_lossy()))
}
