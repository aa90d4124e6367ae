//! Parses request logs: proxy access logs, JSON lines and CSV.
//!
//! `input` decompresses and decodes a file, [`Log`] parses it into records, and `log_set` reads several files
//! in turn. Values stay as logged; `tollgate_limit` normalises them, as it does for forward-auth.
//!
//! A line of any content is either parsed or rejected with a reason, and at most [`MAX_LINE`] bytes of it are
//! held in memory.

mod client;
mod cloudflare;
mod csv;
mod entry;
mod fields;
mod form;
mod input;
mod json_line;
mod line_parser;
pub mod live;
mod log;
pub(crate) mod log_set;
mod names;
mod prefix;
mod proxy_formats;
mod record;
mod request;
mod template;
mod text;
mod time;
mod tokens;

pub(crate) use self::{
    client::ClientResolver,
    fields::{TimeReader, field_value, parse_status},
    log_set::{Location, LogSet},
    record::{AUTHORIZATION, Record},
    request::{pack, repeated_values},
    text::{attributes_as_given, fit_value},
};
pub use self::{
    csv::csv_rows,
    entry::Entry,
    fields::{Fault, Fields},
    form::Form,
    input::{Lines, open_text},
    line_parser::collected_json,
    log::{Log, OpenError, Reading},
    request::Request,
    time::{TimeError, TimeFormat, parse_time},
};

/// The longest line, in bytes. A longer line is truncated, and a longer CSV record is rejected.
pub const MAX_LINE: usize = 64 << 10;
