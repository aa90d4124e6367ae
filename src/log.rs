//! Writes the log to standard error without blocking the threads that log.
//!
//! Lines are queued for a writer thread. A line that does not fit in the queue or cannot be written is dropped
//! and counted, and the count is logged once writing succeeds again. `tracing-appender` works the same way,
//! but its shutdown can block forever on a full pipe.

use std::{
    io::{self, Write},
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use tracing::warn;
use tracing_subscriber::{EnvFilter, fmt};

use tollgate_config::{LogFormat, LogSettings};

/// How long the process waits at exit for the last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The log of this process. Drop it last, because that flushes the queue.
#[derive(Debug)]
pub(crate) struct Log(Arc<LogQueue>);

impl Log {
    /// Installs the global subscriber. A second call has no effect.
    ///
    /// # Errors
    /// The writer thread cannot be spawned.
    pub(crate) fn start(settings: &LogSettings) -> io::Result<Self> {
        let lines = LogQueue::start(io::stderr())?;
        let filter = EnvFilter::new(&settings.level);
        let subscriber = fmt()
            .with_env_filter(filter)
            .with_writer(Arc::clone(&lines));
        // This fails only if a subscriber is already installed.
        drop(match settings.format {
            LogFormat::Text => subscriber.try_init(),
            LogFormat::Json => subscriber.json().flatten_event(true).try_init(),
        });
        Ok(Self(lines))
    }

    pub(crate) fn queue(&self) -> Arc<LogQueue> {
        Arc::clone(&self.0)
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.0.flush(FLUSH_TIMEOUT);
    }
}

/// The capacity of the queue. The writer thread can hold as much again.
const MAX_PENDING_BYTES: usize = 4 << 20;

/// The lines that wait for the writer thread.
#[derive(Debug, Default)]
pub(crate) struct LogQueue {
    pending: Mutex<Pending>,
    /// Notified on each change of `pending`.
    changed: Condvar,
    dropped: AtomicU64,
}

#[derive(Debug, Default)]
struct Pending {
    text: Vec<u8>,
    lines: u64,
    /// Whether the writer thread holds lines that it has not written yet.
    is_writing: bool,
}

impl LogQueue {
    /// Spawns a thread that writes the queue to `out` for the life of the process.
    fn start(out: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let lines = Arc::new(Self::default());
        let written = Arc::clone(&lines);
        thread::Builder::new()
            .name("tollgate-log".to_owned())
            .spawn(move || written.write_to(out))?;
        Ok(lines)
    }

    /// How many lines were dropped since the start.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Waits until all lines are written, or until `within` has passed.
    fn flush(&self, within: Duration) {
        let is_behind = |pending: &mut Pending| pending.is_writing || pending.lines > 0;
        let mut pending = self.pending.lock();
        // Lines that are still queued after the timeout are lost at exit.
        self.changed.wait_while_for(&mut pending, is_behind, within);
    }

    fn write_to(&self, mut out: impl Write) {
        let mut reported = 0;
        loop {
            let (text, lines) = self.take();
            let written = out.write_all(&text).and_then(|()| out.flush());
            if written.is_err() {
                self.drop_lines(lines);
            }
            self.pending.lock().is_writing = false;
            self.changed.notify_all();
            let dropped = self.dropped();
            if written.is_ok() && dropped > reported {
                warn!(
                    lines = dropped - reported,
                    "lines of this log were dropped; check the log's reader and its disk"
                );
                reported = dropped;
            }
        }
    }

    /// Waits for a line, then empties the queue. Returns the text and its number of lines.
    fn take(&self) -> (Vec<u8>, u64) {
        let mut pending = self.pending.lock();
        self.changed
            .wait_while(&mut pending, |pending| pending.lines == 0);
        pending.is_writing = true;
        (mem::take(&mut pending.text), mem::take(&mut pending.lines))
    }

    fn drop_lines(&self, lines: u64) {
        self.dropped.fetch_add(lines, Ordering::Relaxed);
    }
}

/// Each write queues one line, and never fails.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut pending = self.pending.lock();
        if pending.text.len() + line.len() > MAX_PENDING_BYTES {
            drop(pending);
            self.drop_lines(1);
        } else {
            pending.text.extend_from_slice(line);
            pending.lines += 1;
            drop(pending);
            self.changed.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Sends each write to a channel. Blocks while the channel is full, and fails once it is closed.
    struct Pipe(mpsc::SyncSender<Vec<u8>>);

    impl Write for Pipe {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            let taken = self.0.send(text.to_vec());
            taken.map_err(|_gone| io::ErrorKind::BrokenPipe)?;
            Ok(text.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_are_written_in_their_order() {
        let (out, written) = mpsc::sync_channel(1_000);
        let lines = LogQueue::start(Pipe(out)).unwrap();
        let logged: Vec<_> = (0..100).map(|number| format!("{number}\n")).collect();
        for line in &logged {
            (&*lines).write_all(line.as_bytes()).unwrap();
        }
        lines.flush(TIMEOUT);
        let text: Vec<u8> = written.try_iter().flatten().collect();
        assert_eq!(String::from_utf8(text).unwrap(), logged.concat());
        assert_eq!(lines.dropped(), 0);
    }

    #[test]
    fn a_stalled_reader_blocks_no_logger_and_memory_stays_bounded() {
        let (out, written) = mpsc::sync_channel(0);
        let lines = LogQueue::start(Pipe(out)).unwrap();
        let line = [b'.'; 1 << 10];
        let fitting = u64::try_from(MAX_PENDING_BYTES / line.len()).unwrap();
        let logged = 3 * fitting;
        for _ in 0..logged {
            (&*lines).write_all(&line).unwrap();
        }
        let dropped = lines.dropped();
        assert!((fitting..=2 * fitting).contains(&dropped), "{dropped}");
        lines.flush(Duration::from_millis(1));

        let mut length = 0;
        while length < (logged - dropped) * 1024 {
            length += u64::try_from(written.recv_timeout(TIMEOUT).unwrap().len()).unwrap();
        }
        lines.flush(TIMEOUT);
        assert_eq!(lines.dropped(), dropped);
    }

    #[test]
    fn lines_that_cannot_be_written_are_counted_as_dropped() {
        let (out, written) = mpsc::sync_channel(0);
        drop(written);
        let lines = LogQueue::start(Pipe(out)).unwrap();
        for _ in 0..3 {
            (&*lines).write_all(b"unread\n").unwrap();
        }
        lines.flush(TIMEOUT);
        assert_eq!(lines.dropped(), 3);
    }
}
