//! Classifies each client by what it sent in the whole log.
//!
//! A log may already contain abusers, and they must not set the numbers. A client is *regular* unless it has under ten
//! requests, got mostly 4xx responses, sent logins in over a quarter of its requests (and at least seven), or is a named
//! crawler that has a budget.

use std::collections::{BTreeMap, HashMap};

use tollgate_limit::{KeyHash, Nanos};

use super::MAX_CLIENTS;
use crate::backtest::{request_class::RequestClass, tally::peaks::Peaks};

/// Clients share this many profiles by their hash, which bounds the memory at about 55 MB.
const PROFILES: u64 = 3_500_000;
/// A client with fewer requests says nothing about how busy a visitor can be.
pub(super) const MIN_REQUESTS: u16 = 10;
/// Fewer logins cannot raise their limit above its minimum.
const MIN_GUESSES: u16 = 7;
/// What some sites give a scanner in place of 404, as for an unknown host or a denied file.
const REJECTIONS: [&str; 2] = ["400", "403"];

/// One logged request.
pub(super) struct Visit<'a> {
    pub(super) client: KeyHash,
    pub(super) address: &'a str,
    pub(super) path: &'a str,
    pub(super) status: &'a str,
    pub(super) user_agent: &'a str,
    pub(super) classes: &'a [RequestClass],
}

/// What a client seems to be. Only regular clients set numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Regular,
    /// It sent only a few requests.
    Rare,
    /// It read a few pages, and none of their images or scripts.
    Swarming,
    /// It got mostly client errors.
    Scanner,
    /// Over a quarter of its requests were logins. Many forms respond to a wrong password with 200.
    Guesser,
    /// It named itself as a crawler, and those get a budget.
    Crawler,
}

#[derive(Default)]
pub(super) struct Census {
    profiles: HashMap<u32, Profile>,
    /// For each of [`REJECTIONS`], how often each client got it.
    rejections: BTreeMap<&'static str, Peaks>,
    pub(super) separates_crawlers: bool,
}

/// A client's first 65,535 requests.
#[derive(Clone, Copy, Default)]
struct Profile {
    requests: u16,
    errors: u16,
    logins: u16,
    wants_more_than_pages: bool,
    is_crawler: bool,
}

impl Census {
    pub(super) fn count(&mut self, visit: &Visit<'_>, is_crawler: bool) {
        if let Some(status) = REJECTIONS.into_iter().find(|it| *it == visit.status)
            && visit.classes.contains(&RequestClass::Missing)
        {
            let clients = self.rejections.entry(status);
            let clients = clients.or_insert_with(|| Peaks::new(Nanos::MAX, MAX_CLIENTS));
            clients.count(Nanos::ZERO, visit.client, 1);
        }
        let profile = self.profiles.entry(slot(visit.client)).or_default();
        profile.is_crawler |= is_crawler;
        profile.wants_more_than_pages |= !visit.classes.contains(&RequestClass::Page);
        if profile.requests < u16::MAX {
            // A broken image, an earlier limit and nginx's status for a closed connection are no signs of a scanner.
            let is_error = visit.status.starts_with('4')
                && !matches!(visit.status, "429" | "499")
                && !visit.classes.contains(&RequestClass::Static);
            profile.requests += 1;
            profile.errors += u16::from(is_error);
            profile.logins += u16::from(visit.classes.contains(&RequestClass::Login));
        }
    }

    pub(super) fn role(&self, client: KeyHash) -> Role {
        let profile = self.profiles.get(&slot(client));
        profile.map_or(Role::Rare, |profile| self.role_of(*profile))
    }

    pub(super) fn clients(&self, role: Role) -> u64 {
        let roles = self.profiles.values().map(|profile| self.role_of(*profile));
        roles.filter(|other| *other == role).count() as u64
    }

    /// The statuses other than 404 that a quarter of the scanners got often enough for a ban.
    pub(super) fn scanner_statuses(&self) -> impl Iterator<Item = &'static str> {
        let scanners = self.clients(Role::Scanner).max(1);
        self.rejections.iter().filter_map(move |(status, clients)| {
            let rejected = clients.iter().filter(|(client, count)| {
                *count >= MIN_REQUESTS.into() && self.role(*client) == Role::Scanner
            });
            (rejected.count() as u64 * 4 >= scanners).then_some(*status)
        })
    }

    fn role_of(&self, profile: Profile) -> Role {
        let mostly_fails = profile.errors > profile.requests / 2;
        if profile.is_crawler && self.separates_crawlers {
            Role::Crawler
        } else if profile.requests < MIN_REQUESTS {
            match profile.wants_more_than_pages || mostly_fails {
                true => Role::Rare,
                false => Role::Swarming,
            }
        } else if mostly_fails {
            Role::Scanner
        } else if profile.logins >= MIN_GUESSES && profile.logins > profile.requests / 4 {
            Role::Guesser
        } else {
            Role::Regular
        }
    }
}

fn slot(client: KeyHash) -> u32 {
    u32::try_from(client.high() % PROFILES).unwrap_or(0)
}
