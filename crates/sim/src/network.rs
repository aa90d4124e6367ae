//! The simulated network, which delays, loses, duplicates and blocks datagrams.
//!
//! A datagram's fate is decided when it is sent, so a later block does not affect it. Datagrams in flight wait in one
//! queue, ordered by (due time, sequence number), which one task drains ([`Network::deliver`]).
//!
//! Invariants: a fate depends only on the seed, the injected faults and the earlier datagrams; every datagram appears
//! in the trace once; wakers are called without the lock.
//!
//! Tokio's timers tick in milliseconds, so a datagram arrives at the first tick at or after its due
//! time; datagrams of one tick arrive in the order of their due times.

mod breaks;
mod fabric;
mod link;
mod socket;
mod trace;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    runtime::Handle,
    sync::Notify,
    time::{Instant, sleep_until},
};

use self::fabric::{Fabric, Outgoing};
pub use self::{
    link::LinkConditions,
    socket::SimSocket,
    trace::{Difference, Fate, Record, Trace},
};

/// How far from a break a call can lose its response, because QUIC repeats requests.
pub const DOUBT_SPAN: Duration = Duration::from_secs(1);

/// A network. Clones are handles to the same one.
#[derive(Clone, Debug)]
pub struct Network {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// The runtime whose clock the network uses, also if a [`Process`](crate::Process) calls it.
    runtime: Handle,
    origin: Instant,
    fabric: Mutex<Fabric>,
    /// Notified when the head of the queue may have changed.
    queued: Notify,
}

/// A datagram, as a drop predicate sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Datagram<'a> {
    /// Its number among all datagrams of the network, from 0.
    pub sequence: u64,
    /// Its number among those of this sender to this receiver, from 0.
    pub sequence_on_link: u64,
    /// Virtual time since the start of the run.
    pub sent_at: Duration,
    /// The sender.
    pub from: SocketAddr,
    /// The receiver.
    pub to: SocketAddr,
    /// The encrypted payload.
    pub contents: &'a [u8],
}

/// A socket could not be bound. This is a bug in the scenario; the network is unchanged.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum BindError {
    /// The address has a socket. Unplug it first.
    #[error("{0} is in use")]
    InUse(SocketAddr),
}

impl Network {
    /// Two round trips of the quiet network. A call or a datagram that takes longer has met a fault.
    pub const PROMPT: Duration = Duration::from_millis(10);

