//! Invents the clients of a verdict's load, and keeps them apart from real users.

use std::{collections::BTreeMap, net::Ipv6Addr, sync::Arc};

use tollgate_limit::{Attributes, Call, CheckError, Cost, CounterRequest, Limit, Nanos, Policy};
use tollgate_logs::backtest::{ExactLimiter, SelectedLimit};

use crate::{
    arguments::VerdictArguments,
    command::{Failure, api_bodies::CheckBody},
};

/// With more clients, each would send too few checks to show a lost count.
const DEFAULT_CLIENTS: u16 = 100;

/// An invented client, whose checks are all equal.
#[derive(Debug)]
pub(super) struct Client {
    attributes: BTreeMap<String, String>,
    /// The limits that its checks charge, and that can be judged.
    pub(super) limits: Vec<SelectedLimit>,
    /// The names of the other limits that decide its checks.
    pub(super) unjudged: Vec<String>,
}

impl Client {
    pub(super) fn body<'a>(&self, policy: &'a str) -> CheckBody<'a> {
        CheckBody::new(policy, &self.attributes)
    }

    pub(super) fn describe(&self) -> String {
        let pairs = self
            .attributes
            .iter()
            .filter(|(_, value)| !value.is_empty());
        Vec::from_iter(pairs.map(|(name, value)| format!("{name}={value}"))).join(" ")
    }
}

pub(super) struct Inventor<'a> {
    pub(super) policy: &'a Policy,
    pub(super) options: &'a VerdictArguments,
    /// Random, so that no two runs share a key.
    pub(super) run: u32,
}

impl Inventor<'_> {
    pub(super) fn clients(&self, count: u16) -> Result<Vec<Client>, Failure> {
        (0..count).map(|number| self.client(number)).collect()
    }

    /// The most clients for which an exact limiter refuses a third of the checks at these times.
    /// `None` if it admits more than that even of a single client's.
    pub(super) fn count_to_reach_limit(
        &self,
        times: impl Iterator<Item = Nanos> + Clone,
    ) -> Result<Option<u16>, Failure> {
        let mut count = DEFAULT_CLIENTS;
        while count > 0 {
            let (clients, exact) = (self.clients(count)?, ExactLimiter::default());
            let checks = times.clone().zip(clients.iter().cycle());
            let refused = checks.filter(|(time, client)| !exact.admits(*time, &client.limits));
            if refused.count() * 3 >= times.clone().count() {
                return Ok(Some(count));
            }
            count /= 2;
        }
        Ok(None)
    }

    /// Fails if the load needs a flag that it lacks. Returns why matching limits cannot be judged.
    pub(super) fn vet(&self) -> Result<Vec<String>, Failure> {
        let given = self.options.attributes.iter();
        to_attributes(given.map(|(name, value)| (name, value)))?;
        let first = self.client(0)?;
        let second = self.client(1)?;
        let attributes = to_attributes(&first.attributes)?;
        let key_of = |limit: &Limit, client: &Client| {
            let selected = limit.apply(&to_attributes(&client.attributes).ok()?, Cost::ONE);
            Some(selected.ok()??.key)
        };
        let mut unjudged = Vec::new();
        for limit in self
            .policy
            .limits()
            .iter()
            .filter(|limit| limit.matches(&attributes))
        {
            let name = limit.name();
            let key = key_of(limit, &first);
            let is_charged = !limit.is_concurrency() && !limit.counts_responses();
            if is_charged
                && key.is_some()
                && key == key_of(limit, &second)
                && !self.options.allow_shared
            {
                return Err(Failure::Usage(format!(
                    "limit {name} would count this load in one counter, which real users may share, \
                     and then refuse them; pass attributes that avoid it, or --allow-shared"
                )));
            }
            let has_key = limit
                .key()
                .iter()
                .all(|part| limit.has_attribute(part, &attributes));
            if limit.is_metered() && (has_key || key.is_some()) && !self.options.allow_billed {
                return Err(Failure::Usage(format!(
                    "limit {name} is metered, so this load would appear in the usage records; pass \
                     attributes that avoid it, or --allow-billed"
                )));
            }
            if let Some(reason) = key.and_then(|_| why_unjudged(limit)) {
                unjudged.push(format!(
                    "cannot judge limit {name}, because {reason}; the other limits are still judged"
                ));
            }
        }
        Ok(unjudged)
    }

    fn client(&self, number: u16) -> Result<Client, Failure> {
        let name = format!("tollgate-test-{:08x}-{number}", self.run);
        let given = self.options.attributes.iter();
        let given = given.map(|(attribute, value)| (attribute.clone(), value.replace("{}", &name)));
        let given = BTreeMap::from_iter(given);
        let known = to_attributes(&given)?;
        let mut attributes = given.clone();
        for limit in self.policy.limits() {
            let tenant = limit.fair_share().map_or(&[][..], |share| share.names());
            let parts = limit.key_parts().chain(tenant.chunks(1));
            for alternatives in parts {
                // An empty value leaves an attribute out.
                let missing = alternatives.iter().find(|name| !given.contains_key(*name));
                if let Some(missing) = missing
                    && !alternatives
                        .iter()
                        .any(|name| limit.has_attribute(name, &known))
                {
                    let value = if missing == "ip" {
                        self.address(number)
                    } else {
                        name.clone()
                    };
                    attributes.insert(missing.clone(), value);
                }
            }
        }
        let mut limits = Vec::new();
        let select = |limit, CounterRequest { key, rule, cost }| {
            let limit = Arc::clone(limit);
            limits.push(SelectedLimit {
                limit,
                key,
                rule,
                cost,
            });
        };
        let given = to_attributes(&attributes)?;
        match self
            .policy
            .select_each(&given, Cost::ONE, Call::Check, select)
        {
            Ok(()) | Err(CheckError::OnlyConcurrency) => {}
            Err(error) => return Err(Failure::Usage(error.to_string())),
        }
        drop(given);
        let is_judged = |selected: &SelectedLimit| why_unjudged(&selected.limit).is_none();
        let (limits, others): (Vec<_>, Vec<_>) = limits.into_iter().partition(is_judged);
        let unjudged = others
            .iter()
            .map(|selected| selected.limit.name().to_owned())
            .collect();
        Ok(Client {
            attributes,
            limits,
            unjudged,
        })
    }

    /// An address in the range for documentation. Each client has a /48 of its own.
    fn address(&self, number: u16) -> String {
        let [a, b, c, d] = self.run.to_be_bytes();
        let site = u16::from_be_bytes([a, b]).wrapping_add(number);
        Ipv6Addr::new(0x2001, 0xdb8, site, u16::from_be_bytes([c, d]), 0, 0, 0, 1).to_string()
    }
}

fn why_unjudged(limit: &Limit) -> Option<&'static str> {
    if limit.is_concurrency() {
        Some("checks take no permits")
    } else if limit.counts_responses() {
        Some("it counts responses")
    } else if limit
        .representative_rule()
        .is_some_and(|rule| !rule.is_enforced())
    {
        Some("it is in shadow mode")
    } else {
        None
    }
}

fn to_attributes<'a>(
    pairs: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Result<Attributes<'a>, Failure> {
    let mut attributes = Attributes::new();
    for (name, value) in pairs {
        attributes
            .insert(name.as_str(), value.as_str())
            .map_err(|error| Failure::Usage(error.to_string()))?;
    }
    Ok(attributes)
}
