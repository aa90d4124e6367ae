//! The threads that move events out of memory: one for the recorder and the history, one for each destination, and one that posts the
//! spool. Any of them may block without holding up the other destination.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use thiserror::Error;
use tokio::{
    runtime::Builder,
    sync::{mpsc, oneshot},
    time::sleep,
};
use tollgate_config::{EventFile, EventSettings, EventType, root_cause};
use tollgate_node::EssentialTasks;

use crate::{
    Events, USAGE_FOLDER,
    history_log::HistoryLog,
    outbox::{Destination, Outbox, WriteError},
    recorder::{Recorder, Step},
    rotating_file::RotatingFile,
    status::DropReason,
    webhook::{SPOOL_FILE_BYTES, Webhook},
};

/// The event file rotates at an eighth of the disk cap, or at this size.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// The webhook's spool, in the data directory.
const SPOOL: &str = "spool/events.jsonl";

/// The handle of the threads. Dropping it stops them without waiting.
#[derive(Debug)]
pub struct Writer {
    /// The steps that the recorder is asked to take before its next is due.
    requests: mpsc::Sender<Step>,
    /// Signals that all threads have ended, and that the journal is closed.
    stopped: oneshot::Receiver<()>,
}

/// The open destinations of events.
#[derive(Debug)]
pub struct Sinks {
    file: Option<(Arc<Outbox>, FileSink)>,
    webhook: Option<(Arc<Outbox>, Arc<Webhook>)>,
    data_dir: PathBuf,
    usage_interval_ms: u64,
}

#[derive(Debug)]
enum FileSink {
    Stdout,
    Disk { file: RotatingFile, max_bytes: u64 },
}

/// A destination cannot be opened, so the node must not start.
#[derive(Debug, Error)]
pub enum OpenError {
    #[error("events.file: cannot open {}: {}", .0.display(), .1)]
    File(PathBuf, io::Error),
    #[error("cannot open {}: {}", .0.display(), .1)]
    Spool(PathBuf, io::Error),
    #[error("events.webhook: {}", root_cause(.0))]
    Client(io::Error),
}

impl Writer {
    pub fn start(
        events: Arc<Events>,
        sinks: Sinks,
        mut history: Option<HistoryLog>,
        tasks: &EssentialTasks,
    ) -> io::Result<Self> {
        let recorder = Recorder::open(
            Arc::clone(&events),
            &sinks.data_dir,
            sinks.usage_interval_ms,
        );
        let mut recorder = recorder.map_err(io::Error::other)?;
        // The start is on disk before the first check.
        recorder.step(events.unix_ms(), Step::Save);
        let threads = sinks.spawn(&events, tasks)?;
        let (requests, mut requested) = mpsc::channel(1);
        let (signal_stopped, stopped) = oneshot::channel();
        let runtime = Builder::new_current_thread().enable_time().build()?;
        spawn(tasks, "events", move || {
            let mut step = Step::Save;
            while step != Step::Stop {
                let pause = Duration::from_millis(recorder.pause_ms(events.unix_ms()));
                step = runtime.block_on(next_step(&events, pause, &mut requested));
                recorder.step(events.unix_ms(), step);
                let saved = match history.take_if(|_| step == Step::Stop) {
                    Some(last) => Some(last.close(events.unix_ms())),
                    None => history.as_mut().map(|log| log.save(events.unix_ms())),
                };
                let error = saved.and_then(Result::err);
                events
                    .status
                    .record_attempt("save the history in data_dir", error);
            }
            drain(&events, recorder, threads);
            let _unawaited = signal_stopped.send(());
        })?;
        Ok(Self { requests, stopped })
    }

    /// Has the usage so far written, without waiting for that.
    pub fn flush(&self) {
        let _already_due = self.requests.try_send(Step::Flush);
    }

    /// Writes what is still in memory, and tries briefly to deliver it.
    pub async fn stop(self) {
        // Both fail only if the recorder's thread has panicked.
        if self.requests.send(Step::Stop).await.is_ok() {
            let _panicked = self.stopped.await;
        }
    }
}

async fn next_step(events: &Events, pause: Duration, requested: &mut mpsc::Receiver<Step>) -> Step {
    tokio::select! {
        step = requested.recv() => step.unwrap_or(Step::Stop),
        () = sleep(pause) => Step::Save,
        () = events.has_work.notified() => Step::Save,
    }
}

/// Ends the destinations' threads. Saves after each, because the process may exit while a later one is blocked.
fn drain(events: &Events, mut recorder: Recorder, threads: Vec<JoinHandle<()>>) {
    events.outboxes.iter().for_each(|outbox| outbox.close());
    for thread in threads {
        drop(thread.join());
        recorder.save();
    }
}

/// The event file, and what it takes. Usage goes to the data directory unless the settings send it elsewhere.
fn file_and_types(
    settings: &EventSettings,
    data_dir: &Path,
) -> (Option<EventFile>, Vec<EventType>) {
    if settings.directs_usage() {
        return (settings.file.clone(), EventType::ALL.into());
    }
    let path = data_dir.join(USAGE_FOLDER).join("events.jsonl");
    (Some(EventFile::Path(path)), vec![EventType::Usage])
}

