//! Being told to stop: SIGTERM, SIGINT, or the end of standard input.

use std::{
    io::{self, Read as _},
    thread,
};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
};
use tracing::info;

use crate::reload::Watch;

/// What tells this process to stop.
#[derive(Debug)]
pub(super) struct StopSignal {
    interrupt: Signal,
    terminate: Signal,
    stdin: Option<oneshot::Receiver<()>>,
}

impl StopSignal {
    /// Listens from now on.
    pub(super) fn new(until_stdin_ends: bool) -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            stdin: if until_stdin_ends {
                Some(stdin_end()?)
            } else {
                None
            },
        })
    }

    /// Waits until told to stop.
    pub(super) async fn received(&mut self) {
        let stdin = async {
            match self.stdin.as_mut() {
                Some(end) => drop(end.await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            () = stdin => {}
        }
    }
}

/// Tells when standard input ends. On a thread that is never waited for: a read cannot be ended.
fn stdin_end() -> io::Result<oneshot::Receiver<()>> {
    let (end, ended) = oneshot::channel::<()>();
    thread::Builder::new()
        .name("stdin".to_owned())
        .spawn(move || {
            let mut ignored = [0; 512];
            let mut stdin = io::stdin().lock();
            while stdin.read(&mut ignored).is_ok_and(|read| read > 0) {}
            // Ending the channel tells it, too.
            drop(end);
        })?;
    Ok(ended)
}

/// What tells this process so. Once it is there, SIGHUP does not end the process any more.
#[derive(Debug)]
pub(super) struct ReloadSignal(Signal);

impl ReloadSignal {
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
            watches.iter().for_each(Watch::reload_now);
        }
    }
}
