//! The conditions of links: delay, jitter, loss, duplication and blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use rand::{RngExt, rngs::StdRng};

/// The conditions of one direction between two addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkConditions {
    /// The minimum delay of a datagram.
    pub delay: Duration,
    /// The most extra delay, drawn uniformly. It reorders datagrams.
    pub jitter: Duration,
    /// Lost datagrams per thousand. 1000 or more loses all.
    pub loss_per_mille: u16,
    /// Duplicated datagrams per thousand. Each copy has its own delay.
    pub copies_per_mille: u16,
}

/// What a link does with one datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Travel {
    /// It is lost.
    Lost,
    /// It arrives after this delay.
    Once(Duration),
    /// It arrives twice, after these times.
    Twice(Duration, Duration),
}

impl Default for LinkConditions {
    /// A quiet local network: 1 ms, up to 1 ms of jitter, no loss, no copies.
    fn default() -> Self {
        Self {
            delay: Duration::from_millis(1),
            jitter: Duration::from_millis(1),
            loss_per_mille: 0,
            copies_per_mille: 0,
        }
    }
}

impl LinkConditions {
    /// Sets the loss rate.
    #[must_use]
    pub const fn with_loss_per_mille(self, loss_per_mille: u16) -> Self {
        Self {
            loss_per_mille,
            ..self
        }
    }

    /// Sets the duplication rate.
    #[must_use]
    pub const fn with_copies_per_mille(self, copies_per_mille: u16) -> Self {
        Self {
            copies_per_mille,
            ..self
        }
    }

    /// Draws the outcome for one datagram. Always consumes four random numbers.
    pub(super) fn travel(self, random: &mut StdRng) -> Travel {
        let lost = random.random_range(0..1000) < self.loss_per_mille;
        let copied = random.random_range(0..1000) < self.copies_per_mille;
        let (first, second): (f64, f64) = (random.random(), random.random());
        let time = |share| self.delay.saturating_add(self.jitter.mul_f64(share));
        match (lost, copied) {
            (true, _) => Travel::Lost,
            (false, false) => Travel::Once(time(first)),
            (false, true) => Travel::Twice(time(first), time(second)),
        }
    }
}

/// The default conditions, and the overrides and blocks of single links.
#[derive(Debug, Default)]
pub(super) struct Links {
    pub(super) default: LinkConditions,
    pub(super) overrides: BTreeMap<(SocketAddr, SocketAddr), LinkConditions>,
    pub(super) blocked: BTreeSet<(SocketAddr, SocketAddr)>,
}

impl Links {
    pub(super) fn is_blocked(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.blocked.contains(&(from, to))
    }

    pub(super) fn conditions(&self, from: SocketAddr, to: SocketAddr) -> LinkConditions {
        self.overrides
            .get(&(from, to))
            .copied()
            .unwrap_or(self.default)
    }
}
