//! Starts the node's listeners and drains them together, whatever their protocol.
//!
//! There is one single-threaded runtime per CPU, the first being the node's own. Each accepts from every
//! listening socket, so a connection stays on one thread.

use std::{future::pending, io, num::NonZero, sync::Arc, thread, time::Duration};

use tokio::{
    runtime::{Builder, Handle},
    sync::watch,
    task::JoinHandle,
    time::sleep,
};
use tollgate_api::front_end::{FrontEnd, Listener, serve};

use super::sockets::{SocketFile, Sockets};
use crate::command::Failure;

/// The most threads that serve connections.
const MAX_THREADS: usize = 64;
/// Delayed responses are released this long after the node begins to leave, even if handoff takes longer.
const WAITS_END: Duration = Duration::from_secs(5);

pub(super) struct FrontEnds {
    runtimes: Vec<Handle>,
    front_ends: Vec<Arc<dyn FrontEnd>>,
    listeners: Vec<JoinHandle<()>>,
    socket_files: Vec<SocketFile>,
    draining: watch::Sender<bool>,
}

impl FrontEnds {
    /// Starts the worker threads, which last as long as the process.
    pub(super) fn new() -> io::Result<Self> {
        let cpus = thread::available_parallelism().map_or(1, NonZero::get);
        let mut runtimes = vec![Handle::current()];
        for number in 1..cpus.min(MAX_THREADS) {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            runtimes.push(runtime.handle().clone());
            thread::Builder::new()
                .name(format!("http-{number}"))
                .spawn(move || runtime.block_on(pending::<()>()))?;
        }
        Ok(Self {
            runtimes,
            front_ends: Vec::new(),
            listeners: Vec::new(),
            socket_files: Vec::new(),
            draining: watch::Sender::new(false),
        })
    }

    /// Serves `front_end` on its sockets, if it has any.
    pub(super) fn start(
        &mut self,
        front_end: Arc<impl FrontEnd>,
        sockets: Sockets,
    ) -> Result<(), Failure> {
        if sockets.is_empty() {
            return Ok(());
        }
        // The original is dropped here, so that draining its clones closes the port.
        if let Some(port) = sockets.tcp {
            self.listen(&front_end, || port.listener())?;
        }
        if let Some(file) = sockets.unix {
            self.listen(&front_end, || file.listener())?;
            self.socket_files.push(file);
        }
        self.front_ends.push(front_end);
        Ok(())
    }

    /// Runs a server that has its own source of connections. It must return once it has drained.
    pub(super) fn spawn<F>(&mut self, server: impl FnOnce(watch::Receiver<bool>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.listeners
            .push(tokio::spawn(server(self.draining.subscribe())));
    }

    /// Accepts on every thread. `listener` is called within each runtime, to clone the socket.
    fn listen<L: Listener>(
        &mut self,
        front_end: &Arc<impl FrontEnd>,
        listener: impl Fn() -> Result<L, Failure>,
    ) -> Result<(), Failure> {
        for runtime in &self.runtimes {
            let _context = runtime.enter();
            let serving = serve(listener()?, Arc::clone(front_end), self.shutdown());
            self.listeners.push(runtime.spawn(serving));
        }
        Ok(())
    }

    /// Completes when the drain begins.
    fn shutdown(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut draining = self.draining.subscribe();
        async move { drop(draining.wait_for(|draining| *draining).await) }
    }

    /// Steers clients to other nodes while still serving them.
    pub(super) fn leave(&self) {
        for front_end in &self.front_ends {
            let front_end = Arc::clone(front_end);
            front_end.leave();
            tokio::spawn(async move {
                sleep(WAITS_END).await;
                front_end.end_waits();
            });
        }
    }

    /// Closes the listeners and waits for the requests in flight.
    pub(super) async fn drain(self) {
        drop(self.socket_files);
        self.draining.send_replace(true);
        for listener in self.listeners {
            drop(listener.await);
        }
    }
}
