//! The thread that moves events from memory to the file and the webhook. It may block on the disk.

use std::{
    io::{self, Write as _},
    mem,
    path::Path,
    sync::{Arc, atomic::Ordering},
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    runtime::Builder,
    sync::oneshot,
    task::yield_now,
    time::{sleep, timeout},
};
use tollgate_config::{EventFile, EventSettings};
use tracing::warn;

use super::{
    Events,
    format::{self, Kind},
    rotating_file::RotatingFile,
    status::DropReason,
    webhook::Webhook,
};

/// Events are written, or dropped, in chunks of about this size.
const CHUNK_BYTES: usize = 32 << 10;
/// The event file rotates at an eighth of the disk cap, or at this size.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// How long an event waits for others to share its write.
const LINGER: Duration = Duration::from_millis(20);
/// How long a stopping node tries to empty its spool.
const LAST_DELIVERY: Duration = Duration::from_secs(2);

/// The handle of the thread.
#[derive(Debug)]
pub struct Writer {
    events: Arc<Events>,
    stop: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

/// The open destinations of events.
#[derive(Debug)]
pub struct Sinks {
    file: Option<FileSink>,
    webhook: Option<Webhook>,
    max_disk_bytes: u64,
    usage_interval_ms: u64,
}

#[derive(Debug)]
enum FileSink {
    Stdout,
    Disk(Mutex<RotatingFile>),
}

impl Writer {
    pub fn start(events: Arc<Events>, sinks: Sinks) -> io::Result<Self> {
        let ((stop, stopping), (done, stopped)) = (oneshot::channel(), oneshot::channel());
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let writer = Self {
            events: Arc::clone(&events),
            stop,
            stopped,
        };
        thread::Builder::new()
            .name("events".to_owned())
            .spawn(move || {
                runtime.block_on(sinks.run(&events, stopping));
                drop(done);
            })?;
        Ok(writer)
    }

    /// Has the usage so far written, without waiting for that.
    pub fn flush(&self) {
        self.events.is_flush_due.store(true, Ordering::Relaxed);
        self.events.has_work.notify_one();
    }

    /// Writes what is still in memory, and tries briefly to deliver it.
    pub async fn stop(self) {
        drop(self.stop);
        let _closed = self.stopped.await;
    }
}

impl Sinks {
    pub fn open(settings: &EventSettings, data_dir: &Path) -> Result<Self, String> {
        let cap = settings.max_disk_bytes;
        let file = settings.file.as_ref().map(|file| match file {
            EventFile::Stdout => Ok(FileSink::Stdout),
            EventFile::Path(path) => RotatingFile::open(path, (cap / 8).min(MAX_FILE_BYTES))
                .map(|it| FileSink::Disk(it.into()))
                .map_err(|error| format!("events.file: cannot open {}: {error}", path.display())),
        });
        let webhook = settings.webhook.as_ref();
        Ok(Self {
            file: file.transpose()?,
            webhook: webhook
                .map(|it| Webhook::open(it, data_dir, cap))
                .transpose()?,
            max_disk_bytes: cap,
            usage_interval_ms: settings.usage_interval_ms,
        })
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.file.is_none() && self.webhook.is_none()
    }

    async fn run(&self, events: &Events, stop: oneshot::Receiver<()>) {
        let writing = self.write_until(events, stop);
        let Some(webhook) = &self.webhook else {
            return writing.await;
        };
        tokio::select! {
            () = writing => {}
            () = webhook.run(events) => {}
        }
        let delivery = async { while matches!(webhook.deliver_batch(events).await, Ok(true)) {} };
        let _elapsed = timeout(LAST_DELIVERY, delivery).await;
        let bytes = webhook.spool.lock().bytes();
        if bytes > 0 {
            warn!(
                target: "tollgate::events::writer",
                bytes,
                "undelivered events stay in the spool until the next start"
            );
        }
    }

    async fn write_until(&self, events: &Events, mut stop: oneshot::Receiver<()>) {
        let interval = self.usage_interval_ms;
        let (mut since, mut is_stopping) = (events.unix_ms(), false);
        while !is_stopping {
            let left = (since - since % interval + interval).saturating_sub(events.unix_ms());
            tokio::select! {
                _ = &mut stop => is_stopping = true,
                () = sleep(Duration::from_millis(left.min(interval))) => {}
                () = async { events.has_work.notified().await; sleep(LINGER).await } => {}
            }
            let (now, before) = (
                events.unix_ms(),
                events.status.created.load(Ordering::Relaxed),
            );
            let is_due = is_stopping || events.is_flush_due.swap(false, Ordering::Relaxed);
            if is_due || now / interval != since / interval || events.meter.is_high() {
                self.write_usage(events, mem::replace(&mut since, now))
                    .await;
            }
            self.write_queue(events);
            if events.status.created.load(Ordering::Relaxed) > before {
                events
                    .status
                    .record_attempt("flush events to disk", self.sync().err());
            }
        }
    }

    /// The records bear the start of their interval, which is in the same day as their checks.
    async fn write_usage(&self, events: &Events, since: u64) {
        let (envelope, time, mut chunk) = (&events.envelope, format::time(since), String::new());
        for entry in events.meter.take() {
            let data = format::key_data(&entry.label, entry.key, entry.counts);
            envelope.write(&mut chunk, Kind::Usage, envelope.unique_id(), &time, data);
            if chunk.len() >= CHUNK_BYTES {
                self.write(events, &mut chunk);
                // Other events and the webhook need not wait for the whole meter.
                self.write_queue(events);
                yield_now().await;
            }
        }
        self.write(events, &mut chunk);
    }

    fn write_queue(&self, events: &Events) {
        let (queue, mut chunk) = (mem::take(&mut *events.queue.lock()), String::new());
        for line in queue.split_inclusive('\n') {
            chunk.push_str(line);
            if chunk.len() >= CHUNK_BYTES {
                self.write(events, &mut chunk);
            }
        }
        self.write(events, &mut chunk);
    }

    /// Moves the lines of `chunk` to each destination.
    fn write(&self, events: &Events, chunk: &mut String) {
        if chunk.is_empty() {
            return;
        }
        let (status, count) = (&events.status, chunk.lines().count() as u64);
        if let Some(webhook) = &self.webhook {
            webhook.enqueue(events, chunk, count);
        }
        let error = self.write_file(events, chunk).err();
        if error.is_some() {
            status.count_dropped(DropReason::FileError, count);
        }
        status.record_attempt("write events.file", error);
        status.created.fetch_add(count, Ordering::Relaxed);
        chunk.clear();
    }

    fn write_file(&self, events: &Events, lines: &str) -> io::Result<()> {
        match &self.file {
            None => Ok(()),
            Some(FileSink::Stdout) => io::stdout().write_all(lines.as_bytes()),
            Some(FileSink::Disk(file)) => {
                let mut file = file.lock();
                let deleted = |count| events.status.count_dropped(DropReason::FileCap, count);
                file.shrink_to(
                    self.max_disk_bytes.saturating_sub(lines.len() as u64),
                    deleted,
                )?;
                file.append(lines, events.unix_ms())
            }
        }
    }

    fn sync(&self) -> io::Result<()> {
        let spool = self
            .webhook
            .as_ref()
            .map_or(Ok(()), |it| it.spool.lock().sync());
        if let Some(FileSink::Disk(file)) = &self.file {
            file.lock().sync()?;
        }
        spool
    }
}
