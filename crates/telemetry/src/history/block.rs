//! A *block* holds the refusals of one hour that have the same limit, reason and attribute names.
//!
//! It has a [`Row`] for each combination of values, and a row has a [`Cell`] for each minute with refusals.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    hash::{BuildHasher as _, Hash as _, Hasher as _},
    mem,
};

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use tollgate_limit::KeyValue;
use tollgate_wire::peer::history::MINUTE_MS;

pub(super) const HOUR_MS: u64 = 3_600_000;
const MAX_ROWS: usize = 16_384;
/// A longer value is cut off.
const MAX_VALUE_BYTES: usize = 256;
/// What the allocator adds to an allocation, at most.
const ALLOCATION_BYTES: usize = 16;

/// Finds a block and one of its rows.
#[derive(Debug)]
pub(super) struct Key<'a> {
    /// Hours since 1970.
    pub(super) hour: u64,
    pub(super) policy: &'a str,
    pub(super) limit: &'a str,
    pub(super) reason: &'a str,
    pub(super) values: SmallVec<Value<'a>, 4>,
}

#[derive(Debug)]
pub(super) struct Value<'a> {
    pub(super) name: &'a str,
    is_address: bool,
    /// `None` if the history had no room for it.
    pub(super) text: Option<Cow<'a, str>>,
}

/// Masks the value of an attribute, if that is a credential.
pub(super) type Display<'a> = &'a dyn Fn(&str, &str) -> String;

#[derive(Debug)]
pub(super) struct Block {
    pub(super) id: u64,
    pub(super) head: Head,
    /// In the order of their first refusals.
    pub(super) rows: Vec<Row>,
    /// The positions of the rows, by their ids.
    index: HashTable<u32>,
    /// The memory that the rows point to.
    heap_bytes: usize,
    /// How many of the rows the saved records have.
    saved_rows: usize,
    pub(super) has_changes: bool,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Head {
    pub(super) hour: u64,
    pub(super) policy: String,
    pub(super) limit: String,
    pub(super) reason: String,
    pub(super) columns: Vec<Column>,
    /// Set once the block takes no further rows. It is the column that those must give up.
    overflow: Option<usize>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Column {
    pub(super) name: String,
    is_address: bool,
    has_values: bool,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Row {
    /// A quick hash of the unmasked values, so it must not be saved.
    #[serde(skip)]
    id: u64,
    /// One bit for each.
    #[serde(skip)]
    unsaved_minutes: u64,
    pub(super) counters: Counters,
    /// One line for each column that has values.
    values: Box<str>,
    pub(super) cells: SmallVec<Cell, 2>,
}

/// The low half of the refusing counter's key, and of the tenant's part of it. Each is zero if a row has several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Counters(pub(super) u64, pub(super) u64);

/// The number of refusals in one minute, and the time of the last, in milliseconds of the hour.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct Cell(pub(super) u32, pub(super) u32);

/// What the saved records lack of a block.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct BlockChanges {
    pub(super) head: Head,
    /// The rows that remain of those saved earlier.
    kept: usize,
    /// The current cells of such rows, by position.
    changed: Vec<(usize, Counters, SmallVec<Cell, 2>)>,
    added: Vec<Row>,
}

/// The result of [`Block::add`].
pub(super) enum Added {
    ToKnownCell,
    /// The block has grown by this many bytes.
    InNewCell(usize),
    /// Nothing was added. The caller must give up the value at this position, which leads to another block.
    Overflow(usize),
}

impl<'a> From<KeyValue<'a>> for Value<'a> {
    #[inline]
    fn from(value: KeyValue<'a>) -> Self {
        Self {
            name: value.name,
            is_address: value.is_address,
            text: Some(value.text),
        }
    }
}

impl Key<'_> {
    #[inline]
    pub(super) fn block_id(&self, state: &RandomState) -> u64 {
        let mut hasher = state.build_hasher();
        (self.hour, self.policy, self.limit, self.reason).hash(&mut hasher);
        for value in &self.values {
            (value.name, value.text.is_some()).hash(&mut hasher);
        }
        hasher.finish()
    }

    #[inline]
    pub(super) fn row_id(&self, state: &RandomState) -> u64 {
        let mut hasher = state.build_hasher();
        for text in self.values.iter().filter_map(|value| value.text.as_deref()) {
            text.hash(&mut hasher);
        }
        hasher.finish()
    }
}

