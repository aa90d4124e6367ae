//! Derives the rule, the hashed key and the reported name of an Envoy descriptor or a Redis `CL.THROTTLE` key.
//!
//! These protocols address a counter directly, by arbitrary bytes and without a policy, and send its limit with each
//! request. An Envoy counter is a fixed window that also counts refused requests. A Redis counter is a token bucket.
//! The key is a hash of the protocol, the window and those bytes, so changing only the limit keeps the counts.

use crate::{
    counter_request::CounterRequest,
    key::{HashKey, KeyHash, KeyHasher, LimitId},
    policy::{
        Limit,
        spec::{AlgorithmSpec, Amount, LimitSpec, SpecError},
    },
    request::is_credential,
    rule::{Algorithm, Rule, TokenBucket},
    units::{Cost, MAX_UNITS, Nanos, Window},
    verdict::{DecidedBy, Verdict},
};

/// [`DirectCounter::describe`] shows this many entries of an Envoy descriptor.
const SHOWN_ENTRIES: usize = 8;
/// [`DirectCounter::describe`] shows this many bytes of each domain, key and value.
const SHOWN_BYTES: usize = 64;
/// A part of a Redis key with at least this many bytes may be a credential, whatever precedes it.
const CREDENTIAL_BYTES: usize = 20;

/// A counter and its current parameters. The window is part of its identity; the other parameters are not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectCounter<'a> {
    name: CounterName<'a>,
    rule: Rule,
}

/// The bytes by which a client addresses a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CounterName<'a> {
    Envoy {
        domain: &'a [u8],
        /// The keys and values of the descriptor.
        entries: &'a [(&'a [u8], &'a [u8])],
    },
    Redis {
        key: &'a [u8],
    },
}

impl<'a> DirectCounter<'a> {
    /// The counter of an Envoy descriptor: a fixed window that is charged even beyond its limit.
    #[must_use]
    pub fn envoy(
        domain: &'a [u8],
        entries: &'a [(&'a [u8], &'a [u8])],
        limit: u32,
        window: Window,
    ) -> Self {
        Self {
            name: CounterName::Envoy { domain, entries },
            rule: Rule::with_overdraft(limit, window),
        }
    }

    /// The token bucket of a `CL.THROTTLE` key. `capacity` and `count` are clamped to 1 to 2^53.
    #[must_use]
    pub fn redis(key: &'a [u8], capacity: u64, count: u64, period: Window) -> Self {
        Self {
            name: CounterName::Redis { key },
            rule: Rule::new(Algorithm::TokenBucket(TokenBucket::new(
                count.clamp(1, MAX_UNITS),
                period,
                capacity.clamp(1, MAX_UNITS),
            ))),
        }
    }

    /// Charges `units`, saturating at 2^53. Zero units only read the counter.
    #[must_use]
    pub fn charge(self, units: u64) -> CounterOperation<'a> {
        CounterOperation {
            counter: self,
            cost: Cost::new(units.min(MAX_UNITS)).unwrap_or(Cost::ZERO),
            is_refund: false,
            charged_window: None,
        }
    }

    /// Refunds `units`, down to an unused counter.
    #[must_use]
    pub fn refund(self, units: u64) -> CounterOperation<'a> {
        CounterOperation {
            is_refund: true,
            ..self.charge(units)
        }
    }

    /// The protocol that the counter belongs to.
    #[must_use]
    pub const fn space(&self) -> KeySpace {
        match self.name {
            CounterName::Envoy { .. } => KeySpace::Envoy,
            CounterName::Redis { .. } => KeySpace::Redis,
        }
    }

    /// The rule that decides it.
    #[must_use]
    pub const fn rule(&self) -> Rule {
        self.rule
    }

    /// Its key, which no policy, inline limit or other protocol can produce.
    #[must_use]
    pub fn key(&self, hash_key: &HashKey) -> KeyHash {
        let mut hasher = KeyHasher::new(hash_key);
        hasher.part(self.space().name().as_bytes());
        hasher.part(&self.rule.window().span().as_nanos().to_le_bytes());
        match self.name {
            CounterName::Envoy { domain, entries } => {
                hasher.part(domain);
                for (key, value) in entries {
                    hasher.part(key);
                    hasher.part(value);
                }
            }
            CounterName::Redis { key } => hasher.part(key),
        }
        hasher.finish().with_limit(match self.space() {
            KeySpace::Envoy => LimitId::ENVOY,
            KeySpace::Redis => LimitId::REDIS,
        })
    }

    /// A short, printable name for reports. `limit` is the protocol's [placeholder](KeySpace::limit), which masks text
    /// that looks like a credential.
    #[must_use]
    pub fn describe(&self, limit: &Limit) -> String {
        let mask = |secret: &str| limit.mask(secret);
        match self.name {
            CounterName::Envoy { domain, entries } => describe_descriptor(domain, entries, mask),
            CounterName::Redis { key } => describe_redis_key(key, mask),
        }
    }
}

