//! Limits how many outgoing handshakes run at once: a dial waits for one of [`CONCURRENT_DIALS`] turns.
//!
//! When many nodes start together, unpaced handshakes share the CPU until all time out, and are then all retried.

use std::{pin::pin, sync::Arc};

use tokio::sync::Semaphore;
use tollgate_limit::Nanos;

use crate::activity::Activity;

/// The most turns of one [`Pacer`]. Data connections share one pacer, and each round of seed discovery has its own.
pub(crate) const CONCURRENT_DIALS: usize = 4;
/// A dial gives up its turn after this time (longer under overload), so that dead peers do not block other dials.
pub(crate) const DIAL_COUNTS_FOR: Nanos = Nanos::from_millis(150);

#[derive(Debug)]
pub(crate) struct Pacer {
    turns: Semaphore,
    activity: Arc<Activity>,
}

impl Pacer {
    pub(crate) fn new(activity: Arc<Activity>) -> Self {
        Self {
            turns: Semaphore::new(CONCURRENT_DIALS),
            activity,
        }
    }

    /// Waits for a turn and runs `dial`. A dial that outlasts its turn is not cancelled: it continues without one.
    pub(crate) async fn run<T>(&self, dial: impl Future<Output = T>) -> T {
        let turn = self.turns.acquire().await;
        let mut dial = pin!(dial);
        if let Ok(done) = self
            .activity
            .timeout_with_slack(DIAL_COUNTS_FOR.into(), &mut dial)
            .await
        {
            return done;
        }
        drop(turn);
        dial.await
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::pending};

    use futures_util::{FutureExt as _, future::join_all};

    use super::*;

    #[tokio::test]
    async fn dials_wait_their_turn_but_not_for_dead_peers() {
        let (pacer, started) = (Pacer::new(Arc::default()), Cell::new(0));
        let mut dead = join_all((0..6).map(|_| {
            pacer.run(async {
                started.set(started.get() + 1);
                pending::<()>().await;
            })
        }));
        assert!((&mut dead).now_or_never().is_none());
        assert_eq!(started.get(), CONCURRENT_DIALS);
        tokio::select! {
            biased;
            _ = dead => unreachable!(),
            () = pacer.run(async {}) => assert_eq!(started.get(), 6),
        }
    }
}
