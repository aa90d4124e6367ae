//! Runs the connection on its own thread.
//!
//! On the application's runtime, it would wait behind every ready task. Under a flood its calls, keep-alives and
//! handshakes would then time out although the node is healthy. The thread opens all its descriptors at the start, so
//! reconnecting needs none.

use std::{
    io,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use rand::rngs::StdRng;
use tokio::{runtime, sync::oneshot, time};

use super::{Dialler, run};
use crate::shared::Shared;

/// How long the thread may take to tell the node that the connection has closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Ends the connection and its thread when dropped.
#[derive(Debug)]
pub(crate) struct LinkThread {
    _stop: oneshot::Sender<()>,
}

impl LinkThread {
    /// Returns once the new thread has called `bind`.
    pub(crate) fn start(
        shared: Arc<Shared>,
        random: StdRng,
        bind: impl FnOnce() -> io::Result<Dialler> + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (report, started) = mpsc::sync_channel(1);
        let builder = thread::Builder::new().name("tollgate-client".to_owned());
        builder.spawn(move || {
            let serving = async {
                let mut dialler = bind()?;
                drop(report.send(Ok(())));
                tokio::select! {
                    () = run(shared, &mut dialler, random) => {}
                    _ = stopped => {}
                }
                for endpoint in dialler.v4.iter().chain(&dialler.v6) {
                    drop(time::timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await);
                }
                Ok(())
            };
            let runtime = runtime::Builder::new_current_thread().enable_all().build();
            if let Err(error) = runtime.and_then(|runtime| runtime.block_on(serving)) {
                drop(report.send(Err(error)));
            }
        })?;
        started.recv().map_err(io::Error::other)??;
        Ok(Self { _stop: stop })
    }
}
