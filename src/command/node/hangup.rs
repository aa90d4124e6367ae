//! Being told to look at files at once: SIGHUP. What else scripts that rotate logs send does nothing.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::info;

use crate::watch::Watch;

/// What tells this process so. Once it is there, SIGHUP does not end the process any more.
#[derive(Debug)]
pub(super) struct Hangup(Signal);

impl Hangup {
    /// Listens from now on.
    pub(super) fn new() -> io::Result<Self> {
        for ignored in [SignalKind::user_defined1(), SignalKind::user_defined2()] {
            // Whoever listened once is not ended by it any more.
            drop(signal(ignored)?);
        }
        signal(SignalKind::hangup()).map(Self)
    }

    /// Passes it on for as long as this runs, what came before, too.
    pub(super) async fn run(mut self, watches: Vec<Watch>) {
        while self.0.recv().await.is_some() {
            info!("told to look at policies and certificates at once");
            watches.iter().for_each(Watch::look_now);
        }
    }
}
