//! Builds a YAML tree that keeps the spelling and position of every scalar.
//!
//! Depth and size are bounded as if aliases were expanded, so callers may recurse and copy freely.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    ops::Range,
    rc::Rc,
};

use granit_parser::{Event, Marker, Parser, ScalarStyle, StrInput};
use thiserror::Error;

use crate::quote;

/// Room for 64 levels of rules, each a list and a map, and for the metadata of the last.
const MAX_DEPTH: usize = 160;
/// The most that a file may expand to, counting its text and [`NODE_BYTES`] per node.
const MAX_EXPANDED_BYTES: usize = 24 << 20;
const NODE_BYTES: usize = 16;

/// An invalid configuration file.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{field}: {message}")]
pub struct LoadError {
    /// The index of the file.
    pub file: usize,
    /// The offending bytes of its text.
    pub span: Range<usize>,
    /// The field, or `YAML` for an error in the document's structure.
    pub field: &'static str,
    /// What is wrong.
    pub message: String,
}

impl LoadError {
    pub(super) fn new(
        span: &Range<usize>,
        field: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            file: 0,
            span: span.clone(),
            field,
            message: message.into(),
        }
    }
}

pub(super) struct Node<'a> {
    pub(super) span: Range<usize>,
    pub(super) value: Value<'a>,
    height: usize,
    expanded_bytes: usize,
}

pub(super) enum Value<'a> {
    /// Only a plain scalar, one without quotes or `!!str`, can be null, a boolean or a number.
    Scalar {
        text: Cow<'a, str>,
        is_plain: bool,
    },
    List(Vec<Rc<Node<'a>>>),
    Map(Vec<Member<'a>>),
}

#[derive(Clone)]
pub(super) struct Member<'a> {
    pub(super) name: Rc<str>,
    pub(super) name_span: Range<usize>,
    pub(super) value: Rc<Node<'a>>,
}

impl Node<'_> {
    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar { text, .. } => Some(text),
            Value::List(_) | Value::Map(_) => None,
        }
    }

    pub(super) fn plain(&self) -> Option<&str> {
        self.text()
            .filter(|_| matches!(self.value, Value::Scalar { is_plain: true, .. }))
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.plain(), Some("" | "~" | "null" | "Null" | "NULL"))
    }

    /// A boolean of YAML 1.1, the version that ratelimit reads.
    pub(super) fn boolean(&self) -> Option<bool> {
        match self.plain()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Some(true),
            "false" | "no" | "n" | "off" => Some(false),
            _ => None,
        }
    }

    /// An integer of YAML 1.1, in which a leading zero means octal.
    pub(super) fn integer(&self) -> Option<u32> {
        let digits = self
            .plain()
            .filter(|text| !text.starts_with('_'))?
            .replace('_', "");
        let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
        prefixes.into_iter().find_map(|(prefix, radix)| {
            u32::from_str_radix(digits.strip_prefix(prefix)?, radix).ok()
        })
    }
}

/// Parses a file that has exactly one non-empty document.
pub(super) fn parse(text: &str) -> Result<Rc<Node<'_>>, LoadError> {
    let mut builder = Builder {
        parser: Parser::new_from_str(text),
        anchors: HashMap::new(),
        expanded_bytes: 0,
    };
    let mut documents = builder.nodes(0)?.into_iter().filter(|root| !root.is_null());
    match (documents.next(), documents.next()) {
        (Some(root), None) => Ok(root),
        (None, _) => Err(LoadError::new(
            &(0..0),
            "domain",
            "missing; the file is empty",
        )),
        (_, Some(second)) => Err(invalid(
            &second.span,
            "more than one document; use one file per domain",
        )),
    }
}

struct Builder<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Rc<Node<'a>>>,
    expanded_bytes: usize,
}

