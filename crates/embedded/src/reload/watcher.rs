//! Polls all watched files from one thread, because a wakeup costs more than a poll.
//!
//! A read can hang, as on a network file system, and must not hold up other files or the renewal of a certificate. A
//! supervisor therefore replaces a *poller* that makes no progress, and the new one skips the source that is in use.

use std::{
    fmt, io,
    sync::{self, Arc},
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use tracing::{error, warn};

use super::{LOG_TARGET, POLL_INTERVAL, Watch};

/// A poller is replaced after one to two of these without progress.
const PATIENCE: Duration = Duration::from_secs(5);

/// The handle of the threads, which stop when it is dropped. They are detached, so that a read that hangs cannot block
/// the node's shutdown.
pub(crate) struct Watcher(Arc<Shared>);

struct Shared {
    /// A panic poisons a source's lock, so that pollers skip it too.
    sources: Vec<(&'static str, sync::Mutex<Entry>)>,
    state: Mutex<State>,
    changed: Condvar,
}

struct Entry {
    watch: Watch,
    /// The value of [`State::reloads`] at its last poll.
    reloads: u64,
}

#[derive(Default)]
struct State {
    /// The number of the current poller; `None` once the watcher has stopped.
    poller: Option<u64>,
    /// How often the operator has signalled that the files are completely written.
    reloads: u64,
    has_progressed: bool,
}

impl Watcher {
    pub(crate) fn start(watches: Vec<Watch>) -> io::Result<Self> {
        Self::with_patience(watches, PATIENCE)
    }

    fn with_patience(watches: Vec<Watch>, patience: Duration) -> io::Result<Self> {
        let entry = |watch: Watch| (watch.name, sync::Mutex::new(Entry { watch, reloads: 0 }));
        let shared = Arc::new(Shared {
            sources: watches.into_iter().map(entry).collect(),
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let watcher = Self(Arc::clone(&shared));
        shared.start_poller(&mut shared.state.lock())?;
        let supervisor = thread::Builder::new().name("files-watchdog".to_owned());
        supervisor.spawn(move || shared.supervise(patience))?;
        Ok(watcher)
    }

    /// Reads the files at once, and applies them without waiting for a second poll.
    pub(crate) fn reload_now(&self) {
        self.0.state.lock().reloads += 1;
        self.0.changed.notify_all();
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.0.state.lock().poller = None;
        self.0.changed.notify_all();
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Watcher").finish_non_exhaustive()
    }
}

impl Shared {
    fn start_poller(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let number = state.poller.map_or(0, |previous| previous + 1);
        let shared = Arc::clone(self);
        let poller = thread::Builder::new().name("files".to_owned());
        poller.spawn(move || shared.poll(number))?;
        state.poller = Some(number);
        Ok(())
    }

    fn poll(&self, number: u64) {
        let mut pause = POLL_INTERVAL;
        let mut reloads = 0;
        loop {
            let mut state = self.state.lock();
            let must_wait =
                |state: &mut State| state.poller == Some(number) && state.reloads == reloads;
            self.changed.wait_while_for(&mut state, must_wait, pause);
            reloads = state.reloads;
            drop(state);
            pause = POLL_INTERVAL;
            for (_, entry) in &self.sources {
                let mut state = self.state.lock();
                if state.poller != Some(number) {
                    return;
                }
                state.has_progressed = true;
                drop(state);
                if let Ok(mut entry) = entry.try_lock() {
                    let is_complete = std::mem::replace(&mut entry.reloads, reloads) != reloads;
                    pause = pause.min((entry.watch.poll)(is_complete));
                }
            }
        }
    }

    fn supervise(self: &Arc<Self>, patience: Duration) {
        let mut state = self.state.lock();
        loop {
            self.changed
                .wait_while_for(&mut state, |state| state.poller.is_some(), patience);
            if state.poller.is_none() {
                return;
            }
            if std::mem::take(&mut state.has_progressed) {
                continue;
            }
            for (files, entry) in &self.sources {
                if entry.is_poisoned() {
                    error!(target: LOG_TARGET, files, "files are not watched any more: restart the node");
                } else if entry.try_lock().is_err() {
                    warn!(target: LOG_TARGET, files, "files take long to load; still watching the others");
                }
            }
            if let Err(error) = self.start_poller(&mut state) {
                error!(target: LOG_TARGET, %error, "files are not watched any more: restart the node");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::mpsc::{self, Receiver},
        thread::{self, ThreadId},
        time::Duration,
    };

    use super::{PATIENCE, POLL_INTERVAL, Watch, Watcher};

    const DEADLINE: Duration = Duration::from_secs(30);

    fn watch(mut poll: impl FnMut(bool) + Send + 'static) -> Watch {
        let poll = Box::new(move |is_complete| {
            poll(is_complete);
            POLL_INTERVAL
        });
        Watch { name: "test", poll }
    }

    /// Reports the thread of each poll that follows a signal.
    fn observed() -> (Watch, Receiver<ThreadId>) {
        let (sender, reloads) = mpsc::channel();
        let watch = watch(move |is_complete| {
            if is_complete {
                sender.send(thread::current().id()).unwrap();
            }
        });
        (watch, reloads)
    }

    #[test]
    fn one_thread_polls_all_sources_until_the_watcher_is_dropped() {
        let (watches, reloads): (Vec<_>, Vec<_>) = [observed(), observed()].into_iter().unzip();
        let watcher = Watcher::with_patience(watches, PATIENCE * 100).unwrap();
        watcher.reload_now();
        let [first, second] = [0, 1].map(|source| reloads[source].recv_timeout(DEADLINE).unwrap());
        assert_eq!(first, second);
        drop(watcher);
        let ended = reloads[0].recv_timeout(DEADLINE);
        assert_eq!(ended, Err(mpsc::RecvTimeoutError::Disconnected));
    }

    #[test]
    fn a_source_that_hangs_or_panics_does_not_stop_the_others() {
        let (_release, released) = mpsc::channel::<()>();
        let hanging = watch(move |_| released.recv().unwrap_or_default());
        let panicking = watch(|_| panic!("a bug in a source"));
        let (healthy, reloads) = observed();
        let watches = vec![hanging, panicking, healthy];
        let watcher = Watcher::with_patience(watches, Duration::from_millis(200)).unwrap();
        watcher.reload_now();
        reloads.recv_timeout(DEADLINE).unwrap();
    }
}
