//! Reads one log of any format, record by record.

use std::{
    borrow::Cow,
    io::{self, BufReader},
    path::Path,
};

use indicatif::ProgressBar;
use thiserror::Error;
use tollgate_limit::AttributeRules;

use super::{
    csv::{CsvReader, Header},
    fields::{Fault, Fields, TimeReader},
    form::Form,
    input::{Input, Lines, Text, stored_size},
    line_parser::{Expected, LineParser},
    names::TIME_NAMES,
    record::Record,
    request::{Request, pack},
    template::Template,
    text::{fit_value, quotable_name},
};

/// The most columns that an error lists.
const MAX_LISTED: usize = 20;

/// An open log.
#[derive(Debug)]
pub struct Log {
    options: ReadOptions,
    form: Form,
    source: Source,
    length: u64,
}

/// How to read a log.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadOptions {
    /// The format; detected if `None`.
    pub(super) form: Option<Form>,
    /// The layout of a text log; the built-in ones if `None`.
    pub(super) template: Option<Template>,
    pub(super) fields: Fields,
    /// Pairs of an attribute and the field that holds it.
    pub(super) renames: Vec<(String, String)>,
    /// Whether a CSV file must have a time column.
    pub(super) needs_time: bool,
}

#[derive(Debug)]
enum Source {
    Lines(Lines<BufReader<Text>>, LineParser),
    Csv(Box<CsvReader<BufReader<Text>>>, Header),
}

/// One line, or the lines of one CSV record.
#[derive(Debug)]
pub(super) struct Row<'a> {
    pub(super) line: u64,
    pub(super) lines: u64,
    /// `None` for headers, comments and blank rows.
    pub(super) record: Result<Option<Record<'a>>, Fault>,
}

/// The result of reading one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reading {
    /// A request.
    Request(Request),
    /// Unreadable lines.
    Fault {
        /// The first line, from 1.
        line: u64,
        /// The number of lines.
        lines: u64,
        /// The cause.
        why: Fault,
    },
}

/// A log cannot be opened with the given options.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The file cannot be read or decompressed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The format was not detected.
    #[error(
        "unrecognised log format; expected a proxy access log, one JSON object per line, or CSV with a \
         header row (separated by comma, semicolon, tab or `|`). Pass --format to see why it does not parse, \
         or describe another text format with --log-format"
    )]
    UnknownForm,
    /// A CSV file lacks a required column.
    #[error("has no column {wanted}; its columns are {}", .columns.join(", "))]
    NoColumn {
        /// The missing column.
        wanted: String,
        /// The first columns of the file, escaped for display.
        columns: Vec<String>,
    },
    /// `--time` or `--cost` names a field that text access logs do not have.
    #[error("an access log has no column `{wanted}`; use --cost bytes or omit the option")]
    NotOfAccessLogs {
        /// The field.
        wanted: String,
    },
}

impl Log {
    /// Opens a log, detecting its format unless `form` is given.
    ///
    /// # Errors
    /// The file is unreadable, has an unknown format or lacks a column in `fields`.
    pub fn open(path: &Path, form: Option<Form>, fields: Fields) -> Result<Self, OpenError> {
        let options = ReadOptions {
            form,
            template: None,
            fields,
            renames: Vec::new(),
            needs_time: true,
        };
        let mut log = Self::new(Input::open(path, &ProgressBar::hidden())?, options)?;
        log.length = stored_size(path)?;
        Ok(log)
    }

    pub(super) fn new(
        Input { head, text }: Input,
        options: ReadOptions,
    ) -> Result<Self, OpenError> {
        let renamed = options.renames.iter().map(|(_, field)| field.as_str());
        let named: Vec<&str> = options.fields.named().chain(renamed).collect();
        let form = options.template.as_ref().map(|_| Form::AccessLog);
        let form = form
            .or(options.form)
            .or_else(|| Form::detect(&head, &named));
        let form = form.ok_or(OpenError::UnknownForm)?;
        if form == Form::AccessLog && options.template.is_none() && !head.contains("#Fields:") {
            options.check_text_fields()?;
        }
        let source = match form {
            Form::AccessLog => {
                let expected = options
                    .template
                    .clone()
                    .map_or(Expected::Any, Expected::Template);
                Source::Lines(Lines::new(text), LineParser::new(&head, expected))
            }
            Form::Json => Source::Lines(Lines::new(text), LineParser::new(&head, Expected::Json)),
            Form::Csv => {
                let header = Header::find(&head, &named).or_else(|| Header::first_row(&head));
                let header = header.ok_or(OpenError::UnknownForm)?;
                options.check_columns(&header)?;
                Source::Csv(Box::new(CsvReader::new(text, header.separator)), header)
            }
        };
        Ok(Self {
            options,
            form,
            source,
            length: 0,
        })
    }