/// Masks the value of each entry that is named like a credential.
fn describe_descriptor(
    domain: &[u8],
    entries: &[(&[u8], &[u8])],
    mask: impl Fn(&str) -> String,
) -> String {
    let mut parts = vec![format!("domain={}", printable(domain))];
    for (key, value) in entries.iter().take(SHOWN_ENTRIES) {
        let key = printable(key);
        // `generic_key` is Envoy's name for a constant.
        let value = if is_credential(&key) && key != "generic_key" {
            printable(mask(&String::from_utf8_lossy(value)).as_bytes())
        } else {
            printable(value)
        };
        parts.push(format!("{key}={value}"));
    }
    if entries.len() > SHOWN_ENTRIES {
        parts.push("…".to_owned());
    }
    parts.join(", ")
}

/// Masks a Redis key from its first `:`-separated part that is long or named like a credential.
fn describe_redis_key(key: &[u8], mask: impl Fn(&str) -> String) -> String {
    let key = String::from_utf8_lossy(key);
    let is_public =
        |part: &&str| part.trim_end_matches(':').len() < CREDENTIAL_BYTES && !is_credential(part);
    let public_parts = key.split_inclusive(':').take_while(is_public);
    let shown = match key.split_at(public_parts.map(str::len).sum()) {
        (public, "") => public.to_owned(),
        (public, secret) => format!("{public}{}", mask(secret)),
    };
    format!("key={}", printable(shown.as_bytes()))
}

fn printable(bytes: &[u8]) -> String {
    let shown = bytes.get(..SHOWN_BYTES).unwrap_or(bytes);
    let mut text = String::from_utf8_lossy(shown).replace(char::is_control, "\u{fffd}");
    if shown.len() < bytes.len() {
        text.push('…');
    }
    text
}

/// The protocol that a [`DirectCounter`] belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySpace {
    /// Envoy's rate limit service.
    Envoy,
    /// `CL.THROTTLE`.
    Redis,
}

impl KeySpace {
    /// All key spaces, in declaration order.
    pub const ALL: &[Self] = &[Self::Envoy, Self::Redis];

    /// The placeholder limit that gives this protocol's counters their name in reports, their metrics and their
    /// fallback for an unreachable owner. Its parameters are unused: each counter brings its own.
    ///
    /// # Errors
    /// [`SpecError`] indicates a bug.
    pub fn limit(self, hash_key: &HashKey) -> Result<Limit, SpecError> {
        let name = match self {
            Self::Envoy => "descriptors",
            Self::Redis => "throttle",
        };
        let window = Window::MAX;
        let spec = LimitSpec::new(
            name,
            Amount::Fixed(1),
            AlgorithmSpec::FixedWindow { window },
        );
        Limit::internal(&format!("({})", self.name()), spec, hash_key)
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Envoy => "envoy",
            Self::Redis => "redis",
        }
    }
}

/// A charge, read or refund of one counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CounterOperation<'a> {
    /// The counter.
    pub counter: DirectCounter<'a>,
    /// The units to charge or refund.
    pub cost: Cost,
    /// Whether the units are refunded.
    pub is_refund: bool,
    /// Confines a refund to the window of the charge that it undoes.
    pub charged_window: Option<u64>,
}

/// A counter after a [`CounterOperation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CounterState {
    /// Whether a bucket refused the charge, or a window's count exceeds its limit. False after a refund.
    pub is_over: bool,
    /// The window's limit or the bucket's capacity.
    pub capacity: u64,
    /// Units used, rounded up. A window's count can exceed the capacity.
    pub used: u64,
    /// Units that still fit, rounded down.
    pub remaining: u64,
    /// Time until the operation would pass; `None` if it passed or never can.
    pub retry_after: Option<Nanos>,
    /// Time until the window ends or the bucket has all its tokens again.
    pub reset_after: Nanos,
    /// The source of the verdict.
    pub decided_by: DecidedBy,
    /// Whether counts may be missing.
    pub degraded: bool,
    /// Identifies the window in which an Envoy counter was charged.
    pub charged_window: Option<u64>,
}

