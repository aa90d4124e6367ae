//! The record of the moments at which a request can have arrived without its response.
//!
//! A link that delivers everything loses no response, and one that delivers nothing carries no request. So a call is in
//! doubt only around a *break*: a link begins or ceases to lose datagrams, or a process stalls or resumes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::RangeInclusive,
    time::Duration,
};

use super::{Fate, Network, Record};

#[derive(Debug, Default)]
pub(super) struct Breaks {
    times: BTreeSet<Duration>,
    losing_links: BTreeSet<(SocketAddr, SocketAddr)>,
    /// When each socket last read a datagram that had waited for it.
    resumed: BTreeMap<SocketAddr, Duration>,
}

impl Breaks {
    pub(super) fn record_sent(&mut self, record: &Record) {
        let link = (record.from, record.to);
        let has_changed = match matches!(record.fate, Fate::Carried | Fate::Copied) {
            true => self.losing_links.remove(&link),
            false => self.losing_links.insert(link),
        };
        // A suspended node goes on running, and will decide the requests that wait for it.
        if has_changed || record.fate == Fate::Suspended {
            self.times.insert(record.sent_at);
        }
    }

    pub(super) fn record_read(&mut self, reader: SocketAddr, due: Duration, now: Duration) {
        // The first datagram that has waited marks the start of the stall.
        if now > due + Network::PROMPT && self.resumed.insert(reader, now).is_none_or(|it| it < due)
        {
            self.times.extend([due, now]);
        }
    }

    pub(super) fn has_any(&self, during: RangeInclusive<Duration>) -> bool {
        self.times.range(during).next().is_some()
    }
}
