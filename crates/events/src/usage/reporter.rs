//! Sums a running node's own usage records, for the [polls](super::poll) of `tollgate usage`.
//!
//! A node runs one report at a time, on a thread of its own. Checks must not notice it, so the thread takes only a share
//! of a core, and sends its sums on before they outgrow their memory.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt, io, mem,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use tollgate_limit::Nanos;
use tollgate_node::{Clock as _, TokioClock};

use super::{
    directory,
    ledger::Ledger,
    poll::{FORMAT, Poll, Response},
    totals::Totals,
};
use crate::{batch::State, rotating_file::open_lines};

const MAX_SUMS_BYTES: usize = 64 << 20;
/// Small enough not to delay a check on the thread that passes it on.
const PAGE_BYTES: usize = 64 << 10;
const MAX_WAITING_PAGES: usize = 32;
/// A report that is not polled for this long is dropped.
const ABANDONED_AFTER: Nanos = Nanos::from_millis(10_000);
/// The thread rests after each such stretch of work.
const STRETCH: Nanos = Nanos::from_millis(2);
const MAX_MILLICORES: u64 = 500;

pub struct Reporter {
    source: Source,
    /// Above this, the sums so far are sent, and the command adds the later ones to them.
    max_sums_bytes: usize,
    clock: TokioClock,
    /// The process's CPU limit in millicores, if it has one.
    cpu_limit: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    current: Mutex<Option<Arc<Job>>>,
}

/// Where a node's usage is.
#[derive(Clone, Debug)]
pub struct Source {
    pub data_dir: PathBuf,
    /// `None` if usage goes only to standard output or the webhook.
    pub file: Option<PathBuf>,
    /// The journal has all usage before this Unix millisecond.
    pub saved_until: Arc<AtomicU64>,
}

#[derive(Debug)]
struct Job {
    id: u64,
    state: Mutex<JobState>,
    was_polled: Condvar,
}

#[derive(Debug, Default)]
struct JobState {
    pages: VecDeque<String>,
    /// The number of the first of the `pages`.
    first_page: u64,
    percent: u64,
    end: Option<Result<(), String>>,
    polled_at: Nanos,
}

/// The thread's side of a job.
struct Worker {
    job: Arc<Job>,
    clock: TokioClock,
    millicores: u64,
    max_sums_bytes: usize,
    rested_at: Nanos,
    /// The text for the next page.
    text: String,
}

impl Reporter {
    /// The sums may take a quarter of `max_memory_bytes`, up to 64 MiB.
    pub fn new(
        source: Source,
        max_memory_bytes: u64,
        clock: TokioClock,
        cpu_limit: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    ) -> Self {
        let quarter = usize::try_from(max_memory_bytes / 4).unwrap_or(usize::MAX);
        Self {
            source,
            max_sums_bytes: quarter.min(MAX_SUMS_BYTES),
            clock,
            cpu_limit,
            current: Mutex::default(),
        }
    }

    /// Takes a [`Poll`] and returns a [`Response`], both as JSON. It never waits.
    pub fn respond(&self, poll: &str) -> String {
        let poll = serde_json::from_str::<Poll>(poll).ok();
        let response = match poll.filter(|poll| poll.format == FORMAT) {
            Some(poll) => self.handle_poll(poll),
            None => Response::Failed("runs another release than this command".to_owned()),
        };
        serde_json::to_string(&response).unwrap_or_default()
    }

    fn handle_poll(&self, poll: Poll) -> Response {
        let (mut current, now) = (self.current.lock(), self.clock.now());
        match &*current {
            Some(job) if job.id == poll.id => job.handle_poll(now, poll.page),
            Some(_) | None if poll.page > 0 => {
                Response::Failed("restarted, or dropped the report; try again".to_owned())
            }
            Some(job) if !job.state.lock().is_over(now) => Response::Pending(0),
            Some(_) | None => match self.start(now, poll) {
                Ok(job) => {
                    *current = Some(job);
                    Response::Pending(0)
                }
                Err(error) => Response::Failed(error.to_string()),
            },
        }
    }

    fn start(&self, now: Nanos, poll: Poll) -> io::Result<Arc<Job>> {
        let Source {
            data_dir,
            file,
            saved_until,
        } = self.source.clone();
        let saved_until = saved_until.load(Ordering::Acquire);
        let file = file.ok_or_else(|| {
            io::Error::other(
                "sends its usage to a webhook or standard output, and has no event file; sum the \
                 receiver's files, or set events.file to a path",
            )
        })?;
        let job = Arc::new(Job {
            id: poll.id,
            state: Mutex::new(JobState {
                polled_at: now,
                ..JobState::default()
            }),
            was_polled: Condvar::new(),
        });
        let share = (self.cpu_limit)().map_or(MAX_MILLICORES, |limit| limit / 4);
        let mut worker = Worker {
            job: Arc::clone(&job),
            clock: self.clock.clone(),
            millicores: share.clamp(1, MAX_MILLICORES),
            max_sums_bytes: self.max_sums_bytes,
            rested_at: now,
            text: String::new(),
        };
        let mut ledger = Ledger::new(poll.query);
        ledger.totals.completeness.add_runs(poll.known);
        let builder = thread::Builder::new().name("usage-report".to_owned());
        builder.spawn(move || {
            let result = worker.run(ledger, &data_dir, &file, saved_until);
            let mut state = worker.job.state.lock();
            if result.is_err() {
                state.pages.clear();
            }
            state.end = Some(result.map_err(|error| error.to_string()));
        })?;
        Ok(job)
    }
}

