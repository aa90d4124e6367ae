//! Writes a file of the data directory on a thread of its own, so that a hung disk delays no reload.

use std::{fmt, sync::Arc, thread};

use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

/// Runs one write at a time. Each replaces the whole file, so only the latest one waits.
#[derive(Default)]
pub(crate) struct BackgroundWriter(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    next: Option<Box<dyn FnOnce() + Send>>,
    /// Set while a thread runs, which holds the sender.
    thread: Option<watch::Receiver<()>>,
}

impl BackgroundWriter {
    /// The thread ends after the last write. It is detached, so that it cannot block the node's shutdown.
    pub(crate) fn submit(&self, write: impl FnOnce() + Send + 'static) {
        let mut state = self.0.lock();
        state.next = Some(Box::new(write));
        if state.thread.is_some() {
            return;
        }
        let shared = Arc::clone(&self.0);
        let thread = thread::Builder::new().name("save".to_owned());
        let (running, receiver) = watch::channel(());
        match thread.spawn(move || write_all(&shared, running)) {
            Ok(_detached) => state.thread = Some(receiver),
            Err(error) => warn!(%error, "cannot start a thread to save the policies in data_dir"),
        }
    }

    /// Completes when the writes submitted so far have ended.
    pub(crate) fn finished(&self) -> impl Future<Output = ()> + use<> {
        let thread = self.0.lock().thread.clone();
        async {
            if let Some(mut thread) = thread {
                let _sender_is_gone = thread.changed().await;
            }
        }
    }
}

fn write_all(shared: &Mutex<State>, _running: watch::Sender<()>) {
    loop {
        let mut state = shared.lock();
        let Some(write) = state.next.take() else {
            state.thread = None;
            return;
        };
        drop(state);
        write();
    }
}

impl fmt::Debug for BackgroundWriter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("BackgroundWriter")
    }
}
