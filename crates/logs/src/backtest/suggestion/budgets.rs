//! Suggests shared counters for traffic that no limit by address can stop: named crawlers, and swarms of addresses.
//!
//! A *budget* admits a tenth of the other traffic's average, and at least ten requests in ten minutes. It lists up to 16
//! names, networks or folders that each have 1% of the log.
//!
//! - `crawlers` is suggested if user agents with a name such as `…bot` or `…spider` sent a tenth of the requests. It leaves
//!   out the main search engines, link previews and uptime monitors.
//! - A *swarm* is at least 500 addresses that each read under ten pages and nothing else, and together sent a third of the
//!   requests. It gets a warning, and the budget `swarm` if most of it is in networks or top folders that regular clients
//!   hardly use.
//!
//! One-time visitors of a redirect, a feed or a page with its files on another host look like a swarm. A budget for
//! folders is therefore always commented out, as is one for networks that regular clients use.

use ipnet::IpNet;
use tollgate_limit::{HashKey, KeyHasher, Nanos, SpaceSaving, parse_address};

use super::census::{MIN_REQUESTS, Role, Visit};
use crate::{
    backtest::request_class::RequestClass,
    format::{grouped, requests},
};

pub(super) const WINDOW: Nanos = Nanos::from_millis(600_000);
const MIN_BUDGET: u64 = 10;
/// The most names, networks or folders that a budget lists.
const MAX_LISTED: usize = 16;
const SKETCH_SIZE: usize = 1024;
const MIN_SWARM_ADDRESSES: u64 = 500;
const CRAWLER_WORDS: [&str; 5] = ["bot", "crawl", "spider", "scrapy", "externalagent"];
/// The main search engines, link previews, uptime monitors, and a make of phone.
const SPARED: &str = "googlebot -google bingbot duckduckbot applebot yandex baiduspider seznambot \
                      slackbot discordbot twitterbot telegrambot linkedinbot uptimerobot uptime monitor cubot";

/// A limit whose counter many addresses share.
pub(super) struct Budget {
    pub(super) name: &'static str,
    pub(super) comment: Vec<String>,
    pub(super) number: u64,
    /// The lines that select its requests and its key.
    pub(super) conditions: String,
    /// Whether it is written as a comment, because it could refuse ordinary clients.
    pub(super) is_disabled: bool,
}

/// The size of a log.
#[derive(Clone, Copy)]
pub(super) struct Volume {
    pub(super) requests: u64,
    pub(super) span: Nanos,
}

impl Volume {
    /// A tenth of the other traffic's average rate.
    fn budget(self, unwanted: u64) -> u64 {
        let windows = self.span.as_nanos().div_ceil(WINDOW.as_nanos()).max(1);
        (self.requests.saturating_sub(unwanted) / windows / 10).max(MIN_BUDGET)
    }

    fn percent(self, part: u64) -> u64 {
        part * 100 / self.requests.max(1)
    }
}

/// The most frequent values of an attribute, each with the number of its requests that were unwanted.
struct Sources(SpaceSaving<(String, u64)>);

/// The values that a budget would match.
#[derive(Default)]
struct Selection {
    values: Vec<String>,
    unwanted: u64,
    /// An upper bound on their other requests.
    others: u64,
}

impl Default for Sources {
    fn default() -> Self {
        Self(SpaceSaving::new(SKETCH_SIZE))
    }
}

impl Sources {
    fn count(&mut self, value: String, is_unwanted: bool) {
        let mut hasher = KeyHasher::new(&HashKey::new([0; 16]));
        hasher.part(value.as_bytes());
        let (_, unwanted) = self.0.add(hasher.finish(), 1, || (value, 0));
        *unwanted += u64::from(is_unwanted);
    }

    /// The largest values that have 1% of the log, and whose requests are at least 80% unwanted.
    fn select(&self, log: Volume) -> Selection {
        let mut selection = Selection::default();
        for source in self.0.iter() {
            let (value, unwanted) = &source.value;
            let is_typical = unwanted * 5 >= source.count * 4;
            if is_typical && log.percent(*unwanted) > 0 && selection.values.len() < MAX_LISTED {
                selection.values.push(value.clone());
                selection.unwanted += unwanted;
                selection.others += source.count - unwanted;
            }
        }
        selection
    }
}

/// The crawlers that name themselves in `User-Agent`.
#[derive(Default)]
pub(super) struct Crawlers(Sources);

impl Crawlers {
    /// Returns whether the request is from one.
    pub(super) fn count(&mut self, visit: &Visit<'_>) -> bool {
        let name = crawler_name(visit.user_agent);
        name.inspect(|name| self.0.count(format!("*{name}*"), true))
            .is_some()
    }

