//! An external merge sort of requests by time. Requests with equal times keep the order of their lines.
//!
//! Requests are buffered up to [`SortBounds::bytes`], then sorted and written to a temporary file, called a
//! run. Whenever a level has `fan_in` runs, they are merged into one run of the next level. This keeps at most
//! [`MAX_LEVELS`] times `fan_in` files open.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, binary_heap::PeekMut},
    fs::File,
    io::{self, BufReader, BufWriter, Read as _, Seek as _, Write as _},
};

use tollgate_limit::{Cost, Nanos};

use crate::access_log::Request;

/// The allocator's overhead for the values of one request.
const ALLOCATION_OVERHEAD: usize = 16;
/// With the default bounds, this many levels hold more than any disk.
const MAX_LEVELS: usize = 8;

/// The memory and files that a sort may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SortBounds {
    /// The size of the in-memory buffer; 64 MiB by default.
    pub bytes: usize,
    /// The number of temporary files that are merged at once; 32 by default, and at least 2.
    pub fan_in: usize,
}

impl Default for SortBounds {
    fn default() -> Self {
        Self {
            bytes: 64 << 20,
            fan_in: 32,
        }
    }
}

/// Accepts requests in any order, and returns them sorted.
#[derive(Debug)]
pub(crate) struct Sorter {
    bounds: SortBounds,
    buffer: Vec<Request>,
    /// The heap memory that the buffered requests use for their values.
    value_bytes: usize,
    /// Level 0 holds spilled buffers, and each further level holds merges of the one before.
    levels: Vec<Vec<Run>>,
    runs: u64,
}

impl Sorter {
    pub(crate) const fn new(bounds: SortBounds) -> Self {
        Self {
            bounds,
            buffer: Vec::new(),
            value_bytes: 0,
            levels: Vec::new(),
            runs: 0,
        }
    }

    pub(crate) fn push(&mut self, request: Request) -> io::Result<()> {
        self.value_bytes = self
            .value_bytes
            .saturating_add(request.joined().len())
            .saturating_add(ALLOCATION_OVERHEAD);
        self.buffer.push(request);
        let fixed = self.buffer.capacity().saturating_mul(Request::FIXED_BYTES);
        if fixed.saturating_add(self.value_bytes) >= self.bounds.bytes {
            self.write_run()?;
        }
        Ok(())
    }

    /// How often the buffer was spilled to a file.
    #[cfg(test)]
    pub(crate) const fn runs(&self) -> u64 {
        self.runs
    }

    /// Returns all requests in order.
    pub(crate) fn finish(mut self) -> io::Result<Merged> {
        sort(&mut self.buffer);
        let mut runs: Vec<Run> = self.levels.into_iter().flatten().collect();
        let fan_in = self.bounds.fan_in.max(2);
        while runs.len() > fan_in {
            // The first levels have the shortest runs.
            let short: Vec<Run> = runs.drain(..fan_in).collect();
            runs.push(merge(short)?);
        }
        let mut sources = open_runs(runs)?;
        sources.push(Source::Memory(self.buffer.into_iter()));
        Merged::new(sources)
    }

    fn write_run(&mut self) -> io::Result<()> {
        sort(&mut self.buffer);
        let mut writer = RunWriter::new()?;
        for request in self.buffer.drain(..) {
            writer.write(&request)?;
        }
        self.value_bytes = 0;
        self.runs = self.runs.saturating_add(1);
        let mut run = writer.finish()?;
        for level in 0..MAX_LEVELS {
            if self.levels.len() <= level {
                self.levels.push(Vec::new());
            }
            let Some(runs) = self.levels.get_mut(level) else {
                break;
            };
            runs.push(run);
            if runs.len() < self.bounds.fan_in.max(2) {
                return Ok(());
            }
            run = merge(std::mem::take(runs))?;
        }
        // Unreachable in practice: the disk fills up before the last level does.
        self.levels.push(vec![run]);
        Ok(())
    }
}

