//! Validates a YAML tree against ratelimit's schema and adds its rules to a domain.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use prost_types::{ListValue, Struct, value::Kind};

use super::{
    tree::{Domain, RateLimit, Rule},
    yaml::{LoadError, Member, Node, Value},
};
use crate::{messages::Unit, quote};

const MAX_LEVELS: usize = 64;
/// Protobuf decoders stop at 100 nested messages, and each level of a `Struct` takes three.
const MAX_METADATA_LEVELS: usize = 30;
const MAX_PATH_BYTES: usize = 256;

/// As in ratelimit, the `name` of a file or a rule is ignored.
const FILE_FIELDS: &[&str] = &["domain", "descriptors", "name"];
const RULE_FIELDS: &[&str] = &[
    "key",
    "value",
    "rate_limit",
    "descriptors",
    "metadata",
    "shadow_mode",
    "quota_mode",
    "share_threshold",
    "detailed_metric",
    "value_to_metric",
    "name",
];
const LIMIT_FIELDS: &[&str] = &["unit", "requests_per_unit", "unlimited", "name", "replaces"];

pub(super) fn add_file(
    domains: &mut BTreeMap<Box<[u8]>, Domain>,
    root: &Node<'_>,
    merge_domains: bool,
) -> Result<(), LoadError> {
    let file = Fields::new(root, "top level", FILE_FIELDS)?;
    let name = file.required("domain")?;
    if !merge_domains && domains.contains_key(name.as_bytes()) {
        let message = format!(
            "duplicate domain {}; set `envoy.merge_domains` to split a domain over files",
            quote(name)
        );
        return Err(file.error("domain", message));
    }
    let domain = domains
        .entry(name.as_bytes().into())
        .or_insert_with(|| Domain::new(name));
    add_rules(domain, &file, None, 1)
}

fn add_rules(
    domain: &mut Domain,
    owner: &Fields<'_>,
    parent: Option<usize>,
    level: usize,
) -> Result<(), LoadError> {
    for fields in owner.maps("descriptors", RULE_FIELDS)? {
        if level > MAX_LEVELS {
            return Err(owner.error("descriptors", "nested deeper than 64 levels"));
        }
        let (key, value) = (fields.required("key")?, fields.text("value")?);
        if key.contains('*') {
            return Err(fields.error(
                "key",
                format!("{} contains `*`; only values can be patterns", quote(key)),
            ));
        }
        let step = if value.is_empty() {
            key.to_owned()
        } else {
            format!("{key}={value}")
        };
        let path = match parent {
            Some(parent) => &format!("{},{step}", domain.rules()[parent].path),
            None => &step,
        };
        let rule = rule(
            &fields,
            &path[..path.floor_char_boundary(MAX_PATH_BYTES)],
            value,
        )?;
        let index = domain.insert(parent, key, rule);
        let index = index
            .ok_or_else(|| fields.error("key", format!("duplicate descriptor {}", quote(&step))))?;
        add_rules(domain, &fields, Some(index), level + 1)?;
    }
    Ok(())
}

fn rule(fields: &Fields<'_>, path: &str, value: &str) -> Result<Rule, LoadError> {
    // These must be booleans even where they have no effect.
    for name in [
        "shadow_mode",
        "quota_mode",
        "detailed_metric",
        "value_to_metric",
    ] {
        fields.flag(name)?;
    }
    let share_threshold = fields.flag("share_threshold")?;
    if share_threshold && !value.contains('*') {
        return Err(fields.error(
            "share_threshold",
            format!("needs a `*` in the value, which is {}", quote(value)),
        ));
    }
    Ok(Rule {
        path: path.to_owned(),
        rate_limit: fields
            .get("rate_limit")
            .map(|node| rate_limit(node, fields))
            .transpose()?,
        metadata: fields
            .get("metadata")
            .map(|node| metadata(node, 1))
            .transpose()?
            .unwrap_or_default(),
        value: value.to_owned(),
        share_threshold,
    })
}

fn rate_limit(node: &Node<'_>, rule: &Fields<'_>) -> Result<RateLimit, LoadError> {
    let fields = Fields::new(node, "rate_limit", LIMIT_FIELDS)?;
    let unit = match (fields.flag("unlimited")?, fields.text("unit")?) {
        (true, unit) if Unit::from_name(unit).is_none() => None,
        (true, unit) => {
            return Err(fields.error(
                "unit",
                format!("{} cannot be combined with `unlimited`", quote(unit)),
            ));
        }
        (false, "") => {
            return Err(fields.error("unit", format!("missing; expected {}", Unit::EXPECTED)));
        }
        (false, _) => fields.read("unit", Unit::EXPECTED, |node| Unit::from_name(node.text()?))?,
    };
    let name = fields.text("name")?;
    let mut replaces = Vec::new();
    for item in fields.maps("replaces", &["name"])? {
        let message = match item.text("name")? {
            "" => "`name` is missing or empty".to_owned(),
            own if own == name => format!("{} cannot replace itself", quote(own)),
            other => {
                replaces.push(Bytes::from(other.to_owned()));
                continue;
            }
        };
        return Err(item.error("replaces", message));
    }
    let requests = fields.read(
        "requests_per_unit",
        "an unquoted integer from 0 to 4294967295",
        Node::integer,
    )?;
    Ok(RateLimit {
        unit,
        requests_per_unit: requests.unwrap_or(0),
        name: name.to_owned().into(),
        replaces,
        shadow_mode: rule.flag("shadow_mode")?,
        quota_mode: rule.flag("quota_mode")?,
    })
}

