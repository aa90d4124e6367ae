//! Prints a customer's refusals for `keys show`, and erases them for `keys erase`.

use http::Method;
use tollgate_api::body::{RefusalHistoryBody, RefusalSpanBody};
use tollgate_limit::Nanos;
use tollgate_logs::format::{Table, format_time, grouped, printable};

use crate::{
    arguments::KeysEraseArguments,
    command::{Exit, Failure, operator::Target},
    http_client::Call,
    output,
};

/// The most rows without `--since`.
pub(super) const DEFAULT_ROWS: usize = 20;

/// Prints the last `max_rows` of the refusals, and says where they are incomplete.
pub(super) fn show(history: &RefusalHistoryBody, max_rows: usize) -> Result<(), Failure> {
    let RefusalHistoryBody { refusals, .. } = history;
    if history.since_ms == 0 {
        output::note("the node runs an older release, which lists no refusals");
        return Ok(());
    }
    let since = time(history.since_ms);
    let (hidden, shown) = refusals.split_at(refusals.len().saturating_sub(max_rows));
    if refusals.is_empty() {
        output::line(format_args!("\nno refusal is known since {since}"))?;
    } else {
        output::line(format_args!("\nrefusals since {since}:\n{}", table(shown)))?;
    }
    if !hidden.is_empty() {
        let count = grouped(hidden.iter().map(|span| span.count).sum());
        output::note(format_args!(
            "earlier refusals: {count}; add --since, such as --since 7d, to list them"
        ));
    }
    for gap in &history.gaps {
        let [from, to] = [gap.from_ms, gap.to_ms].map(time);
        let when = match from == to {
            true => format!("before {to}"),
            false => format!("from {from} to {to}"),
        };
        let warning = format!("warning: refusals {when} may be missing: {}", gap.cause);
        output::note(printable(&warning));
    }
    for (member, reason) in &history.missing {
        let warning = format!("warning: the refusals of {member} are missing: {reason}");
        output::note(printable(&warning));
    }
    Ok(())
}

fn table(spans: &[RefusalSpanBody]) -> Table {
    let mut table = Table::default();
    table.row(["from", "last", "checks", "limit", "reason", "key"]);
    for span in spans {
        let pairs = span.attributes.iter();
        let key = Vec::from_iter(pairs.map(|(name, value)| format!("{name}={value}")));
        table.row([
            time(span.from_ms),
            time(span.last_at_ms),
            grouped(span.count),
            printable(&format!("{}/{}", span.policy, span.limit)),
            printable(&span.reason),
            printable(&key.join(" ")),
        ]);
    }
    table
}

fn time(unix_ms: u64) -> String {
    format_time(Nanos::from_millis(unix_ms - unix_ms % 1_000))
}

pub(in crate::command) async fn erase(arguments: KeysEraseArguments) -> Result<Exit, Failure> {
    let (name, value) = &arguments.attribute;
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair(&format!("attr.{name}"), value)
        .finish();
    let path = format!("/v1/history?{query}");
    let call = Call {
        method: Method::DELETE,
        ..Call::read(&path)
    };
    Target::new(&arguments.connection)?.send(call).await?;
    output::line("erased from the history of every member that is running")?;
    Ok(Exit::Done)
}
