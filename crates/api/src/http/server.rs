//! HTTP as a [`FrontEnd`].

use std::{io, sync::Arc, time::Duration};

use thiserror::Error;
use tokio::{
    net::TcpListener,
    sync::{Semaphore, watch},
};

use crate::{
    checker::Checker,
    front_end::{self, ByteStream, FrontEnd, Origin, Stage, Tcp},
    http::{Http, connection},
    operator::Operator,
};

/// A listener that cannot be served.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The listener has no address.
    #[error("the listener has no address")]
    NoAddress(#[source] io::Error),
}

/// Serves a listener until `shutdown` is ready, then lets the requests in flight end. May be called for
/// several listeners and from several runtimes at once; the bounds of the config hold for all together.
///
/// # Errors
/// [`ServeError`]: the listener is unusable.
pub async fn serve<C: Checker, O: Operator>(
    listener: TcpListener,
    http: Arc<Http<C, O>>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    let listener = Tcp::new(listener).map_err(ServeError::NoAddress)?;
    front_end::serve(listener, http, shutdown).await;
    Ok(())
}

impl<C: Checker, O: Operator> FrontEnd for Http<C, O> {
    fn serve_connection(
        self: Arc<Self>,
        stream: impl ByteStream,
        origin: Origin,
        stage: watch::Receiver<Stage>,
    ) -> impl Future<Output = ()> + Send + 'static {
        connection::serve(stream, self, origin, stage)
    }

    fn connections(&self) -> Arc<Semaphore> {
        Arc::clone(&self.connections)
    }

    fn drain_timeout(&self) -> Duration {
        self.shared.config.shutdown_timeout
    }

    fn leave(&self) {
        Self::leave(self);
    }

    fn end_waits(&self) {
        Self::end_waits(self);
    }
}
