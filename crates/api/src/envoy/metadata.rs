//! Builds a response's `dynamic_metadata`.

use std::collections::BTreeMap;

use prost_types::{Struct, Value, value::Kind};
use tollgate_envoy::messages::Request;

use super::{plan::Plan, rule_set::Outcome};

pub(super) fn build(request: &Request, plan: &Plan<'_>) -> Struct {
    let descriptors = request.descriptors.iter().map(|descriptor| {
        let entries: Vec<Value> = descriptor
            .entries
            .iter()
            .map(|entry| entry.to_string().into())
            .collect();
        Value::from(BTreeMap::from([("entries".to_owned(), entries.into())]))
    });
    let mut fields = BTreeMap::from([
        (
            "domain".to_owned(),
            Value::from(&*String::from_utf8_lossy(&request.domain)),
        ),
        (
            "descriptors".to_owned(),
            descriptors.collect::<Vec<_>>().into(),
        ),
    ]);
    if request.hits_addend != 0 {
        fields.insert("hitsAddend".to_owned(), request.hits_addend.into());
    }
    let mut merged = Struct::default();
    for item in &plan.items {
        if let (Some(rule), Outcome::WithinLimit | Outcome::Shadowed) = (item.rule, item.outcome())
        {
            merge(&mut merged, &rule.metadata);
        }
    }
    if !merged.fields.is_empty() {
        fields.insert("metadata".to_owned(), merged.fields.into());
    }
    Struct { fields }
}

/// Merges maps recursively. Any other existing value is kept.
fn merge(target: &mut Struct, source: &Struct) {
    for (name, value) in &source.fields {
        match (
            target
                .fields
                .get_mut(name)
                .map(|existing| &mut existing.kind),
            &value.kind,
        ) {
            (Some(Some(Kind::StructValue(existing))), Some(Kind::StructValue(map))) => {
                merge(existing, map);
            }
            (Some(_), _) => {}
            (None, _) => drop(target.fields.insert(name.clone(), value.clone())),
        }
    }
}
