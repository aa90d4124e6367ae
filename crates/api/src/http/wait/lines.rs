//! A first-in, first-out line for each key that refused checks wait for. With `fair_by`, each tenant has its own.
//!
//! Only the head of a line retries. Waiters are therefore served in order, and a key costs its owner the same number
//! of retries however many wait for it. A new check knows its key only after an attempt, which could overtake the
//! line. If its body equals that of a waiter, it joins that waiter's line first.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::OwnedMutexGuard;
use tollgate_limit::KeyHash;

/// Tokio's mutex grants its lock in the order of the requests.
type Line = Arc<tokio::sync::Mutex<()>>;

#[derive(Debug)]
pub(super) struct Lines(Mutex<Waiting>);

/// Each entry has the number of its waiters, and is removed with the last.
#[derive(Debug)]
struct Waiting {
    lines: BTreeMap<KeyHash, (Line, usize)>,
    /// The key that a request last waited for, by the hash of its body.
    requests: BTreeMap<u64, (KeyHash, usize)>,
}

/// The first place in a line. Dropping it lets the next waiter advance.
pub(super) struct Head<'a> {
    _turn: OwnedMutexGuard<()>,
    member: Member<'a>,
}

/// Counts a waiter until it leaves, so that an empty line is removed.
struct Member<'a> {
    lines: &'a Lines,
    key: KeyHash,
    request: u64,
}

impl Lines {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Waiting {
            lines: BTreeMap::new(),
            requests: BTreeMap::new(),
        }))
    }

    /// The key that an equal request waits for.
    pub(super) fn key_of(&self, request: u64) -> Option<KeyHash> {
        self.lock().requests.get(&request).map(|(key, _)| *key)
    }

    /// Waits until all earlier waiters for `key` have left. Cancel safe.
    pub(super) async fn join(&self, key: KeyHash, request: u64) -> Head<'_> {
        let line = {
            let mut waiting = self.lock();
            let entry = waiting.requests.entry(request).or_insert((key, 0));
            *entry = (key, entry.1 + 1);
            let (line, waiters) = waiting.lines.entry(key).or_default();
            *waiters += 1;
            Arc::clone(line)
        };
        let member = Member {
            lines: self,
            key,
            request,
        };
        Head {
            _turn: line.lock_owned().await,
            member,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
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
        let mut waiting = self.lines.lock();
        leave(&mut waiting.lines, &self.key);
        leave(&mut waiting.requests, &self.request);
    }
}

fn leave<K: Ord, V>(entries: &mut BTreeMap<K, (V, usize)>, key: &K) {
    match entries.get_mut(key) {
        Some((_, waiters @ 2..)) => *waiters -= 1,
        Some(_) | None => drop(entries.remove(key)),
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
        let head = lines.join(key, 1).await;
        assert!(lines.join(key, 2).now_or_never().is_none());
        assert_eq!((lines.key_of(1), lines.key_of(2)), (Some(key), None));
        drop(head);
        assert!(lines.lock().lines.is_empty() && lines.key_of(1).is_none());
    }
}
