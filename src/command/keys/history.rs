//! Prints a customer's refusals for `keys show`, and erases them for `keys erase`.

use http::Method;
use tollgate_api::body::{ErasedBody, RefusalHistoryBody, RefusalSpanBody};
use tollgate_limit::Nanos;
use tollgate_logs::format::{Table, format_time, grouped, printable};

use crate::{
    arguments::KeysEraseArguments,
    command::{
        Exit, Failure,
        operator::{Target, parse},
    },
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
    if shown.iter().any(|span| !span.varying.is_empty()) {
        output::note(
            "a row with (various) sums several keys; a further attribute or a shorter --since may tell them apart",
        );
    }
    if !hidden.is_empty() {
        let count = grouped(hidden.iter().map(|span| span.count).sum());
        output::note(format_args!(
            "earlier refusals: {count}; add --since, such as --since 7d, to list them"
        ));
    }
    for gap in &history.gaps {
        let [from, to] = [gap.from_ms, gap.to_ms].map(time);
        let warning = match gap.from_ms == gap.to_ms {
            true => format!("warning: {}", gap.cause),
            false => format!(
                "warning: refusals from {from} to {to} may be missing: {}",
                gap.cause
            ),
        };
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
        let mut key = Vec::from_iter(pairs.map(|(name, value)| format!("{name}={value}")));
        key.extend(span.varying.iter().map(|name| format!("{name}=(various)")));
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
    let response = Target::new(&arguments.connection)?.send(call).await?;
    let ErasedBody { removed } = parse(&response)?;
    output::line(format_args!(
        "entries erased from the running members: {}",
        grouped(removed)
    ))?;
    if removed == 0 {
        output::note(
            "warning: the history had nothing with this value; check the attribute's name, and the spelling and case",
        );
    }
    Ok(Exit::Done)
}