impl Head {
    #[cold]
    pub(super) fn of(key: &Key<'_>) -> Self {
        let columns = key.values.iter().map(|value| Column {
            name: value.name.to_owned(),
            is_address: value.is_address,
            has_values: value.text.is_some(),
        });
        Self {
            hour: key.hour,
            policy: key.policy.to_owned(),
            limit: key.limit.to_owned(),
            reason: key.reason.to_owned(),
            columns: columns.collect(),
            overflow: None,
        }
    }

    /// The key of a row, or without one, a key that finds only the block.
    pub(super) fn key<'a>(&'a self, row: Option<&'a Row>) -> Key<'a> {
        let values = self.values(row.map_or("", |row| &row.values));
        let values = values.map(|(column, text)| Value {
            name: &column.name,
            is_address: column.is_address,
            text: text.map(Cow::Borrowed),
        });
        Key {
            hour: self.hour,
            policy: &self.policy,
            limit: &self.limit,
            reason: &self.reason,
            values: values.collect(),
        }
    }

    /// Each column, with the row's value if it has values.
    pub(super) fn values_of<'a>(
        &'a self,
        row: &'a Row,
    ) -> impl Iterator<Item = (&'a Column, Option<&'a str>)> {
        self.values(&row.values)
    }

    fn values<'a>(&'a self, lines: &'a str) -> impl Iterator<Item = (&'a Column, Option<&'a str>)> {
        let mut lines = lines.split('\n');
        self.columns.iter().map(move |column| {
            let text = column.has_values.then(|| lines.next().unwrap_or_default());
            (column, text)
        })
    }
}

impl Block {
    #[cold]
    pub(super) const fn new(id: u64, head: Head) -> Self {
        Self {
            id,
            head,
            rows: Vec::new(),
            index: HashTable::new(),
            heap_bytes: 0,
            saved_rows: 0,
            has_changes: true,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let Head {
            policy,
            limit,
            columns,
            ..
        } = &self.head;
        let names = columns.iter().map(|column| &column.name);
        let names = names.chain([policy, limit]).map(String::len);
        // The table of blocks can be half empty.
        2 * size_of::<Self>()
            + names.map(|length| length + 64).sum::<usize>()
            + self.rows.capacity() * size_of::<Row>()
            + self.index.allocation_size()
            + self.heap_bytes
    }

    #[inline]
    pub(super) fn add(
        &mut self,
        id: u64,
        key: &Key<'_>,
        counters: Counters,
        cell: Cell,
        display: Display<'_>,
    ) -> Added {
        let found = self.index.find(id, |at| self.rows[*at as usize].id == id);
        let Some(row) = found.map(|at| &mut self.rows[*at as usize]) else {
            return match self.head.overflow {
                Some(column) => Added::Overflow(column),
                None => Added::InNewCell(self.insert(id, key, counters, cell, display)),
            };
        };
        self.has_changes = true;
        row.unsaved_minutes |= cell.minute_bit();
        row.counters.narrow(counters);
        if let Some(known) = row.cell_of(cell) {
            *known = Cell(known.0.saturating_add(cell.0), known.1.max(cell.1));
            return Added::ToKnownCell;
        }
        let before = row.heap_bytes();
        row.cells.push(cell);
        let grown = row.heap_bytes() - before;
        self.heap_bytes += grown;
        Added::InNewCell(grown)
    }

    #[cold]
    fn insert(
        &mut self,
        id: u64,
        key: &Key<'_>,
        counters: Counters,
        cell: Cell,
        display: Display<'_>,
    ) -> usize {
        let before = self.bytes();
        let texts = key.values.iter().filter_map(|value| {
            let shown = display(value.name, value.text.as_deref()?);
            Some(stored_text(&shown).into_owned())
        });
        self.push(Row {
            id,
            unsaved_minutes: 0,
            counters,
            values: Vec::from_iter(texts).join("\n").into(),
            cells: SmallVec::from_iter([cell]),
        });
        self.has_changes = true;
        if self.rows.len() == MAX_ROWS {
            self.close();
        }
        self.bytes() - before
    }

    fn push(&mut self, row: Row) {
        let position = u32::try_from(self.rows.len()).unwrap_or(u32::MAX);
        self.index
            .insert_unique(row.id, position, |at| self.rows[*at as usize].id);
        self.heap_bytes += row.heap_bytes();
        self.rows.push(row);
    }

    /// Makes further rows give up the column with the most different values, which is what a flood varies. An address
    /// counts twice, because a ticket more often names something else.
    fn close(&mut self) -> Option<usize> {
        /// The last rows show what the flood is.
        const SAMPLE_ROWS: usize = 512;
        let columns = self.head.columns.iter().enumerate();
        let columns = columns.filter(|(_, column)| column.has_values).enumerate();
        let varied = columns.max_by_key(|(line, (_, column))| {
            let rows = self.rows.iter().rev().take(SAMPLE_ROWS);
            let values = rows.map(|row| row.values.split('\n').nth(*line));
            BTreeSet::from_iter(values).len() << u8::from(column.is_address)
        });
        self.head.overflow = varied.map(|(_, (position, _))| position);
        self.head.overflow
    }

    /// Removes the later half of the rows. Returns them, and the column that they must give up.
    pub(super) fn halve(&mut self) -> Option<(Vec<Row>, usize)> {
        let column = self.close()?;
        Some((self.truncate(self.rows.len() / 2), column))
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&Head, &Row) -> bool) {
        if self.rows.iter().all(|row| is_kept(&self.head, row)) {
            return;
        }
        for row in self.truncate(0) {
            if is_kept(&self.head, &row) {
                self.push(row);
            }
        }
    }