impl CounterState {
    /// The state at Unix time `unix`, from the `verdict` that the counter's owner gave on the request `request`. If another
    /// node decided, the caller must correct `decided_by` and `degraded`.
    #[must_use]
    pub fn new(request: &CounterRequest, verdict: &Verdict, unix: Nanos) -> Self {
        // The store counts an Envoy request beyond the limit (an *overdraft*) without refusing it, so refuse it here.
        let verdict = request.rule.enforce_overdraft(request.cost, *verdict);
        let is_over = !verdict.is_allowed();
        let reset_after = match verdict.reset_after {
            // An unused window still reports when it ends.
            Nanos::ZERO => request.rule.window_left(unix).unwrap_or_default(),
            reset_after => reset_after,
        };
        Self {
            is_over,
            capacity: request.rule.capacity(),
            used: verdict.used,
            remaining: verdict.remaining,
            retry_after: verdict.retry_after.filter(|_| is_over),
            reset_after,
            decided_by: DecidedBy::Owner,
            degraded: false,
            charged_window: Some(verdict.charged_slice)
                .filter(|start| request.rule.has_overdraft() && *start > 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{DirectCounter, KeySpace};
    use crate::{HashKey, Nanos, Window};

    const HASH_KEY: HashKey = HashKey::new([7; 16]);
    const MINUTE: Window = Window::new(seconds(60)).unwrap();

    const fn seconds(seconds: u64) -> Nanos {
        Nanos::from_millis(seconds * 1000)
    }

    fn envoy(limit: u32) -> DirectCounter<'static> {
        DirectCounter::envoy(b"shop", &[(b"user", b"ann")], limit, MINUTE)
    }

    #[test]
    fn a_key_depends_on_protocol_parts_and_window_but_not_on_numbers() {
        let counters = [
            DirectCounter::envoy(b"d", &[(b"a_b", b"c")], 1, MINUTE),
            DirectCounter::envoy(b"d", &[(b"a", b"b_c")], 1, MINUTE),
            DirectCounter::envoy(b"d", &[(b"a_", b"bc")], 1, MINUTE),
            DirectCounter::envoy(b"d", &[(b"", b"")], 1, MINUTE),
            DirectCounter::envoy(b"d", &[], 1, MINUTE),
            DirectCounter::envoy(b"d", &[], 1, Window::SHORTEST),
            DirectCounter::redis(b"d", 1, 1, MINUTE),
            DirectCounter::redis(b"\xff", 1, 1, MINUTE),
            DirectCounter::redis(b"\xfe", 1, 1, MINUTE),
        ];
        let keys = BTreeSet::from(counters.map(|counter| counter.key(&HASH_KEY)));
        assert_eq!(keys.len(), counters.len());
        assert_eq!(envoy(1).key(&HASH_KEY), envoy(2).key(&HASH_KEY));
    }

    #[test]
    fn a_description_is_short_printable_and_hides_credentials() {
        let limit = KeySpace::Envoy.limit(&HASH_KEY).unwrap();
        let entries: &[(&[u8], &[u8])] =
            &[(b"generic_key", b"a\x1b\xff"), (b"api_key", b"hunter2")];
        let text = DirectCounter::envoy(b"d", entries, 1, MINUTE).describe(&limit);
        assert!(
            text.starts_with("domain=d, generic_key=a\u{fffd}\u{fffd}, api_key=***#"),
            "{text}"
        );
        let redis = |key: &str| DirectCounter::redis(key.as_bytes(), 1, 1, MINUTE).describe(&limit);
        let shortened = format!("key={}…", "k:".repeat(32));
        assert_eq!(redis(&"k:".repeat(999)), shortened);
        assert_eq!(redis("user:7"), "key=user:7");
        assert!(redis("rl:token:hunter2").starts_with("key=rl:***#"));
        assert!(redis("rl:0123456789abcdefghij").starts_with("key=rl:***ghij#"));
    }
}
