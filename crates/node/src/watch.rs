//! Tokio's `watch` channel, with waiters that wake in the order in which they began to wait.
//!
//! Tokio wakes them in a random order, so a seed of the simulator would not determine its run.

use std::sync::Arc;

use tokio::sync::{Notify, watch};

pub use tokio::sync::watch::{Ref, error::RecvError};

/// A channel that starts with this value.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// See [`watch::Sender`].
#[derive(Debug, Default)]
pub struct Sender<T> {
    inner: watch::Sender<T>,
    /// This is dropped after `inner`, so that the woken receivers find the channel closed.
    waiters: WakeOnDrop,
}

impl<T> Sender<T> {
    pub fn new(value: T) -> Self {
        Self {
            inner: watch::Sender::new(value),
            waiters: WakeOnDrop::default(),
        }
    }

    pub fn subscribe(&self) -> Receiver<T> {
        Receiver {
            inner: self.inner.subscribe(),
            waiters: Arc::clone(&self.waiters.0),
        }
    }

    pub fn borrow(&self) -> Ref<'_, T> {
        self.inner.borrow()
    }

    pub fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|current| std::mem::swap(current, &mut value));
        value
    }

    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.inner.send_modify(modify);
        self.waiters.0.notify_waiters();
    }

    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let is_modified = self.inner.send_if_modified(modify);
        if is_modified {
            self.waiters.0.notify_waiters();
        }
        is_modified
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            waiters: WakeOnDrop(Arc::clone(&self.waiters.0)),
        }
    }
}

/// See [`watch::Receiver`]. Its waits are cancel safe.
#[derive(Debug)]
pub struct Receiver<T> {
    inner: watch::Receiver<T>,
    waiters: Arc<Notify>,
}

impl<T> Receiver<T> {
    pub fn borrow(&self) -> Ref<'_, T> {
        self.inner.borrow()
    }

    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.inner.borrow_and_update()
    }

    pub fn mark_changed(&mut self) {
        self.inner.mark_changed();
    }

    pub fn has_changed(&self) -> Result<bool, RecvError> {
        self.inner.has_changed()
    }

    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let woken = self.waiters.notified();
            if !matches!(self.inner.has_changed(), Ok(false)) {
                // This does not wait, and still gives the last value of a closed channel.
                return self.inner.changed().await;
            }
            woken.await;
        }
    }

    /// Returns the first value, from the current one on, that meets the condition.
    pub async fn wait_for(&mut self, mut condition: impl FnMut(&T) -> bool) -> Result<T, RecvError>
    where
        T: Clone,
    {
        loop {
            let met = Some(self.borrow_and_update())
                .filter(|value| condition(value))
                .map(|value| value.clone());
            match met {
                Some(value) => return Ok(value),
                None => self.changed().await?,
            }
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            waiters: Arc::clone(&self.waiters),
        }
    }
}

#[derive(Debug, Default)]
struct WakeOnDrop(Arc<Notify>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}