    fn truncate(&mut self, length: usize) -> Vec<Row> {
        if length >= self.rows.len() {
            return Vec::new();
        }
        let mut rows = mem::replace(&mut self.rows, Vec::with_capacity(length));
        let removed = rows.split_off(length);
        self.index = HashTable::with_capacity(length);
        self.heap_bytes = 0;
        rows.into_iter().for_each(|row| self.push(row));
        self.saved_rows = self.saved_rows.min(length);
        self.has_changes = true;
        removed
    }

    pub(super) fn take_changes(&mut self, is_snapshot: bool) -> BlockChanges {
        self.has_changes = false;
        let saved = mem::replace(&mut self.saved_rows, self.rows.len());
        let kept = if is_snapshot { 0 } else { saved };
        let mut changed = Vec::new();
        for (position, row) in self.rows.iter_mut().enumerate() {
            let minutes = mem::take(&mut row.unsaved_minutes);
            if minutes != 0 && position < kept {
                let cells = row.cells.iter().copied();
                let cells = cells.filter(|cell| minutes & cell.minute_bit() != 0);
                changed.push((position, row.counters, cells.collect()));
            }
        }
        BlockChanges {
            head: self.head.clone(),
            kept,
            changed,
            added: self.rows[kept..].to_vec(),
        }
    }

    pub(super) fn restore(&mut self, changes: BlockChanges, state: &RandomState) {
        self.head = changes.head;
        self.truncate(changes.kept);
        for (position, counters, cells) in changes.changed {
            let Some(row) = self.rows.get_mut(position) else {
                continue;
            };
            self.heap_bytes -= row.heap_bytes();
            row.counters = counters;
            for cell in cells {
                match row.cell_of(cell) {
                    Some(known) => *known = cell,
                    None => row.cells.push(cell),
                }
            }
            self.heap_bytes += row.heap_bytes();
        }
        for row in changes.added {
            // A row with a credential gets another id than it had, so its next refusal starts a second row.
            let id = self.head.key(Some(&row)).row_id(state);
            self.push(Row { id, ..row });
        }
    }
}

impl Row {
    #[inline]
    fn cell_of(&mut self, other: Cell) -> Option<&mut Cell> {
        let mut cells = self.cells.iter_mut().rev();
        cells.find(|cell| cell.minute() == other.minute())
    }

    fn heap_bytes(&self) -> usize {
        let cells = match self.cells.spilled() {
            true => self.cells.capacity() * size_of::<Cell>(),
            false => 0,
        };
        self.values.len() + cells + ALLOCATION_BYTES
    }
}

impl Counters {
    #[inline]
    fn narrow(&mut self, other: Self) {
        let common = |one: u64, other: u64| if one == other { one } else { 0 };
        *self = Self(common(self.0, other.0), common(self.1, other.1));
    }
}

impl Cell {
    #[inline]
    pub(super) const fn of_one(unix_ms: u64) -> Self {
        Self(1, (unix_ms % HOUR_MS) as u32)
    }

    #[inline]
    pub(super) const fn minute(self) -> u64 {
        self.1 as u64 / MINUTE_MS % 60
    }

    #[inline]
    const fn minute_bit(self) -> u64 {
        1 << self.minute()
    }
}

/// A value as a row has it: short, and without control characters.
pub(super) fn stored_text(value: &str) -> Cow<'_, str> {
    if value.contains(char::is_control) {
        let line = value.replace(char::is_control, "\u{fffd}");
        return stored_text(&line).into_owned().into();
    }
    value[..value.floor_char_boundary(MAX_VALUE_BYTES)].into()
}
