//! Samples the checks that arrive at one node, for `tollgate tap`.
//!
//! A *session* is one caller's [`TapQuery`]. The caller polls every member with it: the first poll opens the session,
//! and each later one takes the checks that it has sampled. A session that is not polled ends after [`LEASE`].
//!
//! Without a session, a check costs one relaxed load. With one, only a sampled check is described.

mod describe;
#[cfg(feature = "all-protocols")]
mod envoy;
mod filter;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use tollgate_limit::{Limit, Nanos};
use utoipa::ToSchema;

pub(crate) use self::describe::Source;

/// The most checks that a session samples at one node in a second.
const RATE: u32 = 50;
const SECOND: Nanos = Nanos::from_millis(1_000);
/// Longer than a request of `tap --request` may take.
const LEASE: Nanos = Nanos::from_millis(15_000);
const MAX_SESSIONS: usize = 16;
/// The most JSON that a session holds between two polls.
const MAX_SESSION_BYTES: usize = 128 << 10;

/// The checks that a caller wants to see. Polls with equal queries belong to one session.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub struct TapQuery {
    /// Chosen by the caller, to tell its session from others.
    pub session: String,
    /// The `policies` of the caller's token.
    pub scope: Option<BTreeSet<String>>,
    /// Attributes, or `policy`, and the values that they must have.
    pub filters: Vec<(String, String)>,
    /// The `User-Agent` that a check's request must have.
    pub user_agent: Option<String>,
    /// The `path` that a check must have in its place, if the check does not come with its request's headers.
    pub path: Option<String>,
}

/// The checks of one member, or of all, since the previous poll.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
pub struct TappedChecks {
    /// Oldest first.
    pub checks: Vec<TappedCheck>,
    /// The matching checks that sampling has left out.
    pub left_out: u64,
    /// The checks that did not pass the filters.
    #[serde(default)]
    pub filtered_out: u64,
    /// Why a filter is unlikely to match, for people.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The members on which this poll has opened the session, so that their earlier checks are missing.
    pub opened: Vec<String>,
    /// The members whose checks are missing, each with the reason.
    pub missing: BTreeMap<String, String>,
}

/// One check, or one rejected call. Credentials are masked, and long values are shortened.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
pub struct TappedCheck {
    pub unix_ms: u64,
    /// The member that received it.
    pub node: String,
    /// Such as `forward_auth`, `check_request`, `check`, `quic`, `envoy` or `redis`.
    pub call: String,
    pub policy: Option<String>,
    /// The address, method, host and path, and the attributes that the policy reads.
    pub attributes: BTreeMap<String, String>,
    /// The names of the other attributes.
    pub unused_attributes: Vec<String>,
    /// What the policy reads of the request's headers, and did not arrive: `header.NAME` or `cookie.NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent_attributes: Vec<String>,
    /// The sender of forwarding headers that were ignored because it is not a trusted proxy.
    pub untrusted_proxy: Option<String>,
    /// Absent if the call was rejected.
    pub allowed: Option<bool>,
    pub limits: Vec<TappedLimit>,
    /// Why the call was rejected.
    pub error: Option<String>,
}

/// One limit of the policy, an Envoy descriptor, or a Redis key.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct TappedLimit {
    pub name: String,
    pub applies: bool,
    /// Its verdict, or why it does not apply, for people. The wording may change.
    pub summary: String,
}

/// The sessions of one node.
pub struct Tap {
    node: String,
    /// Masks the credentials of checks without a policy.
    default_masks: Arc<Limit>,
    /// Reads the monotonic clock, and the wall clock in Unix milliseconds.
    clock: Box<dyn Fn() -> (Nanos, u64) + Send + Sync>,
    has_sessions: AtomicBool,
    sessions: Mutex<Vec<Session>>,
}

struct Session {
    query: Arc<TapQuery>,
    expires: Nanos,
    second_ends: Nanos,
    /// The checks that may still be sampled in this second.
    quota: u32,
    unread: TappedChecks,
    unread_bytes: usize,
}

/// What the sessions select by.
struct Candidate<'a> {
    /// `None` for a check that only unscoped callers may see.
    policy: Option<&'a str>,
    /// Whether an attribute passes a filter.
    has: &'a dyn Fn(&str, &str) -> bool,
    /// `None` if the check does not come with its request's headers.
    user_agent: Option<&'a [u8]>,
}

impl Candidate<'_> {
    /// A call without a policy, attributes or headers.
    const OPAQUE: Self = Self {
        policy: None,
        has: &|_, _| false,
        user_agent: None,
    };
}

