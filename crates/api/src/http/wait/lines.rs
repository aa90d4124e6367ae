//! A first-in, first-out line for each key that refused checks wait for.
//!
//! Only the head of a line retries. Waiters are therefore served in order, and a key costs its owner the same number
//! of retries however many wait for it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::OwnedMutexGuard;
use tollgate_limit::KeyHash;

/// Tokio's mutex grants its lock in the order of the requests.
type Line = Arc<tokio::sync::Mutex<()>>;

/// The lines that have a waiter, each with the number of its waiters.
#[derive(Debug)]
pub(super) struct Lines(Mutex<BTreeMap<KeyHash, (Line, usize)>>);

/// The first place in a line. Dropping it lets the next waiter advance.
pub(super) struct Head<'a> {
    _turn: OwnedMutexGuard<()>,
    member: Member<'a>,
}

/// Counts a waiter until it leaves, so that an empty line is removed.
struct Member<'a> {
    lines: &'a Lines,
    key: KeyHash,
}

impl Lines {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Waits until all earlier waiters for `key` have left. Cancel safe.
    pub(super) async fn join(&self, key: KeyHash) -> Head<'_> {
        let line = {
            let mut lines = self.lock();
            let (line, waiters) = lines.entry(key).or_default();
            *waiters += 1;
            Arc::clone(line)
        };
        let member = Member { lines: self, key };
        Head {
            _turn: line.lock_owned().await,
            member,
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<KeyHash, (Line, usize)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Head<'_> {
    pub(super) const fn key(&self) -> KeyHash {
        self.member.key
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        let mut lines = self.lines.lock();
        match lines.get_mut(&self.key) {
            Some((_, waiters @ 2..)) => *waiters -= 1,
            Some(_) | None => drop(lines.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tollgate_limit::KeyHash;

    use super::Lines;

    #[tokio::test]
    async fn a_line_is_removed_with_its_last_waiter() {
        let (lines, key) = (Lines::new(), KeyHash::from_halves(1, 2));
        let head = lines.join(key).await;
        assert!(lines.join(key).now_or_never().is_none());
        assert_eq!(lines.lock().len(), 1);
        drop(head);
        assert!(lines.lock().is_empty());
    }
}