    /// `None` unless they sent a tenth of the requests.
    pub(super) fn budget(&self, log: Volume) -> Option<Budget> {
        let Selection {
            values, unwanted, ..
        } = self.0.select(log);
        let percent = log.percent(unwanted);
        (percent >= 10).then(|| Budget {
            name: "crawlers",
            comment: vec![format!(
                "These crawlers sent {percent}% of the requests, and share one counter. Remove any that you want to serve."
            )],
            number: log.budget(unwanted),
            conditions: format!("match.\"header.user-agent\" = {values:?}\nexcept.path = \"/robots.txt\""),
            is_disabled: false,
        })
    }
}

pub(super) fn is_spared(user_agent: &str) -> bool {
    let lower = user_agent.to_ascii_lowercase();
    SPARED.split(' ').any(|spared| lower.contains(spared))
}

fn crawler_name(user_agent: &str) -> Option<&str> {
    let is_crawler = |lower: &str| CRAWLER_WORDS.iter().any(|word| lower.contains(word));
    let lower = user_agent.to_ascii_lowercase();
    if !is_crawler(&lower) || is_spared(user_agent) {
        return None;
    }
    let products = user_agent.split([' ', ';', ',', '(', ')']);
    let mut names = products.filter_map(|product| product.split('/').next());
    names.find(|name| {
        let lower = name.to_ascii_lowercase();
        // A pattern for a bare `bot` or `spider` would match the search engines too.
        is_plain(name) && is_crawler(&lower) && !SPARED.contains(&lower)
    })
}

/// Whether text that a visitor chose is safe in a pattern.
fn is_plain(text: &str) -> bool {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    text.len() <= 40 && text.starts_with(|first: char| first != '.') && text.bytes().all(is_safe)
}

/// The networks and top folders of the pages that swarming and regular clients read.
#[derive(Default)]
pub(super) struct Swarm {
    requests: u64,
    networks: Sources,
    folders: Sources,
}

impl Swarm {
    /// `None` if this many swarming addresses are too few for a swarm.
    pub(super) fn of(addresses: u64) -> Option<Self> {
        (addresses >= MIN_SWARM_ADDRESSES).then(Self::default)
    }

    pub(super) fn count(&mut self, visit: &Visit<'_>, role: Role) {
        let is_swarming = role == Role::Swarming;
        if !visit.classes.contains(&RequestClass::Page) || !(is_swarming || role == Role::Regular) {
            return;
        }
        self.requests += u64::from(is_swarming);
        if let Some(address) = parse_address(visit.address)
            && let Ok(network) = IpNet::new(address, if address.is_ipv4() { 16 } else { 32 })
        {
            self.networks
                .count(network.trunc().to_string(), is_swarming);
        }
        if let Some(folder) = visit.path.split('/').nth(1).filter(|name| is_plain(name)) {
            let pattern = format!("/{}/*", folder.to_ascii_lowercase());
            self.folders.count(pattern, is_swarming);
        }
    }

    /// A warning and possibly a budget, if the swarm sent a third of the requests.
    pub(super) fn advice(&self, addresses: u64, log: Volume) -> Option<(String, Option<Budget>)> {
        if self.requests * 3 < log.requests {
            return None;
        }
        let budget = self.budget(log);
        let remedy = match budget {
            Some(_) => "See the limit named swarm.",
            None => {
                "Neither would a limit by network or by route, because they have no networks or top folders of their own."
            }
        };
        let warning = format!(
            "{}% of the requests came from {} addresses that each read under {MIN_REQUESTS} pages and nothing else. \
             If that is a crawler, limits by address will not stop it. {remedy}",
            log.percent(self.requests),
            grouped(addresses)
        );
        Some((warning, budget))
    }

    fn budget(&self, log: Volume) -> Option<Budget> {
        let covers_most = |selection: &Selection| selection.unwanted * 2 > self.requests;
        let networks = self.networks.select(log);
        let (is_disabled, selection, field, purpose) = match covers_most(&networks) {
            true => (
                networks.others > 0,
                networks,
                "key = [\"ip\"]\nipv4_prefix = 16\nipv6_prefix = 32\nmatch.ip",
                "Most of the swarm came from these networks, which get a counter each. Confirm that they are not your CDN's.",
            ),
            // The readers of a newsletter's link or of a feed look just the same.
            false => (
                true,
                Some(self.folders.select(log)).filter(covers_most)?,
                "match.path",
                "Most of the swarm read these folders. All their visitors would share one counter.",
            ),
        };
        let mut comment = vec![
            purpose.to_owned(),
            "To spare users who are signed in, add absent = [\"cookie.NAME\"] with your session cookie.".to_owned(),
        ];
        if is_disabled {
            comment.push(format!(
                "Uncomment it only if the swarm is not your audience. It also matches up to {} of regular clients.",
                requests(selection.others)
            ));
        }
        Some(Budget {
            name: "swarm",
            comment,
            number: log.budget(self.requests),
            conditions: format!(
                "{field} = {:?}\n{}",
                selection.values,
                RequestClass::Page.conditions(&[])
            ),
            is_disabled,
        })
    }
}
