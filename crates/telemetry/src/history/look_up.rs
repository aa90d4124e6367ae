//! Finds a customer's refusals in the history, and sums those of a counter.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use parking_lot::Mutex;
use tollgate_wire::peer::history::{
    HistoryFilter, HistoryReply, KeyRefusals, MINUTE_MS, RefusalSpan,
};

use super::{
    block::{Block, Column, Counters, HOUR_MS, Head, Row, stored_text},
    refusals::Refusals,
};

/// Beyond this many spans, the rows of a block are summed at once, because a reply could not keep them apart.
const MAX_SEPARATE_SPANS: usize = 2 * RefusalSpan::MAX;
const MAX_UNNAMED_SPANS: usize = 20;

pub(super) type ByCounter = BTreeMap<u64, KeyRefusals>;

/// The value that a filter has for each column of a block.
struct Wanted<'a>(Vec<Option<Cow<'a, str>>>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    No,
    /// The row has given up the wanted attribute.
    Unknown,
    Yes,
}

/// The refusals of some rows of one block, by minute.
struct Minutes {
    /// As in a span.
    attributes: Option<Vec<(String, String)>>,
    sums: [KeyRefusals; 60],
}

/// Takes the lock for one block at a time, so that refusals on other threads hardly wait.
pub(super) fn list(
    refusals: &Mutex<Refusals>,
    since_ms: u64,
    filters: &[HistoryFilter],
) -> HistoryReply {
    let is_recent = |block: &&Block| block.head.hour >= since_ms / HOUR_MS;
    let ids = Vec::from_iter(refusals.lock().blocks().filter(is_recent).map(|it| it.id));
    let mut reply = HistoryReply::default();
    for id in ids {
        if let Some(block) = refusals.lock().block(id) {
            list_block(block, since_ms, filters, &mut reply);
        }
    }
    RefusalSpan::join(&mut reply.refusals, RefusalSpan::MAX);
    RefusalSpan::join(&mut reply.unnamed, MAX_UNNAMED_SPANS);
    reply
}

fn list_block(block: &Block, since_ms: u64, filters: &[HistoryFilter], reply: &mut HistoryReply) {
    let head = &block.head;
    let wanted = Vec::from_iter(filters.iter().filter_map(|it| Wanted::new(head, it)));
    if wanted.is_empty() {
        return;
    }
    let (mut rest, mut unnamed) = (Minutes::new(), Minutes::new());
    // The values of other customers' rows are not part of the result.
    unnamed.attributes = Some(Vec::new());
    for row in &block.rows {
        match wanted.iter().map(|it| it.fit(head, row)).max() {
            Some(Fit::Yes) if reply.refusals.len() < MAX_SEPARATE_SPANS => {
                let mut own = Minutes::new();
                own.add(head, row);
                own.add_spans(head, since_ms, &mut reply.refusals);
            }
            Some(Fit::Yes) => rest.add(head, row),
            Some(Fit::Unknown) => unnamed.add(head, row),
            Some(Fit::No) | None => {}
        }
    }
    rest.add_spans(head, since_ms, &mut reply.refusals);
    unnamed.add_spans(head, since_ms, &mut reply.unnamed);
}

pub(super) fn sum(refusals: &Refusals, since_ms: u64, wanted: &BTreeSet<u64>) -> ByCounter {
    let mut sums = ByCounter::new();
    let is_needed = |block: &&Block| !wanted.is_empty() && block.head.hour >= since_ms / HOUR_MS;
    for Block { head, rows, .. } in refusals.blocks().filter(is_needed) {
        for row in rows {
            let Counters(whole, part) = row.counters;
            let counters = [Some(whole), (part != whole).then_some(part)];
            for counter in counters.iter().flatten().filter(|it| wanted.contains(it)) {
                for cell in cells_of(head, row).filter(|cell| cell.last_ms >= since_ms) {
                    sums.entry(*counter).or_default().add(cell);
                }
            }
        }
    }
    sums
}

fn cells_of(head: &Head, row: &Row) -> impl Iterator<Item = KeyRefusals> {
    row.cells.iter().map(|cell| KeyRefusals {
        count: cell.0.into(),
        last_ms: head.hour * HOUR_MS + u64::from(cell.1),
    })
}

impl<'a> Wanted<'a> {
    /// `None` if no row of the block can fit.
    fn new(head: &Head, filter: &'a HistoryFilter) -> Option<Self> {
        if filter.policy != head.policy {
            return None;
        }
        let values = Vec::from_iter(head.columns.iter().map(|column| {
            let mut pairs = filter.attributes.iter();
            let (_, value) = pairs.find(|(name, _)| *name == column.name)?;
            Some(stored_text(value))
        }));
        values.iter().any(Option::is_some).then_some(Self(values))
    }

    fn fit(&self, head: &Head, row: &Row) -> Fit {
        let mut fit = Fit::Unknown;
        for ((_, text), wanted) in head.values_of(row).zip(&self.0) {
            match text.zip(wanted.as_deref()) {
                Some((text, wanted)) if text != wanted => return Fit::No,
                Some(_) => fit = Fit::Yes,
                None => {}
            }
        }
        fit
    }
}

impl Minutes {
    fn new() -> Self {
        Self {
            attributes: None,
            sums: [KeyRefusals::default(); 60],
        }
    }

    fn add(&mut self, head: &Head, row: &Row) {
        let values = || {
            head.values_of(row)
                .map(|(column, text)| (column, text.unwrap_or_default()))
        };
        let owned = |(column, text): (&Column, &str)| (column.name.clone(), text.to_owned());
        let known = self
            .attributes
            .get_or_insert_with(|| values().map(owned).collect());
        for ((_, common), (_, text)) in known.iter_mut().zip(values()) {
            if common != text {
                common.clear();
            }
        }
        for cell in cells_of(head, row) {
            self.sums[(cell.last_ms / MINUTE_MS % 60) as usize].add(cell);
        }
    }

    /// Adds a span for each run of minutes with refusals.
    fn add_spans(&self, head: &Head, since_ms: u64, spans: &mut Vec<RefusalSpan>) {
        let is_empty = |minute: &KeyRefusals| minute.count == 0 || minute.last_ms < since_ms;
        for run in self.sums.split(is_empty) {
            let Some((first, last)) = run.first().zip(run.last()) else {
                continue;
            };
            spans.push(RefusalSpan {
                policy: head.policy.clone(),
                limit: head.limit.clone(),
                reason: head.reason.clone(),
                attributes: self.attributes.clone().unwrap_or_default(),
                from_ms: first.last_ms - first.last_ms % MINUTE_MS,
                last_ms: last.last_ms,
                count: run.iter().map(|minute| minute.count).sum(),
            });
        }
    }
}