/// A check that some sessions have sampled, and that is still to be described.
struct Sample {
    tap: Arc<Tap>,
    sessions: SmallVec<Arc<TapQuery>, 1>,
    unix_ms: u64,
}

impl Tap {
    #[must_use]
    pub fn new(
        node: String,
        default_masks: Arc<Limit>,
        clock: Box<dyn Fn() -> (Nanos, u64) + Send + Sync>,
    ) -> Self {
        Self {
            node,
            default_masks,
            clock,
            has_sessions: AtomicBool::new(false),
            sessions: Mutex::default(),
        }
    }

    /// `None` while it has no session.
    #[inline]
    #[must_use]
    pub fn if_in_use(self: &Arc<Self>) -> Option<&Arc<Self>> {
        self.has_sessions.load(Ordering::Relaxed).then_some(self)
    }

    /// Opens or renews a session, and takes what it has sampled.
    pub fn poll(&self, query: TapQuery) -> TappedChecks {
        let (now, _) = (self.clock)();
        let expires = now.saturating_add(LEASE);
        let mut sessions = self.sessions.lock();
        sessions.retain(|session| now < session.expires);
        if let Some(session) = sessions.iter_mut().find(|session| *session.query == query) {
            session.expires = expires;
            session.unread_bytes = 0;
            return mem::take(&mut session.unread);
        }
        let mut response = TappedChecks::default();
        if sessions.len() == MAX_SESSIONS {
            let reason = format!("it already has {MAX_SESSIONS} taps; try again in 15 s");
            response.missing.insert(self.node.clone(), reason);
            return response;
        }
        sessions.push(Session {
            query: Arc::new(query),
            expires,
            second_ends: now,
            quota: 0,
            unread: TappedChecks::default(),
            unread_bytes: 0,
        });
        self.has_sessions.store(true, Ordering::Relaxed);
        response.opened.push(self.node.clone());
        response
    }

    fn sample(self: &Arc<Self>, candidate: &Candidate<'_>) -> Option<Sample> {
        let (now, unix_ms) = (self.clock)();
        let mut sessions = self.sessions.lock();
        sessions.retain(|session| now < session.expires);
        if sessions.is_empty() {
            self.has_sessions.store(false, Ordering::Relaxed);
        }
        let mut sampling = SmallVec::new();
        for session in &mut *sessions {
            if !session.query.covers(candidate) {
                continue;
            }
            if !session.query.passes_filters(candidate) {
                session.unread.filtered_out += 1;
            } else if session.take_quota(now) {
                sampling.push(Arc::clone(&session.query));
            }
        }
        (!sampling.is_empty()).then(|| Sample {
            tap: Arc::clone(self),
            sessions: sampling,
            unix_ms,
        })
    }
}

impl fmt::Debug for Tap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tap").finish_non_exhaustive()
    }
}

impl TapQuery {
    /// Whether the caller may see the check and, in a wiring test, has caused it.
    fn covers(&self, candidate: &Candidate<'_>) -> bool {
        let Candidate { policy, has, .. } = *candidate;
        let is_in_scope = |scope: &BTreeSet<String>| policy.is_some_and(|it| scope.contains(it));
        let is_wanted_request = |wanted: &String| match candidate.user_agent {
            Some(user_agent) => user_agent == wanted.as_bytes(),
            None => self.path.as_ref().is_some_and(|path| has("path", path)),
        };
        self.scope.as_ref().is_none_or(is_in_scope)
            && self.user_agent.as_ref().is_none_or(is_wanted_request)
    }

    fn passes_filters(&self, candidate: &Candidate<'_>) -> bool {
        self.filters
            .iter()
            .all(|(name, value)| match name.as_str() {
                "policy" => candidate.policy == Some(value),
                _ => (candidate.has)(name, value),
            })
    }
}

impl Session {
    fn take_quota(&mut self, now: Nanos) -> bool {
        if now >= self.second_ends {
            self.second_ends = now.saturating_add(SECOND);
            self.quota = RATE;
        }
        let has_quota = self.quota > 0;
        self.quota = self.quota.saturating_sub(1);
        self.unread.left_out += u64::from(!has_quota);
        has_quota
    }
}

impl Sample {
    fn record(self, mut check: TappedCheck) {
        check.unix_ms = self.unix_ms;
        check.node.clone_from(&self.tap.node);
        let bytes = serde_json::to_vec(&check).map_or(0, |json| json.len());
        for session in &mut *self.tap.sessions.lock() {
            if !self.sessions.contains(&session.query) {
                continue;
            }
            if session.unread_bytes + bytes > MAX_SESSION_BYTES {
                session.unread.left_out += 1;
            } else {
                session.unread_bytes += bytes;
                session.unread.checks.push(check.clone());
            }
        }
    }
}
