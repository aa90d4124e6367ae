//! Log lines on standard error.

mod lines;

use std::{io, sync::Arc, time::Duration};

use tracing_subscriber::{EnvFilter, fmt};

pub(crate) use self::lines::LogLines;
use crate::config::{LogFormat, LogSettings};

/// How long the end of the process waits for the last lines to be written.
const LAST_LINES: Duration = Duration::from_millis(500);

/// The log of this process. Dropped last, so that its last lines are written.
#[derive(Debug)]
pub(crate) struct Log(Arc<LogLines>);

impl Log {
    /// Starts logging for the whole process. A second start changes nothing.
    ///
    /// # Errors
    /// The system has no thread to give.
    pub(crate) fn start(settings: &LogSettings) -> io::Result<Self> {
        let lines = LogLines::start(io::stderr())?;
        let filter = EnvFilter::new(&settings.level);
        let subscriber = fmt()
            .with_env_filter(filter)
            .with_writer(Arc::clone(&lines));
        // Only a second start fails, and the first one stands.
        drop(match settings.format {
            LogFormat::Text => subscriber.try_init(),
            LogFormat::Json => subscriber.json().flatten_event(true).try_init(),
        });
        Ok(Self(lines))
    }

    /// The lines on their way.
    pub(crate) fn lines(&self) -> Arc<LogLines> {
        Arc::clone(&self.0)
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.0.flush(LAST_LINES);
    }
}
