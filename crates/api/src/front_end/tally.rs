//! Counts of calls and errors by protocol.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::operator::ProtocolCount;

/// A protocol that clients use, over any transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1 and HTTP/2.
    Http,
    /// HTTP/3.
    Http3,
    /// gRPC.
    Grpc,
    /// RESP2 and RESP3.
    Redis,
}

impl Protocol {
    const ALL: [Self; 4] = [Self::Http, Self::Http3, Self::Grpc, Self::Redis];

    const fn label(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Http3 => "http3",
            Self::Grpc => "grpc",
            Self::Redis => "redis",
        }
    }
}

/// The calls and errors of each [`Protocol`], shared by a node's front ends.
#[derive(Debug, Default)]
pub struct ProtocolTally([Counters; Protocol::ALL.len()]);

#[derive(Debug, Default)]
struct Counters {
    calls: AtomicU64,
    errors: AtomicU64,
}

impl ProtocolTally {
    /// Counts answered calls, of which `errors` failed. A rate limit refusal is not an error.
    pub fn count(&self, protocol: Protocol, calls: u64, errors: u64) {
        let counters = &self.0[protocol as usize];
        counters.calls.fetch_add(calls, Ordering::Relaxed);
        if errors > 0 {
            counters.errors.fetch_add(errors, Ordering::Relaxed);
        }
    }

    pub(crate) fn read(&self) -> Vec<ProtocolCount> {
        let rows = Protocol::ALL.iter().zip(&self.0);
        rows.map(|(protocol, counters)| ProtocolCount {
            protocol: protocol.label(),
            calls: counters.calls.load(Ordering::Relaxed),
            errors: counters.errors.load(Ordering::Relaxed),
        })
        .collect()
    }
}
