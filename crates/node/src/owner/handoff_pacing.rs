//! Handles one peer's handoff messages per turn of the event loop, so that they do not crowd out checks.

const LARGE_BATCH: usize = 256;

/// Makes the tasks that handle peers' handoff messages take turns. The lock protects no data.
#[derive(Debug, Default)]
pub(crate) struct Turns(tokio::sync::Mutex<()>);

impl Turns {
    /// Yields to the runtime, one caller at a time. The task that reads a peer's handoff messages calls this before it
    /// handles them. However many peers send such messages, packets, probes and checks thus get to run in between.
    pub(crate) async fn wait(&self) {
        let _queue = self.0.lock().await;
        tokio::task::yield_now().await;
    }

    /// Waits for a turn if a batch of this many series is large, as in a full copy.
    pub(crate) async fn wait_if_large(&self, series: usize) {
        if series >= LARGE_BATCH {
            self.wait().await;
        }
    }
}
