//! The state that replication shares with `persistence`.

mod exchange;
mod journal;
mod staging;

use tollgate_limit::Nanos;
use tollgate_wire::replica::saved::Record;

pub(crate) use self::{
    exchange::{Exchange, PeerStatus},
    journal::{Journal, Selection},
    staging::Staging,
};

/// Exists only on a node with persistence.
#[derive(Debug)]
pub(crate) struct PersistenceState {
    pub(crate) journal: Journal,
    pub(crate) staging: Staging,
    pub(crate) exchange: Exchange,
}

impl PersistenceState {
    pub(crate) fn save_departures(&self, now: Nanos) {
        let departures = self.exchange.own.borrow().departures.clone();
        self.journal
            .push(now, &Record::Departures(departures.into()));
    }
}