impl fmt::Debug for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Reporter");
        fields.field("source", &self.source).finish_non_exhaustive()
    }
}

impl Job {
    /// A page stays until the next is asked for, so a poll can be repeated.
    fn handle_poll(&self, now: Nanos, page: u64) -> Response {
        let state = &mut *self.state.lock();
        state.polled_at = now;
        if page > state.first_page && state.pages.pop_front().is_some() {
            state.first_page += 1;
            self.was_polled.notify_one();
        }
        match (state.pages.front(), &state.end) {
            (_, Some(Err(cause))) => Response::Failed(cause.clone()),
            _ if page != state.first_page => Response::Failed("got polls out of order".to_owned()),
            (Some(text), _) => Response::Page(text.clone()),
            (None, Some(Ok(()))) => Response::Done,
            (None, None) => Response::Pending(state.percent),
        }
    }
}

impl JobState {
    fn is_abandoned(&self, now: Nanos) -> bool {
        now.saturating_sub(self.polled_at) > ABANDONED_AFTER
    }

    fn is_over(&self, now: Nanos) -> bool {
        self.is_abandoned(now) || (self.end.is_some() && self.pages.is_empty())
    }
}

impl Worker {
    fn run(
        &mut self,
        mut ledger: Ledger,
        data_dir: &Path,
        file: &Path,
        saved_until: u64,
    ) -> io::Result<()> {
        let unix_ms = self.clock.unix_millis(self.clock.now());
        let unwritten =
            directory::unwritten_events(data_dir, State::Running, saved_until, unix_ms)?;
        // A file may be rotated or compressed meanwhile. It then has a new name, and its records are repeats.
        let mut read = BTreeSet::new();
        let mut read_bytes = 0;
        loop {
            let mut files = directory::own_files(data_dir, file)?;
            files.retain(|(path, _)| read.insert(path.clone()));
            if files.is_empty() {
                break;
            }
            let all_bytes = read_bytes + files.iter().map(|(_, bytes)| bytes).sum::<u64>();
            for (path, bytes) in files {
                match open_lines(&path) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    text => self.read(&mut ledger, text, &path)?,
                }
                read_bytes += bytes;
                self.job.state.lock().percent = read_bytes * 100 / all_bytes.max(1);
            }
        }
        for text in unwritten {
            self.read(&mut ledger, Ok(text.as_bytes()), data_dir)?;
        }
        self.send_sums(&mut ledger)?;
        self.send(&ledger.totals)?;
        let last_page = mem::take(&mut self.text);
        self.job.state.lock().pages.push_back(last_page);
        Ok(())
    }

    fn read(
        &mut self,
        ledger: &mut Ledger,
        text: io::Result<impl io::BufRead>,
        path: &Path,
    ) -> io::Result<()> {
        let located = |cause: &dyn fmt::Display| {
            io::Error::other(format!("cannot sum {}: {cause}", path.display()))
        };
        let text = text.map_err(|error| located(&error))?;
        let read = ledger.read_lines(
            text,
            path,
            |_| None,
            |ledger| {
                if ledger.sums_bytes > self.max_sums_bytes {
                    self.send_sums(ledger)?;
                }
                self.rest_if_due()
            },
        );
        read.map_err(|error| located(&error))
    }

    fn send_sums(&mut self, ledger: &mut Ledger) -> io::Result<()> {
        ledger.sums_bytes = 0;
        let mut parts = ledger.totals.take_sums();
        parts.try_for_each(|part| self.send(&part))
    }

    fn send(&mut self, totals: &Totals) -> io::Result<()> {
        self.text += &serde_json::to_string(totals)?;
        self.text.push('\n');
        while self.text.len() > PAGE_BYTES {
            let end = self.text.floor_char_boundary(PAGE_BYTES);
            let page = self.text[..end].to_owned();
            self.text.drain(..end);
            self.job.state.lock().pages.push_back(page);
        }
        self.rest_if_due()
    }

    /// Rests for long enough to keep to its share, and then until the command has taken enough pages.
    fn rest_if_due(&mut self) -> io::Result<()> {
        let now = self.clock.now();
        let worked = now.saturating_sub(self.rested_at);
        if worked < STRETCH {
            return Ok(());
        }
        // A long stretch has mostly waited for the disk or for a core.
        let worked_nanos = worked.as_nanos().min(4 * STRETCH.as_nanos());
        let rest = Nanos::new(worked_nanos * (1_000 - self.millicores) / self.millicores);
        let until = now.saturating_add(rest);
        let mut state = self.job.state.lock();
        loop {
            self.rested_at = self.clock.now();
            if state.is_abandoned(self.rested_at) {
                return Err(io::Error::other("the command stopped polling"));
            }
            let wait = match state.pages.len() < MAX_WAITING_PAGES {
                true if self.rested_at >= until => return Ok(()),
                true => until.saturating_sub(self.rested_at),
                false => ABANDONED_AFTER,
            };
            self.job
                .was_polled
                .wait_for(&mut state, Duration::from(wait));
        }
    }
}