fn sort(requests: &mut [Request]) {
    requests.sort_unstable_by_key(|request| (request.time, request.line));
}

fn open_runs(runs: Vec<Run>) -> io::Result<Vec<Source>> {
    let files = runs.into_iter().map(|run| Ok(Source::File(run.open()?)));
    files.collect()
}

fn merge(runs: Vec<Run>) -> io::Result<Run> {
    let mut writer = RunWriter::new()?;
    for request in Merged::new(open_runs(runs)?)? {
        writer.write(&request?)?;
    }
    writer.finish()
}

/// A k-way merge of sorted sources.
#[derive(Debug)]
pub(crate) struct Merged {
    heads: BinaryHeap<Reverse<Head>>,
    sources: Vec<Source>,
}

#[derive(Debug)]
enum Source {
    Memory(std::vec::IntoIter<Request>),
    File(RunReader),
}

impl Source {
    fn next(&mut self) -> io::Result<Option<Request>> {
        match self {
            Self::Memory(requests) => Ok(requests.next()),
            Self::File(run) => run.next(),
        }
    }
}

/// The next request of one source.
#[derive(Debug)]
struct Head {
    request: Request,
    source: usize,
}

impl Head {
    const fn order(&self) -> (Nanos, u64) {
        (self.request.time, self.request.line)
    }
}

impl PartialEq for Head {
    fn eq(&self, other: &Self) -> bool {
        self.order() == other.order()
    }
}

impl Eq for Head {}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.order().cmp(&other.order())
    }
}

impl Merged {
    fn new(mut sources: Vec<Source>) -> io::Result<Self> {
        let mut heads = BinaryHeap::with_capacity(sources.len());
        for (at, source) in sources.iter_mut().enumerate() {
            if let Some(request) = source.next()? {
                heads.push(Reverse(Head {
                    request,
                    source: at,
                }));
            }
        }
        Ok(Self { heads, sources })
    }

    fn step(&mut self) -> io::Result<Option<Request>> {
        let Some(mut first) = self.heads.peek_mut() else {
            return Ok(None);
        };
        let source = self.sources.get_mut(first.0.source);
        let next = source.map_or(Ok(None), Source::next)?;
        Ok(Some(match next {
            Some(next) => std::mem::replace(&mut first.0.request, next),
            None => PeekMut::pop(first).0.request,
        }))
    }
}

impl Iterator for Merged {
    type Item = io::Result<Request>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step().transpose()
    }
}

/// A sanity bound on one request: 1,024 fields, each as long as a decoded line.
const MAX_VALUE_BYTES: u64 = 256 << 20;
/// The I/O buffer of a run.
const BUFFER_BYTES: usize = 64 << 10;

/// Writes a run. Each request is its time, line, cost and value length as little-endian `u64`s, then its
/// values.
#[derive(Debug)]
struct RunWriter(BufWriter<File>);

impl RunWriter {
    fn new() -> io::Result<Self> {
        Ok(Self(BufWriter::with_capacity(
            BUFFER_BYTES,
            tempfile::tempfile()?,
        )))
    }

    fn write(&mut self, request: &Request) -> io::Result<()> {
        let values = request.joined();
        let words = [
            request.time.as_nanos(),
            request.line,
            request.cost.units(),
            values.len() as u64,
        ];
        for word in words {
            self.0.write_all(&word.to_le_bytes())?;
        }
        self.0.write_all(values.as_bytes())
    }

    fn finish(self) -> io::Result<Run> {
        let file = self.0.into_inner();
        Ok(Run(file.map_err(io::IntoInnerError::into_error)?))
    }
}

/// Sorted requests in an unnamed temporary file, which disappears when it is closed.
#[derive(Debug)]
struct Run(File);

impl Run {
    fn open(mut self) -> io::Result<RunReader> {
        self.0.rewind()?;
        Ok(RunReader(BufReader::with_capacity(BUFFER_BYTES, self.0)))
    }
}

