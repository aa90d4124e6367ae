//! The signals that stop a process or make a node reload its files.

use std::{
    io::{self, Read as _},
    thread,
};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
};
use tracing::info;

/// A request to stop: SIGINT, SIGTERM or, optionally, the end of standard input.
#[derive(Debug)]
pub(super) struct StopSignal {
    interrupt: Signal,
    terminate: Signal,
    stdin: Option<oneshot::Receiver<()>>,
}

impl StopSignal {
    /// Installs the signal handlers.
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

    /// Waits for a request to stop.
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

/// The receiver completes when standard input ends. The thread is detached, because a read cannot be
/// cancelled.
fn stdin_end() -> io::Result<oneshot::Receiver<()>> {
    let (end, ended) = oneshot::channel::<()>();
    thread::Builder::new()
        .name("stdin".to_owned())
        .spawn(move || {
            let mut ignored = [0; 512];
            let mut stdin = io::stdin().lock();
            while stdin.read(&mut ignored).is_ok_and(|read| read > 0) {}
            // Dropping the sender wakes the receiver.
            drop(end);
        })?;
    Ok(ended)
}

/// SIGHUP, which makes a node reload its files at once.
#[derive(Debug)]
pub(super) struct ReloadSignal(Signal);

impl ReloadSignal {
    /// Installs the handler. Also ignores SIGUSR1 and SIGUSR2, which log rotation scripts may send.
    pub(super) fn new() -> io::Result<Self> {
        for ignored in [SignalKind::user_defined1(), SignalKind::user_defined2()] {
            // Tokio never removes a handler, so the signal no longer terminates the process.
            drop(signal(ignored)?);
        }
        signal(SignalKind::hangup()).map(Self)
    }

    /// Reloads all watched files on each signal, including one that arrived before this call.
    pub(super) async fn run(mut self, reload: impl Fn()) {
        while self.0.recv().await.is_some() {
            info!("told to look at policies and certificates at once");
            reload();
        }
    }
}