    /// A network without sockets whose time starts now, under [`LinkConditions::default`].
    #[must_use]
    #[expect(
        clippy::disallowed_methods,
        reason = "the simulation's clock starts here"
    )]
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            shared: Arc::new(Shared {
                runtime: Handle::current(),
                origin: Instant::now(),
                fabric: Mutex::new(Fabric::new(seed)),
                queued: Notify::new(),
            }),
        }
    }

    /// Virtual time since the start of the run.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "this is the simulation's clock")]
    pub fn now(&self) -> Duration {
        let _context = self.shared.runtime.enter();
        Instant::now().saturating_duration_since(self.shared.origin)
    }

    /// Binds a socket. The address is released when the last clone of the `Arc` is dropped.
    ///
    /// # Errors
    /// [`BindError`] if the address has a socket that is not unplugged.
    pub fn bind(&self, address: SocketAddr) -> Result<Arc<SimSocket>, BindError> {
        let id = self.shared.fabric.lock().bind(address);
        let id = id.ok_or(BindError::InUse(address))?;
        Ok(Arc::new(SimSocket::new(self.clone(), id)))
    }

    /// Disconnects the socket at an address permanently and silently, as when a machine dies. It neither sends nor
    /// receives, and the address can be bound again at once.
    pub fn unplug(&self, address: SocketAddr) {
        self.shared.fabric.lock().unplug(address);
    }

    /// Simulates a paused process: datagrams to the address are held back, and datagrams from it are silently lost.
    pub fn suspend(&self, address: SocketAddr) {
        let waker = self.shared.fabric.lock().set_suspended(address, true);
        debug_assert!(waker.is_none(), "suspending wakes no reader");
    }

    /// Ends [`suspend`](Self::suspend) and delivers the datagrams that were held back.
    pub fn resume(&self, address: SocketAddr) {
        let waker = self.shared.fabric.lock().set_suspended(address, false);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Sets the conditions of every link that has no override.
    pub fn set_conditions(&self, conditions: LinkConditions) {
        self.shared.fabric.lock().links.default = conditions;
    }

    /// Overrides the conditions of one direction between two addresses.
    pub fn set_link(&self, from: SocketAddr, to: SocketAddr, conditions: LinkConditions) {
        self.shared
            .fabric
            .lock()
            .links
            .overrides
            .insert((from, to), conditions);
    }

    /// Removes all overrides.
    pub fn reset_links(&self) {
        self.shared.fabric.lock().links.overrides.clear();
    }

    /// Drops all further datagrams in one direction between two addresses.
    pub fn block(&self, from: SocketAddr, to: SocketAddr) {
        self.shared.fabric.lock().links.blocked.insert((from, to));
    }

    /// Drops all further datagrams between two addresses, in both directions.
    pub fn block_both(&self, one: SocketAddr, other: SocketAddr) {
        self.block(one, other);
        self.block(other, one);
    }

    /// Ends a block in one direction.
    pub fn heal(&self, from: SocketAddr, to: SocketAddr) {
        self.shared.fabric.lock().links.blocked.remove(&(from, to));
    }

    /// Ends every block.
    pub fn heal_all(&self) {
        self.shared.fabric.lock().links.blocked.clear();
    }

    /// Drops every datagram for which the predicate returns true, replacing any earlier predicate. It is called once
    /// for each datagram that is not lost otherwise, and must not call the network.
    pub fn drop_where(&self, predicate: impl FnMut(Datagram<'_>) -> bool + Send + 'static) {
        self.shared.fabric.lock().predicate = Some(Box::new(predicate));
    }

    /// Ends [`drop_where`](Self::drop_where).
    pub fn drop_nothing(&self) {
        self.shared.fabric.lock().predicate = None;
    }

    /// All datagrams sent until now.
    #[must_use]
    pub fn trace(&self) -> Trace {
        self.shared.fabric.lock().trace.clone()
    }

    /// Whether a call that took from `asked` to `answered` can have lost a response: it was late, and near a time at
    /// which a link broke or healed, or a process stalled or resumed. A later break can make a late call doubtful, for
    /// [`DOUBT_SPAN`] after its answer.
    #[must_use]
    pub fn is_in_doubt(&self, asked: Duration, answered: Duration) -> bool {
        answered > asked + Self::PROMPT && self.has_break_near(asked, answered)
    }

    /// Like [`is_in_doubt`](Self::is_in_doubt), for work that goes on after the answer.
    #[must_use]
    pub fn has_break_near(&self, asked: Duration, answered: Duration) -> bool {
        let near = asked.saturating_sub(DOUBT_SPAN)..=answered + DOUBT_SPAN;
        self.shared.fabric.lock().breaks.has_any(near)
    }

    /// Sends a datagram from a plugged socket.
    fn send(&self, outgoing: Outgoing<'_>) {
        let now = self.now();
        self.shared.fabric.lock().send(now, outgoing);
        self.shared.queued.notify_one();
    }

    /// Delivers datagrams when they are due. Never returns.
    pub(crate) async fn deliver(self) {
        loop {
            let (wakers, next_due) = self.shared.fabric.lock().arrivals(self.now());
            for waker in wakers {
                waker.wake();
            }
            let queued = self.shared.queued.notified();
            // `None` waits for the next datagram sent; an overflow can only be centuries away.
            match next_due.and_then(|due| self.shared.origin.checked_add(due)) {
                None => queued.await,
                Some(due) => tokio::select! {
                    biased;
                    () = queued => {}
                    () = sleep_until(due) => {}
                },
            }
        }
    }
}