impl Sinks {
    pub fn open(settings: &EventSettings, data_dir: &Path) -> Result<Self, OpenError> {
        let max_bytes = settings.max_disk_bytes;
        let (file, types) = file_and_types(settings, data_dir);
        let file = file.as_ref().map(|file| match file {
            EventFile::Stdout => Ok(FileSink::Stdout),
            EventFile::Path(path) => RotatingFile::open(path, (max_bytes / 8).min(MAX_FILE_BYTES))
                .map(|file| FileSink::Disk { file, max_bytes })
                .map_err(|error| OpenError::File(path.clone(), error)),
        });
        let webhook = settings.webhook.as_ref().map(|settings| {
            let path = data_dir.join(SPOOL);
            let spool = RotatingFile::open(&path, SPOOL_FILE_BYTES)
                .map_err(|error| OpenError::Spool(path, error))?;
            let webhook = Webhook::new(settings, spool, max_bytes).map_err(OpenError::Client)?;
            Ok((
                Arc::new(Outbox::for_spool(settings.types.clone())),
                Arc::new(webhook),
            ))
        });
        Ok(Self {
            file: file
                .transpose()?
                .map(|file| (Arc::new(Outbox::for_file(types)), file)),
            webhook: webhook.transpose()?,
            data_dir: data_dir.to_owned(),
            usage_interval_ms: settings.usage_interval_ms,
        })
    }

    /// The error that [`Self::open`] would give. It changes nothing.
    pub fn check(settings: &EventSettings, data_dir: &Path) -> Result<(), OpenError> {
        if let (Some(EventFile::Path(path)), _) = file_and_types(settings, data_dir) {
            RotatingFile::check(&path).map_err(|error| OpenError::File(path, error))?;
        }
        if let Some(webhook) = &settings.webhook {
            let path = data_dir.join(SPOOL);
            RotatingFile::check(&path).map_err(|error| OpenError::Spool(path, error))?;
            Webhook::client(webhook).map_err(OpenError::Client)?;
        }
        Ok(())
    }

    /// Where the usage goes.
    #[cfg(feature = "usage")]
    pub fn usage_source(&self, events: &Events) -> crate::usage::reporter::Source {
        let file = self.file.as_ref().and_then(|(_, sink)| match sink {
            FileSink::Stdout => None,
            FileSink::Disk { file, .. } => Some(file.path().to_owned()),
        });
        let data_dir = self.data_dir.clone();
        crate::usage::reporter::Source {
            data_dir,
            file,
            saved_until: Arc::clone(&events.saved_until),
        }
    }

    pub fn outboxes(&self) -> Vec<Arc<Outbox>> {
        let file = self.file.iter().map(|(outbox, _)| outbox);
        file.chain(self.webhook.iter().map(|(outbox, _)| outbox))
            .cloned()
            .collect()
    }

    fn spawn(
        self,
        events: &Arc<Events>,
        tasks: &EssentialTasks,
    ) -> io::Result<Vec<JoinHandle<()>>> {
        let mut threads = Vec::new();
        if let Some((outbox, mut file)) = self.file {
            let events = Arc::clone(events);
            threads.push(spawn(tasks, "events-file", move || {
                outbox.run(&events, &mut file);
            })?);
        }
        if let Some((outbox, webhook)) = self.webhook {
            let (signal_spooled, all_spooled) = oneshot::channel();
            let mut spool = Arc::clone(&webhook);
            let shared = Arc::clone(events);
            threads.push(spawn(tasks, "events-spool", move || {
                outbox.run(&shared, &mut spool);
                let _unawaited = signal_spooled.send(());
            })?);
            let events = Arc::clone(events);
            let runtime = Builder::new_current_thread().enable_all().build()?;
            threads.push(spawn(tasks, "events-webhook", move || {
                runtime.block_on(webhook.run(&events, all_spooled));
                // A name lookup may still hang.
                runtime.shutdown_background();
            })?);
        }
        Ok(threads)
    }
}

impl Destination for FileSink {
    fn append(&mut self, events: &Events, lines: &str) -> Result<(), WriteError> {
        let Self::Disk { file, max_bytes } = self else {
            return Ok(io::stdout().write_all(lines.as_bytes())?);
        };
        let room = max_bytes.saturating_sub(lines.len() as u64);
        // Compress rather than delete. `maintain` reports a failure.
        while file.bytes() > room && file.compress_one().unwrap_or(false) {}
        file.shrink_to(room, |count| {
            events.status.count_dropped(DropReason::FileCap, count);
        })?;
        Ok(file.append(lines, events.unix_ms())?)
    }

    fn sync(&mut self) -> io::Result<()> {
        match self {
            Self::Stdout => Ok(()),
            Self::Disk { file, .. } => file.sync(),
        }
    }

    fn maintain(&mut self, events: &Events) {
        let Self::Disk { file, max_bytes } = self else {
            return;
        };
        events
            .status
            .record_attempt("compress an event file", file.compress_one().err());
        if file.bytes() > *max_bytes / 2 {
            // Files may have been collected. If the folder is unreadable, the next write reports it.
            drop(file.scan());
        }
        let advice = "the event files are above 75% of events.max_disk_mb, at which the oldest is deleted; move or delete the \
                      rotated files that you have billed, or raise the cap";
        events.status.record_fill(advice, file.bytes(), *max_bytes);
    }
}

fn spawn(
    tasks: &EssentialTasks,
    name: &'static str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new()
        .name(name.to_owned())
        .spawn(tasks.watch_thread(name, work))
}
