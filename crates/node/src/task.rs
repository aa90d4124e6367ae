//! Spawns background tasks that share one compiled copy of tokio's task code.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Like [`tokio::spawn`], which compiles about 20 kB of code for each type of future. Costs one more allocation, so
/// checks do not use it.
#[doc(hidden)]
pub fn spawn_boxed(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(Box::pin(task) as Pin<Box<dyn Future<Output = ()> + Send>>)
}