fn metadata(node: &Node<'_>, level: usize) -> Result<Struct, LoadError> {
    let Value::Map(members) = &node.value else {
        return Err(mismatch(node, "metadata", "a map"));
    };
    let fields = members.iter().map(|member| {
        Ok((
            member.name.to_string(),
            metadata_value(&member.value, level)?,
        ))
    });
    Ok(Struct {
        fields: fields.collect::<Result<_, _>>()?,
    })
}

fn metadata_value(node: &Node<'_>, level: usize) -> Result<prost_types::Value, LoadError> {
    if level > MAX_METADATA_LEVELS {
        return Err(LoadError::new(
            &node.span,
            "metadata",
            "nested deeper than 30 levels",
        ));
    }
    let kind = match &node.value {
        Value::Map(_) => Kind::StructValue(metadata(node, level + 1)?),
        Value::List(items) => {
            let values = items.iter().map(|item| metadata_value(item, level + 1));
            Kind::ListValue(ListValue {
                values: values.collect::<Result<_, _>>()?,
            })
        }
        Value::Scalar { .. } if node.is_null() => Kind::NullValue(0),
        Value::Scalar { text, .. } => {
            let number = node
                .integer()
                .map(f64::from)
                .or_else(|| node.plain()?.parse().ok());
            match (node.boolean(), number) {
                (Some(flag), _) => Kind::BoolValue(flag),
                (None, Some(number)) if number.is_finite() => Kind::NumberValue(number),
                (None, _) => Kind::StringValue(text.to_string()),
            }
        }
    };
    Ok(kind.into())
}

/// A map with known field names. A null field counts as absent.
struct Fields<'a> {
    span: &'a Range<usize>,
    members: &'a [Member<'a>],
}

impl<'a> Fields<'a> {
    fn new(node: &'a Node<'a>, field: &'static str, known: &[&str]) -> Result<Self, LoadError> {
        let Value::Map(members) = &node.value else {
            return Err(mismatch(
                node,
                field,
                &format!("a map of {}", known.join(", ")),
            ));
        };
        if let Some(member) = members
            .iter()
            .find(|member| !known.contains(&&*member.name))
        {
            let message = format!(
                "unknown field {}; expected {}",
                quote(&member.name),
                known.join(", ")
            );
            return Err(LoadError::new(&member.name_span, field, message));
        }
        Ok(Self {
            span: &node.span,
            members,
        })
    }

    fn member(&self, name: &str) -> Option<&'a Member<'a>> {
        self.members.iter().find(|member| &*member.name == name)
    }

    fn get(&self, name: &str) -> Option<&'a Node<'a>> {
        Some(&*self.member(name)?.value).filter(|node| !node.is_null())
    }

    fn read<T>(
        &self,
        name: &'static str,
        expected: &str,
        convert: fn(&'a Node<'a>) -> Option<T>,
    ) -> Result<Option<T>, LoadError> {
        self.get(name)
            .map(|node| convert(node).ok_or_else(|| mismatch(node, name, expected)))
            .transpose()
    }

    fn text(&self, name: &'static str) -> Result<&'a str, LoadError> {
        Ok(self.read(name, "text", Node::text)?.unwrap_or_default())
    }

    fn required(&self, name: &'static str) -> Result<&'a str, LoadError> {
        match self.text(name)? {
            "" => Err(self.error(name, "missing or empty")),
            text => Ok(text),
        }
    }

    fn flag(&self, name: &'static str) -> Result<bool, LoadError> {
        Ok(self
            .read(name, "an unquoted `true` or `false`", Node::boolean)?
            .unwrap_or(false))
    }

    fn maps(&self, name: &'static str, known: &[&str]) -> Result<Vec<Self>, LoadError> {
        let items = self.read(name, "a list", |node| match &node.value {
            Value::List(items) => Some(items),
            Value::Scalar { .. } | Value::Map(_) => None,
        })?;
        items
            .into_iter()
            .flatten()
            .map(|item| Self::new(item, name, known))
            .collect()
    }

    /// An error at a field, or at the start of the map if the field is absent.
    fn error(&self, name: &'static str, message: impl Into<String>) -> LoadError {
        LoadError::new(
            self.member(name)
                .map_or(self.span, |member| &member.name_span),
            name,
            message,
        )
    }
}

fn mismatch(node: &Node<'_>, field: &'static str, expected: &str) -> LoadError {
    let found = match &node.value {
        Value::Scalar { text, .. } => &quote(text),
        Value::List(_) => "a list",
        Value::Map(_) => "a map",
    };
    LoadError::new(
        &node.span,
        field,
        format!("expected {expected}, found {found}"),
    )
}
