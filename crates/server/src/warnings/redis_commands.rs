//! Warns of data commands on the Redis port. Some libraries ignore the error, and then admit every request.

use std::collections::BTreeSet;

use tollgate_limit::Nanos;
use tollgate_wire::peer::health::{Finding, MEMBERS, WarningKind};

use super::MINUTE_MS;

/// How long the warning lasts after the last rejection.
const DURATION: Nanos = Nanos::from_millis(10 * MINUTE_MS);
/// Fewer may be a person who tries the port.
const MIN_REJECTIONS: u64 = 5;

/// The data commands that this node has rejected, with less than [`DURATION`] between them.
#[derive(Debug, Default)]
pub(crate) struct RejectedCommands {
    names: BTreeSet<&'static str>,
    count: u64,
    expires: Nanos,
}

impl RejectedCommands {
    pub(crate) fn add(&mut self, now: Nanos, name: &'static str) {
        if now >= self.expires {
            *self = Self::default();
        }
        self.names.insert(name);
        self.count = self.count.saturating_add(1);
        self.expires = now.saturating_add(DURATION);
    }

    pub(crate) fn warning(&self, now: Nanos) -> Option<Finding> {
        (now < self.expires && self.count >= MIN_REJECTIONS).then(|| {
            WarningKind::RedisCommands.finding(format!(
                "the Redis port of {MEMBERS} keeps rejecting {}, so the limits of that client may not apply; the \
                 port stores no data, so use CL.THROTTLE or the HTTP API",
                Vec::from_iter(self.names.iter().copied()).join(", ")
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_needs_repeated_rejections_and_expires() {
        let mut rejected = RejectedCommands::default();
        for name in ["SET", "GET", "SET", "GET"] {
            rejected.add(Nanos::ZERO, name);
        }
        assert_eq!(rejected.warning(Nanos::ZERO), None);
        rejected.add(Nanos::ZERO, "GET");
        let warning = rejected.warning(Nanos::ZERO).unwrap().text;
        assert!(warning.contains("rejecting GET, SET, so"), "{warning}");
        assert_eq!(rejected.warning(DURATION), None);
        rejected.add(DURATION, "GET");
        assert_eq!(rejected.warning(DURATION), None);
    }
}