impl<'a> Builder<'a> {
    /// Reads nodes until the enclosing collection or the file ends.
    fn nodes(&mut self, depth: usize) -> Result<Vec<Rc<Node<'a>>>, LoadError> {
        let offset = |marker: &Marker| marker.byte_offset().unwrap_or_else(|| marker.index());
        let mut nodes = Vec::new();
        while let Some(next) = self.parser.next() {
            let (event, span) = next.map_err(|error| {
                let at = offset(error.marker());
                invalid(&(at..at), error.info().replace(char::is_control, " "))
            })?;
            let span = offset(&span.start)..offset(&span.end);
            if let Some(id) = event.alias_id() {
                let node = self.anchors.get(&id).cloned();
                let node =
                    node.ok_or_else(|| invalid(&span, "an alias refers to its own parent"))?;
                self.grow(&span, depth + node.height, node.expanded_bytes)?;
                nodes.push(node);
            } else if event.is_node() {
                nodes.push(self.node(event, span, depth)?);
            } else if matches!(event, Event::SequenceEnd { .. } | Event::MappingEnd { .. }) {
                break;
            }
        }
        Ok(nodes)
    }

    fn node(
        &mut self,
        event: Event<'a>,
        span: Range<usize>,
        depth: usize,
    ) -> Result<Rc<Node<'a>>, LoadError> {
        let (anchor, before) = (event.anchor_id(), self.expanded_bytes);
        self.grow(
            &span,
            depth,
            NODE_BYTES + event.scalar().map_or(0, |(text, _)| text.len()),
        )?;
        let mut height = 0;
        let is_string = event
            .tag()
            .is_some_and(|tag| tag.is_yaml_core_schema_tag("str"));
        let is_plain = !is_string
            && event
                .scalar()
                .is_some_and(|(_, style)| matches!(style, ScalarStyle::Plain { .. }));
        let value = if let Event::Scalar { value: text, .. } = event {
            Value::Scalar { text, is_plain }
        } else {
            let children = self.nodes(depth + 1)?;
            height = children
                .iter()
                .map(|child| child.height + 1)
                .max()
                .unwrap_or(0);
            if matches!(event, Event::MappingStart { .. }) {
                Value::Map(members(&children)?)
            } else {
                Value::List(children)
            }
        };
        let node = Rc::new(Node {
            span,
            value,
            height,
            expanded_bytes: self.expanded_bytes - before,
        });
        self.anchors.extend(anchor.map(|id| (id, Rc::clone(&node))));
        Ok(node)
    }

    fn grow(&mut self, span: &Range<usize>, depth: usize, bytes: usize) -> Result<(), LoadError> {
        self.expanded_bytes += bytes;
        if depth > MAX_DEPTH {
            return Err(invalid(
                span,
                "nested too deeply; rules may have at most 64 levels",
            ));
        }
        if self.expanded_bytes > MAX_EXPANDED_BYTES {
            return Err(invalid(
                span,
                "the file takes more than 24 MiB with its aliases expanded",
            ));
        }
        Ok(())
    }
}

/// Pairs alternating keys and values, and applies `<<` merge keys.
fn members<'a>(nodes: &[Rc<Node<'a>>]) -> Result<Vec<Member<'a>>, LoadError> {
    let (mut members, mut merged, mut names) = (Vec::new(), Vec::new(), HashSet::new());
    for [key, value] in nodes.as_chunks().0 {
        let name = key
            .text()
            .ok_or_else(|| invalid(&key.span, "a field name must be text"))?;
        match (key.plain(), &value.value) {
            (Some("<<"), Value::List(maps)) => merged.extend(maps),
            (Some("<<"), _) => merged.push(value),
            _ if names.insert(name) => members.push(Member {
                name: name.into(),
                name_span: key.span.clone(),
                value: Rc::clone(value),
            }),
            _ => {
                return Err(invalid(
                    &key.span,
                    format!("duplicate field {}", quote(name)),
                ));
            }
        }
    }
    for map in merged {
        let Value::Map(defaults) = &map.value else {
            return Err(invalid(&map.span, "`<<` needs a map or a list of maps"));
        };
        members.extend(
            defaults
                .iter()
                .filter(|member| names.insert(&member.name))
                .cloned(),
        );
    }
    Ok(members)
}

fn invalid(span: &Range<usize>, message: impl Into<String>) -> LoadError {
    LoadError::new(span, "YAML", message)
}
