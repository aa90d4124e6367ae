//! The state that persistence shares with replication and with the check path.

mod journal;
mod recovery_statuses;
mod staging;

use tollgate_limit::Nanos;
use tollgate_wire::replica::saved::Record;

pub(crate) use self::{
    journal::{Journal, SaveFilter},
    recovery_statuses::{PeerRecovery, RecoveryStatuses},
    staging::Staging,
};

/// Exists only on a node with persistence.
#[derive(Debug)]
pub(crate) struct PersistenceState {
    /// Changed counters on their way to the log on disk.
    pub(crate) journal: Journal,
    /// After a restart, the saved counters on their way from that log to their owners.
    pub(crate) staging: Staging,
    /// How far each member is with restoring its saved counters.
    pub(crate) recovery: RecoveryStatuses,
}

impl PersistenceState {
    /// Saves the known *departures*, replacing the previous list. A departure records that the cluster kept running
    /// after some node stopped. That node is sent the record when it returns, and learns that its counters are stale.
    pub(crate) fn save_departures(&self, now: Nanos) {
        let record = Record::Departures(self.recovery.departures().into());
        self.journal.push(now, &record);
    }

    /// Saves the current time, from which the next start measures its downtime. Any record has a timestamp.
    pub(crate) fn save_timestamp(&self, now: Nanos) {
        self.save_departures(now);
    }
}
