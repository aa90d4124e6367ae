//! The end users of the training load, and the outcomes of their checks.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    net::Ipv4Addr,
};

use anyhow::{Result, ensure};

/// The policies of plain checks. One that is listed more often gets more of them.
const POLICIES: [&str; 16] = [
    "api", "api", "api", "api", "api", "api", "api", "plans", "edge", "edge", "scarce", "bucket",
    "fixed", "log", "paced", "shared",
];
const PROTOCOLS: [&str; 4] = ["http", "quic", "grpc", "redis"];
const ACCOUNTS: u64 = 60_000;

/// A fixed sequence of visits.
#[derive(Default)]
pub(crate) struct Traffic {
    visits: Cell<u64>,
    /// Each protocol with whether it has admitted or refused a check.
    outcomes: RefCell<BTreeSet<(&'static str, bool)>>,
}

/// One request of an end user.
pub(crate) struct Visit {
    /// Random bits, for choices that this type does not make.
    pub(crate) dice: u64,
    pub(crate) account: u64,
    pub(crate) policy: &'static str,
}

impl Traffic {
    pub(crate) fn next_visit(&self) -> Visit {
        self.visits.set(self.visits.get() + 1);
        // The steps of SplitMix64.
        let mut bits = self.visits.get().wrapping_mul(0x9e37_79b9_7f4a_7c15);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let [heavy, policy, ..] = bits.to_be_bytes();
        // A few accounts send an eighth of the requests, and exhaust their limits.
        let accounts = if heavy < 32 { 8 } else { ACCOUNTS };
        Visit {
            dice: (bits >> 24) & 0xff_ffff,
            account: (bits & 0xff_ffff) % accounts,
            policy: POLICIES[usize::from(policy) % POLICIES.len()],
        }
    }

    pub(crate) fn record(&self, protocol: &'static str, is_admitted: bool) {
        self.outcomes.borrow_mut().insert((protocol, is_admitted));
    }

    /// Fails if the load has stopped reaching a limit, which would leave its code untrained.
    pub(crate) fn require_all_outcomes(&self) -> Result<()> {
        let outcomes = self.outcomes.borrow();
        for protocol in PROTOCOLS {
            ensure!(
                outcomes.contains(&(protocol, true)),
                "{protocol} admitted no check"
            );
            ensure!(
                outcomes.contains(&(protocol, false)),
                "{protocol} refused no check"
            );
        }
        Ok(())
    }
}

impl Visit {
    pub(crate) fn name(&self) -> String {
        format!("acct_{}", self.account)
    }

    pub(crate) const fn plan(&self) -> &'static str {
        if self.account.is_multiple_of(3) {
            "pro"
        } else {
            "free"
        }
    }

    /// The attributes that the visit's policy needs.
    pub(crate) fn attributes(&self) -> Vec<(&'static str, String)> {
        let mut attributes = vec![("account", self.name())];
        if matches!(self.policy, "plans" | "scarce" | "shared") {
            attributes.push(("plan", self.plan().to_owned()));
            attributes.push(("region", format!("eu-{}", self.account % 5)));
        }
        attributes
    }

    pub(crate) fn address(&self) -> String {
        let [.., high, low] = self.account.to_be_bytes();
        match self.account % 8 {
            7 => format!("2001:db8:{:x}::1", self.account),
            _ => Ipv4Addr::new(198, 18, high, low).to_string(),
        }
    }

    pub(crate) const fn method(&self) -> &'static str {
        if self.dice % 7 == 6 { "POST" } else { "GET" }
    }

    pub(crate) fn target(&self) -> String {
        match self.dice % 11 {
            0 => format!("/users/{}/orders", self.account),
            1 => format!("/search?q=caf%C3%A9+{}&sort=new", self.dice),
            2..6 => format!("/articles/{}?from=feed", self.dice % 900),
            _ => format!("/assets/app-{}.js", self.dice % 40),
        }
    }

    pub(crate) fn headers(&self) -> Vec<(&'static str, String)> {
        let mut headers = vec![
            (
                "user-agent",
                format!(
                    "Mozilla/5.0 (Macintosh) Version/{}.1 Safari/605.1.15",
                    self.account % 9
                ),
            ),
            ("accept", "application/json, text/plain, */*".to_owned()),
            ("accept-encoding", "gzip, br".to_owned()),
            ("origin", "https://news.example".to_owned()),
        ];
        match self.dice % 3 {
            0 => headers.push(("x-api-key", format!("key_{:032x}", self.account))),
            _ => headers.push(("cookie", format!("consent=1; sid={:024x}", self.account))),
        }
        headers
    }
}