    /// The format.
    #[must_use]
    pub const fn form(&self) -> Form {
        self.form
    }

    /// The stored size in bytes; 0 for a pipe.
    #[must_use]
    pub const fn length(&self) -> u64 {
        self.length
    }

    /// The number of bytes read so far, after decompression.
    #[must_use]
    pub const fn position(&self) -> u64 {
        match &self.source {
            Source::Lines(lines, _) => lines.position(),
            Source::Csv(records, _) => records.position(),
        }
    }

    /// Reads the next request and normalises it with the default rules; `None` at the end.
    ///
    /// # Errors
    /// The file cannot be read or decompressed.
    pub fn next_reading(&mut self) -> io::Result<Option<Reading>> {
        let fields = self.options.fields.clone();
        while let Some(Row {
            line,
            lines,
            record,
        }) = self.next_row()?
        {
            let Some(record) = record.transpose() else {
                continue;
            };
            let request = record.and_then(|record| {
                let cost = fields.cost_of(&record)?;
                let time = TimeReader::new(fields.time.as_deref(), None).read(&record)?;
                let names = fields.attributes.iter().map(String::as_str);
                let rules = AttributeRules::default();
                let attributes = rules.extract(&fields.attributes, |field| {
                    record.values(field).map(Cow::Borrowed)
                });
                let values = names.map(|name| attributes.value(name).map(fit_value));
                Ok(Request::new(time, line, cost, pack(values)))
            });
            return Ok(Some(match request {
                Ok(request) => Reading::Request(request),
                Err(why) => Reading::Fault { line, lines, why },
            }));
        }
        Ok(None)
    }

    pub(super) fn next_row(&mut self) -> io::Result<Option<Row<'_>>> {
        let (line, lines, record) = match &mut self.source {
            Source::Lines(lines, parser) => {
                let Some((line, text)) = lines.next_line()? else {
                    return Ok(None);
                };
                parser.load(&text);
                let record = if self.form == Form::Json {
                    parser.json()
                } else {
                    parser.text()
                };
                (line, 1, record)
            }
            Source::Csv(records, header) => {
                let Some(row) = records.next_row()? else {
                    return Ok(None);
                };
                let record = match row.columns {
                    _ if row.line <= header.line => Ok(None),
                    Some(columns) => header.record(columns),
                    None => Err(Fault::TooLong),
                };
                (row.line, row.lines, record)
            }
        };
        let record = record.map(|record| record.map(|it| it.with_renames(&self.options.renames)));
        Ok(Some(Row {
            line,
            lines,
            record,
        }))
    }
}

impl ReadOptions {
    /// In a text format the time has a fixed position, and only sizes and custom fields are costs.
    fn check_text_fields(&self) -> Result<(), OpenError> {
        let is_custom = |name: &str| {
            name.starts_with("extra.")
                || name.starts_with("capture.")
                || self.renames.iter().any(|(renamed, _)| renamed == name)
        };
        let costs = self.fields.cost.iter().filter(|name| *name != "bytes");
        match self
            .fields
            .time
            .iter()
            .chain(costs)
            .find(|name| !is_custom(name))
        {
            Some(wanted) => Err(OpenError::NotOfAccessLogs {
                wanted: wanted.clone(),
            }),
            None => Ok(()),
        }
    }

    fn check_columns(&self, header: &Header) -> Result<(), OpenError> {
        let mut columns = Record::default();
        for name in &header.names {
            columns.push(name, "");
        }
        let sources = self.renames.iter().map(|(_, field)| field.as_str());
        let mut terms = sources
            .filter(|field| !columns.has(field))
            .flat_map(|it| it.split('+'));
        let missing = terms.find(|term| !columns.has(term.trim()));
        let columns = columns.with_renames(&self.renames);
        let has_time = self.fields.time.is_some() || TIME_NAMES.iter().any(|it| columns.has(it));
        let wanted = match missing.or_else(|| self.fields.named().find(|name| !columns.has(name))) {
            Some(name) => format!("`{name}`"),
            None if self.needs_time && !has_time => "`time` (name another with --time)".to_owned(),
            None => return Ok(()),
        };
        let columns = columns
            .names()
            .take(MAX_LISTED)
            .map(quotable_name)
            .collect();
        Err(OpenError::NoColumn { wanted, columns })
    }
}

#[cfg(test)]
mod tests;
