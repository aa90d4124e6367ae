//! Watches files and puts what they newly say in force, without a restart.
//!
//! Looks at the files' content, so that it does not matter how they are changed: in place, by a rename, or
//! by the swap of a link above them, as Kubernetes does. On a thread of its own for each source, since reading and
//! compiling would hold up checks. Knows nothing of counters or connections. Invariant (`INV-LAST-GOOD`): what is in
//! force is the last good content that was seen at rest, or that the operator said to be whole.

mod certificates;
mod debounce;
mod grpc;
mod policies;
mod secret;

use std::{
    io,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use self::debounce::{Content, Debouncer, Poll};
use crate::config::{ConfigError, Digest};

pub(crate) use self::{
    certificates::CertificateSource, grpc::GrpcFiles, policies::PolicySource, secret::SecretSource,
};

/// Between two looks at files that have not changed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Between two looks at files that have: they may be half written.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(250);

/// Files that make one thing together.
pub(crate) trait Source: Send + 'static {
    /// What they said at one moment.
    type Text;

    /// The name of the thread that watches them.
    const NAME: &'static str;

    /// Reads them.
    fn read(&self) -> Result<Self::Text, ConfigError>;

    /// What tells a text from others.
    fn digest(text: &Self::Text) -> Digest;

    /// Puts a new text in force, or tells why not.
    fn apply(&mut self, read: Result<Self::Text, ConfigError>);

    /// Called after every look.
    fn after_poll(&mut self) {}
}

/// A watch that goes on until it is dropped.
#[derive(Debug)]
pub(crate) struct Watch {
    requests: mpsc::Sender<ReloadNow>,
}

/// What the files say now is whole.
#[derive(Clone, Copy, Debug)]
struct ReloadNow;

impl Watch {
    /// Watches files of which the content `in_force` was read last.
    pub(crate) fn start<S: Source>(source: S, active: Digest) -> io::Result<Self> {
        let (requests, receiver) = mpsc::channel();
        let thread = thread::Builder::new().name(S::NAME.to_owned());
        // It is never joined: a file that cannot be read to its end must not hold up the node's.
        thread.spawn(move || watch(source, active, &receiver))?;
        Ok(Self { requests })
    }

    /// Looks at once, and takes what is there without a second look.
    pub(crate) fn reload_now(&self) {
        if self.requests.send(ReloadNow).is_err() {
            tracing::error!("files are not watched any more: restart the node");
        }
    }
}

fn watch<S: Source>(mut source: S, active: Digest, receiver: &mpsc::Receiver<ReloadNow>) {
    let mut debouncer = Debouncer::new(Content::Text(active));
    let mut pause = POLL_INTERVAL;
    loop {
        let is_complete = match receiver.recv_timeout(pause) {
            Err(RecvTimeoutError::Timeout) => false,
            Err(RecvTimeoutError::Disconnected) => return,
            Ok(ReloadNow) => true,
        };
        let read = source.read();
        let content = match &read {
            Ok(text) => Content::Text(S::digest(text)),
            Err(error) => Content::Unreadable(error.clone()),
        };
        let poll = if is_complete {
            debouncer.poll_complete(content)
        } else {
            debouncer.poll(content)
        };
        pause = match poll {
            Poll::Unchanged => POLL_INTERVAL,
            Poll::Unconfirmed => CONFIRM_INTERVAL,
            Poll::KeepsChanging => {
                let files = S::NAME;
                tracing::warn!(
                    files,
                    "files change all the time: nothing new of them is taken"
                );
                CONFIRM_INTERVAL
            }
            Poll::Stable => {
                source.apply(read);
                POLL_INTERVAL
            }
        };
        source.after_poll();
    }
}
