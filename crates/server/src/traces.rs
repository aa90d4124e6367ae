//! Exports the node's spans to an OpenTelemetry collector, in batches.
//!
//! Export runs on its own thread, so encoding and TLS never delay a check. One batch is in flight at a
//! time; while it is, up to [`MAX_SPANS`] spans wait and further ones are dropped.

mod exporter;
mod settings;

use std::{error::Error, thread, time::Duration};

use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};
use tollgate_config::{NodeSettings, NodeUrl};
use tollgate_limit::NodeId;
use tollgate_node::{MAX_SPANS, Span};
use tracing::warn;

use self::{exporter::Exporter, settings::Settings};

/// The most spans in one request.
const MAX_BATCH: usize = 512;
/// The shortest time between two warnings about lost spans.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long a stopping node waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The running export thread.
#[derive(Debug)]
pub(crate) struct Traces {
    spans: mpsc::Sender<Span>,
    /// Tells the thread to flush, and is closed once it has.
    stop: watch::Sender<bool>,
}

impl Traces {
    /// Starts exporting if `traces.collector` or the environment names an endpoint.
    ///
    /// Unusable settings are logged and do not stop the node: `OTEL_*` variables are often set for a whole
    /// pod or host, with other programs in mind.
    pub(crate) fn start(node: &NodeId, file: &NodeSettings) -> Option<Self> {
        Self::try_start(node, file.collector.as_ref()).unwrap_or_else(|error| {
            warn!(
                %error,
                "trace export is disabled; fix the variable or file that `error` names, and \
                 restart the node"
            );
            None
        })
    }

    fn try_start(
        node: &NodeId,
        collector: Option<&NodeUrl>,
    ) -> Result<Option<Self>, Box<dyn Error>> {
        let variable = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned());
        let Some(settings) = Settings::resolve(collector, &variable)? else {
            return Ok(None);
        };
        let exporter = Exporter::new(node, &settings)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (spans, queue) = mpsc::channel(MAX_SPANS);
        let (stop, stopping) = watch::channel(false);
        thread::Builder::new()
            .name("traces".to_owned())
            .spawn(move || runtime.block_on(run(exporter, settings, queue, stopping)))?;
        Ok(Some(Self { spans, stop }))
    }

    pub(crate) fn sender(&self) -> mpsc::Sender<Span> {
        self.spans.clone()
    }

    /// Exports the queued spans and ends the thread.
    pub(crate) async fn flush(self) {
        self.stop.send_replace(true);
        if timeout(FLUSH_TIMEOUT, self.stop.closed()).await.is_err() {
            warn!("timed out exporting the last spans; check the collector");
        }
    }
}

async fn run(
    exporter: Exporter,
    settings: Settings,
    mut queue: mpsc::Receiver<Span>,
    mut stopping: watch::Receiver<bool>,
) {
    // The rest of the URL may hold credentials.
    let collector = settings.endpoint.origin().ascii_serialization();
    let mut warned: Option<Instant> = None;
    loop {
        let mut batch = Vec::new();
        tokio::select! {
            () = fill(&mut batch, &mut queue, settings.batch_delay) => {}
            // A closed queue yields its remaining spans without waiting.
            _ = stopping.wait_for(|stop| *stop), if !queue.is_closed() => queue.close(),
        }
        if !batch.is_empty()
            && let Err(error) = exporter.export(&batch).await
            && warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            warned = Some(now());
            warn!(
                %collector,
                %error,
                spans = batch.len(),
                "the collector does not take spans: they are lost; check the collector and its \
                 URL"
            );
        }
        if queue.is_closed() && queue.is_empty() {
            return;
        }
    }
}

/// Waits for one span, then up to `delay` for a full batch. Cancel safe.
async fn fill(batch: &mut Vec<Span>, queue: &mut mpsc::Receiver<Span>, delay: Duration) {
    queue.recv_many(batch, MAX_BATCH).await;
    let rest = async { while queue.recv_many(batch, MAX_BATCH - batch.len()).await > 0 {} };
    drop(timeout(delay, rest).await);
}

#[expect(clippy::disallowed_methods, reason = "only spaces out warnings")]
fn now() -> Instant {
    Instant::now()
}
