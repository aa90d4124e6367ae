//! Polls all watched files in one round, because a wakeup costs more than a poll.
//!
//! A read or a reload can hang, as on a network file system, and must not delay other files, least
//! of all the revocation of a token. Two threads therefore take turns, so that one is already
//! waiting for the next round while the other polls. A round skips any source that is still in use.
//!
//! Invariant: a thread starts a round only after another is waiting or has been started.

use std::{
    fmt, io,
    sync::{
        self, Arc, TryLockError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};
use tracing::{error, warn};

use super::{CONFIRM_INTERVAL, POLL_INTERVAL, Watch};

/// The most threads that wait for a turn. Any other ends after its round.
const MAX_WAITING: usize = 2;
/// A source that this many rounds have skipped in a row is logged, after about six seconds.
const SKIPS_BEFORE_LOG: u32 = 8;

/// The handle of the threads, which stop when it is dropped. They are detached, so that a read that hangs cannot block
/// the node's shutdown.
pub(crate) struct Watcher(Arc<Shared>);

struct Shared {
    sources: Vec<SharedSource>,
    state: Mutex<State>,
    changed: Condvar,
}

struct SharedSource {
    name: &'static str,
    /// A panic poisons the lock, so that later rounds skip the source too.
    entry: sync::Mutex<Entry>,
    skips: AtomicU32,
}

struct Entry {
    watch: Watch,
    /// The value of [`State::reloads`] at its last poll.
    reloads: u64,
    polled_at: Instant,
}

struct State {
    is_stopped: bool,
    /// How often the operator has signalled that the files are completely written.
    reloads: u64,
    /// The time of the first round for which no thread waits.
    next_turn: Instant,
    waiting: usize,
}

impl Watcher {
    pub(crate) fn start(watches: Vec<Watch>) -> io::Result<Self> {
        let source = |watch: Watch| SharedSource {
            name: watch.name,
            entry: sync::Mutex::new(Entry {
                watch,
                reloads: 0,
                polled_at: now(),
            }),
            skips: AtomicU32::new(0),
        };
        let shared = Arc::new(Shared {
            sources: watches.into_iter().map(source).collect(),
            state: Mutex::new(State {
                is_stopped: false,
                reloads: 0,
                next_turn: now() + POLL_INTERVAL,
                waiting: 0,
            }),
            changed: Condvar::new(),
        });
        shared.start_thread()?;
        Ok(Self(shared))
    }

    /// Reads the files at once, and applies them without waiting for a second poll.
    pub(crate) fn reload_now(&self) {
        let mut state = self.0.state.lock();
        state.reloads += 1;
        state.next_turn = now();
        self.0.changed.notify_all();
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.0.state.lock().is_stopped = true;
        self.0.changed.notify_all();
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Watcher").finish_non_exhaustive()
    }
}

impl Shared {
    fn start_thread(self: &Arc<Self>) -> io::Result<()> {
        let shared = Arc::clone(self);
        let thread = thread::Builder::new().name("files".to_owned());
        thread.spawn(move || shared.take_turns()).map(drop)
    }

    fn take_turns(self: &Arc<Self>) {
        while self.wait_for_turn() {
            let pause = self.poll_all();
            if pause < POLL_INTERVAL {
                let mut state = self.state.lock();
                self.changed
                    .wait_while_for(&mut state, |state| !state.is_stopped, pause);
                drop(state);
                self.poll_all();
            }
        }
    }

    /// Returns false if the thread must end instead.
    fn wait_for_turn(self: &Arc<Self>) -> bool {
        let mut state = self.state.lock();
        if state.waiting >= MAX_WAITING {
            return false;
        }
        state.waiting += 1;
        // A signal restarts the schedule, so each waiting thread takes a new turn.
        let mut has_turn = false;
        while !has_turn && !state.is_stopped {
            let reloads = state.reloads;
            let turn = state.next_turn.max(now());
            state.next_turn = turn + POLL_INTERVAL;
            let must_wait = |state: &mut State| !state.is_stopped && state.reloads == reloads;
            self.changed.wait_while_until(&mut state, must_wait, turn);
            has_turn = state.reloads == reloads;
        }
        state.waiting -= 1;
        if !state.is_stopped
            && state.waiting == 0
            && let Err(error) = self.start_thread()
        {
            error!(%error, "files are not watched any more: restart the node");
        }
        !state.is_stopped
    }

    /// Returns the shortest time after which a source wants its next poll.
    fn poll_all(&self) -> Duration {
        let mut pause = POLL_INTERVAL;
        for source in &self.sources {
            let state = self.state.lock();
            if state.is_stopped {
                break;
            }
            let reloads = state.reloads;
            drop(state);
            pause = pause.min(source.poll(reloads).unwrap_or(POLL_INTERVAL));
        }
        pause
    }
}

impl SharedSource {
    /// Returns the time until its next poll, or `None` if it was skipped.
    fn poll(&self, reloads: u64) -> Option<Duration> {
        let mut entry = self
            .entry
            .try_lock()
            .map_err(|cause| self.skip(&cause))
            .ok()?;
        self.skips.store(0, Relaxed);
        let is_complete = entry.reloads < reloads;
        // A slow round can end just before the next, and two such polls would not show that a file
        // is completely written.
        if !is_complete && now() < entry.polled_at + CONFIRM_INTERVAL {
            return None;
        }
        entry.reloads = entry.reloads.max(reloads);
        entry.polled_at = now();
        Some((entry.watch.poll)(is_complete))
    }

    fn skip<T>(&self, cause: &TryLockError<T>) {
        if self.skips.fetch_add(1, Relaxed) != SKIPS_BEFORE_LOG - 1 {
            return;
        }
        let files = self.name;
        match cause {
            TryLockError::Poisoned(_) => {
                error!(files, "files are not watched any more: restart the node");
            }
            TryLockError::WouldBlock => {
                warn!(
                    files,
                    "files take long to load; still watching the others; check their file system"
                );
            }
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "only schedules the polls")]
pub(super) fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use std::{
        collections::HashSet,
        sync::mpsc::{self, Receiver, RecvTimeoutError},
        thread::{self, ThreadId},
        time::Duration,
    };

    use super::{POLL_INTERVAL, Relaxed, SKIPS_BEFORE_LOG, Watch, Watcher};

    const DEADLINE: Duration = Duration::from_secs(30);

    fn watch(mut poll: impl FnMut(bool) + Send + 'static) -> Watch {
        let poll = Box::new(move |is_complete| {
            poll(is_complete);
            POLL_INTERVAL
        });
        Watch { name: "test", poll }
    }

    /// Reports the thread of each poll, and whether the poll follows a signal.
    fn observed() -> (Watch, Receiver<(ThreadId, bool)>) {
        let (sender, polls) = mpsc::channel();
        let watch = watch(move |is_complete| {
            sender.send((thread::current().id(), is_complete)).unwrap();
        });
        (watch, polls)
    }

    #[test]
    fn threads_take_turns_until_the_watcher_is_dropped() {
        let (watch, polls) = observed();
        let watcher = Watcher::start(vec![watch]).unwrap();
        watcher.reload_now();
        while !polls.recv_timeout(DEADLINE).unwrap().1 {}
        let mut threads = HashSet::new();
        while threads.len() < 2 {
            let (thread, is_complete) = polls.recv_timeout(DEADLINE).unwrap();
            assert!(!is_complete);
            threads.insert(thread);
        }
        drop(watcher);
        let ended = std::iter::repeat_with(|| polls.recv_timeout(DEADLINE)).find_map(Result::err);
        assert_eq!(ended, Some(RecvTimeoutError::Disconnected));
    }

    #[test]
    fn a_source_that_hangs_or_panics_costs_the_others_one_round() {
        let (_release, released) = mpsc::channel::<()>();
        let hanging = watch(move |_| released.recv().unwrap_or_default());
        let panicking = watch(|_| panic!("a bug in a source"));
        let (healthy, polls) = observed();
        let watcher = Watcher::start(vec![hanging, panicking, healthy]).unwrap();
        polls.recv_timeout(DEADLINE).unwrap();
        let skips = watcher.0.sources[0].skips.load(Relaxed);
        assert!((2..SKIPS_BEFORE_LOG).contains(&skips), "{skips}");
    }
}