#[derive(Debug)]
struct RunReader(BufReader<File>);

impl RunReader {
    fn next(&mut self) -> io::Result<Option<Request>> {
        let Some(time) = self.word()? else {
            return Ok(None);
        };
        let mut word = || self.word()?.ok_or_else(corrupt);
        let (line, cost, length) = (word()?, word()?, word()?);
        if length > MAX_VALUE_BYTES {
            return Err(corrupt());
        }
        let mut values = vec![0; usize::try_from(length).map_err(|_long| corrupt())?];
        self.0.read_exact(&mut values)?;
        let values = String::from_utf8(values).map_err(|_bytes| corrupt())?;
        let cost = Cost::new(cost).map_err(|_large| corrupt())?;
        Ok(Some(Request::new(
            Nanos::new(time),
            line,
            cost,
            values.into(),
        )))
    }

    /// The next word; `None` if the file ends before it.
    fn word(&mut self) -> io::Result<Option<u64>> {
        let mut bytes = [0; 8];
        match self.0.read_exact(&mut bytes) {
            Ok(()) => Ok(Some(u64::from_le_bytes(bytes))),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a temporary file was changed")
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use tollgate_limit::{Cost, Nanos};

    use super::{SortBounds, Sorter};
    use crate::access_log::Request;

    fn request(time: u64, line: u64, values: &str) -> Request {
        let cost = Cost::new(line % 7).unwrap();
        Request::new(Nanos::new(time), line, cost, values.into())
    }

    fn sorted(requests: &[Request], bounds: SortBounds) -> (Vec<Request>, u64) {
        let mut sorter = Sorter::new(bounds);
        for request in requests {
            sorter.push(request.clone()).unwrap();
        }
        let runs = sorter.runs();
        (sorter.finish().unwrap().map(Result::unwrap).collect(), runs)
    }

    /// Room for a handful of requests.
    const TINY: SortBounds = SortBounds {
        bytes: 600,
        fan_in: 3,
    };

    #[test]
    fn equal_times_keep_the_order_of_their_lines() {
        let times = [5, 3, 5, 3, 9, 5, 0, 3];
        let requests: Vec<_> = (1..)
            .zip(times)
            .map(|(line, time)| request(time, line, "v"))
            .collect();
        for bounds in [SortBounds::default(), TINY] {
            let (sorted, _) = sorted(&requests, bounds);
            let lines: Vec<_> = sorted.iter().map(|request| request.line).collect();
            assert_eq!(lines, [7, 2, 4, 8, 1, 3, 6, 5]);
        }
    }

    #[test]
    fn little_memory_makes_many_runs_and_the_same_order() {
        let mut state = 1_u64;
        let requests: Vec<_> = (1..=5000)
            .map(|line| {
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1);
                let length = (state >> 59) as usize;
                request(state >> 56, line, &"é\n".repeat(length))
            })
            .collect();
        let (in_memory, none) = sorted(&requests, SortBounds::default());
        let (in_files, runs) = sorted(&requests, TINY);
        assert_eq!(none, 0);
        assert!(runs > 500, "{runs} runs: the levels were not used");
        assert_eq!(in_memory, in_files);
    }

    #[test]
    fn empty_input_gives_empty_output() {
        assert_eq!(sorted(&[], TINY), (Vec::new(), 0));
    }

    proptest! {
        #[test]
        fn any_requests_come_out_once_and_in_order(times in vec(0_u64..50, 0..300), fan_in in 0_usize..5) {
            let requests: Vec<_> = (1..).zip(&times).map(|(line, time)| request(*time, line, "")).collect();
            let (sorted, _) = sorted(&requests, SortBounds { bytes: 500, fan_in });
            let mut wanted = requests;
            wanted.sort_by_key(|request| request.time);
            prop_assert_eq!(sorted, wanted);
        }
    }
}
