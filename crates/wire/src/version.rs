//! Protocol versions, agreed for each connection by ALPN.
//!
//! The dialler offers every version that it supports and the server picks the newest common one. A
//! frame's version byte is at least the version that introduced its layout, and at most the agreed one.
//! Release 0.11.0 speaks version 7 of both protocols. `CONTRIBUTING.md` explains how to add a version.

/// The protocol between clients and nodes. Version 8 adds the probe, leases, waiting, and the limits that have already
/// charged a request.
pub const CLIENT: Protocol = Protocol {
    name: "tollgate",
    oldest: 7,
    newest: 8,
};

/// The protocol between nodes. An unknown request or algorithm gets an "unsupported" response and leaves the
/// connection open. Version 8 adds leases and their renewal.
pub const PEER: Protocol = Protocol {
    name: "tollgate-peer",
    oldest: 7,
    newest: 8,
};

/// The version of both protocols that introduced leases.
pub const LEASE_VERSION: u8 = 8;

/// A protocol and the range of its versions that this build supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protocol {
    name: &'static str,
    oldest: u8,
    newest: u8,
}

impl Protocol {
    /// The oldest supported version.
    #[must_use]
    pub const fn oldest(self) -> u8 {
        self.oldest
    }

    /// The newest supported version.
    #[must_use]
    pub const fn newest(self) -> u8 {
        self.newest
    }

    /// Whether a frame of this version can be read. Its layout may be older than the oldest version that is offered.
    #[must_use]
    pub const fn supports(self, version: u8) -> bool {
        1 <= version && version <= self.newest
    }

    /// The ALPN identifiers in order of preference: newest first.
    #[must_use]
    pub fn alpn_ids(self) -> Vec<Vec<u8>> {
        let versions = (self.oldest..=self.newest).rev();
        versions.map(|version| self.alpn_id(version)).collect()
    }

    /// The ALPN identifiers of the versions that are too old.
    #[must_use]
    pub fn retired_alpn_ids(self) -> Vec<Vec<u8>> {
        let versions = 1..self.oldest;
        versions.map(|version| self.alpn_id(version)).collect()
    }

    /// The versions usable on a connection that selected `alpn_id`; `None` if this protocol does
    /// not offer that identifier.
    #[must_use]
    pub fn negotiated(self, alpn_id: &[u8]) -> Option<Self> {
        let newest =
            (self.oldest..=self.newest).find(|version| self.alpn_id(*version) == alpn_id)?;
        Some(Self { newest, ..self })
    }

    fn alpn_id(self, version: u8) -> Vec<u8> {
        format!("{}/{version}", self.name).into_bytes()
    }
}
