//! Reads all attributes that a policy's limits count or share by, whichever of those limits apply to a check.
//!
//! The history of refusals records them. A customer whom a limit by address has refused is then found by name.

use std::{borrow::Cow, sync::Arc};

use super::{
    Limit,
    attribute_reader::{AttributeReader, ValueKind},
};
use crate::request::{Attributes, WHOLE_QUERY, credential_masks::Mask};

/// The key attributes of one policy, in the order of the file.
#[derive(Debug, Default)]
pub struct KeyAttributes(Vec<KeyAttribute>);

/// A value in canonical form. It may be a credential.
#[derive(Debug)]
pub struct KeyValue<'a> {
    pub name: &'a str,
    pub is_address: bool,
    pub text: Cow<'a, str>,
}

#[derive(Debug)]
struct KeyAttribute {
    name: String,
    /// The first that has a value supplies it.
    sources: Vec<Source>,
}

#[derive(Debug)]
struct Source {
    limit: Arc<Limit>,
    reader: AttributeReader,
}

impl KeyAttributes {
    pub(super) fn new(limits: &[Arc<Limit>]) -> Self {
        let mut all = Self::default();
        for limit in limits {
            let tenant = limit.fair_share().into_iter().flat_map(|it| it.names());
            for name in limit.key_parts().flatten().chain(tenant) {
                let source = Source {
                    limit: Arc::clone(limit),
                    reader: AttributeReader::new(name, limit.attribute_rules()),
                };
                all.add(limit.key_builder().counted_name(name), source);
            }
        }
        all
    }

    fn add(&mut self, name: &str, source: Source) {
        let Some(known) = self.0.iter_mut().find(|known| known.name == name) else {
            let name = name.to_owned();
            let sources = vec![source];
            return self.0.push(KeyAttribute { name, sources });
        };
        // Each limit derives routes from its own templates.
        let has_routes = source.limit.route_templates().next().is_some();
        let mut sources = known.sources.iter_mut();
        match sources.find(|known| known.reader.name == source.reader.name) {
            Some(same) if source.reader.kind == ValueKind::Address => {
                if source.limit.key_builder().prefixes() > same.limit.key_builder().prefixes() {
                    *same = source;
                }
            }
            Some(_) if !has_routes => {}
            Some(_) | None => known.sources.push(source),
        }
    }

    /// The values that a check has. An address stands for the smallest network that a limit counts.
    #[inline]
    pub fn values<'a>(
        &'a self,
        attributes: &'a Attributes<'_>,
    ) -> impl Iterator<Item = KeyValue<'a>> {
        self.0.iter().filter_map(|KeyAttribute { name, sources }| {
            sources.iter().find_map(|Source { limit, reader }| {
                Some(KeyValue {
                    name,
                    is_address: reader.kind == ValueKind::Address,
                    text: limit.key_builder().read(reader, attributes)?,
                })
            })
        })
    }

    /// One of those values as reports show it, with any credential masked.
    #[must_use]
    pub fn display(&self, name: &str, value: &str) -> String {
        let attribute = self.0.iter().find(|attribute| attribute.name == name);
        let sources = attribute.into_iter().flat_map(|it| &it.sources);
        let most_secret = sources.max_by_key(|Source { limit, reader }| {
            (limit.masks(&reader.name), reader.name == WHOLE_QUERY)
        });
        most_secret.map_or_else(
            || value.to_owned(),
            |Source { limit, reader }| limit.display_value(&reader.name, value),
        )
    }

    /// The displayed values of an operator's query, in which a mask stands for its credential.
    #[must_use]
    pub fn of_query(&self, attributes: &Attributes<'_>) -> Vec<(String, String)> {
        let shown = self.0.iter().filter_map(|KeyAttribute { name, sources }| {
            let text = sources.iter().find_map(|Source { limit, reader }| {
                let mask = attributes.mask(&reader.name).map(Mask::short);
                mask.map(|mask| mask.to_string()).or_else(|| {
                    let value = limit.key_builder().read(reader, attributes)?;
                    Some(self.display(name, &value))
                })
            });
            Some((name.clone(), text?))
        });
        shown.collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        AlgorithmSpec, Amount, HashKey, Limit, LimitSpec, Nanos, Policies,
        policy::tests::attributes,
    };

    const SECRET: &str = "sk_live_0123456789abcdef";

    fn policies() -> Policies {
        let mut policies = Policies::new();
        for (name, key, ipv4_prefix) in [("a", "ip", 24), ("b", "ip", 32), ("c", "api_key", 32)] {
            let window = Nanos::from_millis(1_000);
            let spec = LimitSpec {
                key: vec![key.to_owned()],
                ipv4_prefix: Some(ipv4_prefix),
                ..LimitSpec::new(
                    name,
                    Amount::Fixed(1),
                    AlgorithmSpec::FixedWindow { window },
                )
            };
            let limit = Limit::new("p", spec, &HashKey::new([1; 16])).unwrap();
            policies.add("p", limit).unwrap();
        }
        policies
    }

    #[test]
    fn a_check_and_a_query_by_credential_or_mask_give_the_same_values() {
        let policies = policies();
        let keys = policies.policy("p").unwrap().key_attributes();
        let check = attributes(&[("ip", "192.0.2.7:80"), ("api_key", SECRET), ("plan", "pro")]);
        let values = keys.values(&check);
        let shown =
            Vec::from_iter(values.map(|it| (it.name.to_owned(), keys.display(it.name, &it.text))));
        assert_eq!((shown.len(), &*shown[0].1), (2, "192.0.2.7"));
        assert!(shown[1].1.starts_with("***cdef#"), "{shown:?}");
        assert_eq!(keys.of_query(&check), shown);
        let mut query = attributes(&[("ip", "192.0.2.7"), ("api_key", &shown[1].1)]);
        query.accept_masks();
        assert_eq!(keys.of_query(&query), shown);
    }
}
