//! Finds the paths that get another key when a limit's templates are edited.

use super::{Case, RouteAttribute, Segment, StarredTemplate, Template, supplies};

/// The `old` templates that have a path for which the `new` ones give another value of `route` or `route.NAME`. A path
/// that matches no longer does not count.
///
/// It compares two templates at a time, so it may also name one whose paths a third template takes in both lists.
#[must_use]
pub fn moved_templates<'a>(attribute: &str, old: &'a [String], new: &[String]) -> Vec<&'a str> {
    let Some(wanted) = RouteAttribute::parse(attribute).filter(|_| old != new) else {
        return Vec::new();
    };
    let (old, new) = (
        Listed::all(attribute, old, new),
        Listed::all(attribute, new, old),
    );
    let moved = old.iter().filter(|before| {
        new.iter().any(|after| {
            // The first template that matches supplies the value, but a path's own spelling is tried before the others.
            let takes_over = || before.is_behind(after) && after.is_behind(before);
            let is_one_new = before.other_position.is_none() || after.other_position.is_none();
            let overlaps =
                |case| overlap(&before.template.segments, &after.template.segments, case);
            (is_one_new || takes_over())
                && !before.gives_value_of(after, wanted)
                && match overlaps(Case::Sensitive) {
                    true => takes_over(),
                    false => overlaps(Case::Ignored),
                }
        })
    });
    moved.map(|before| before.text).collect()
}

/// Whether some path has the attribute under the templates of `with`, but only matches under those of `without`. A key with
/// alternatives counts that path by another attribute there.
#[must_use]
pub fn loses_route_parameter(attribute: &str, with: &[String], without: &[String]) -> bool {
    let bare = without.iter().filter(|text| !supplies(text, attribute));
    let bare = Vec::from_iter(bare.filter_map(|text| parse(text)));
    let mut dropped = Listed::all(attribute, with, without);
    dropped.retain(|listed| listed.other_position.is_none());
    dropped.iter().any(|listed| {
        let overlaps =
            |it: &Template| overlap(&listed.template.segments, &it.segments, Case::Ignored);
        bare.iter().any(overlaps)
    })
}

fn parse(text: &str) -> Option<Template> {
    let starred = StarredTemplate::parse(text).ok()?;
    Some(Template::new(text, &starred.text, &starred.stars))
}

/// A template in one of the two lists.
struct Listed<'a> {
    text: &'a str,
    template: Template,
    position: usize,
    /// Its position in the other list.
    other_position: Option<usize>,
}

impl<'a> Listed<'a> {
    /// The templates of `list` that supply the attribute.
    fn all(attribute: &str, list: &'a [String], other: &[String]) -> Vec<Self> {
        let supplying = list
            .iter()
            .enumerate()
            .filter(|(_, text)| supplies(text, attribute));
        let listed = supplying.filter_map(|(position, text)| {
            Some(Self {
                text,
                template: parse(text)?,
                position,
                other_position: other.iter().position(|known| known == text),
            })
        });
        listed.collect()
    }

    /// Whether the list of `other` lacks this template, or has it later.
    fn is_behind(&self, other: &Listed<'_>) -> bool {
        self.other_position
            .is_none_or(|position| position > other.position)
    }

    /// Whether both give the same value for each path that both match.
    fn gives_value_of(&self, other: &Listed<'_>, wanted: RouteAttribute<'_>) -> bool {
        let RouteAttribute::Parameter(name) = wanted else {
            return self.text == other.text;
        };
        let mut pairs = self.template.segments.iter().zip(&other.template.segments);
        pairs.any(|(one, other)| one.name() == Some(name) && one == other)
    }
}

/// Whether some path matches both templates. A router that ignores case may also ignore a trailing slash.
fn overlap(one: &[Segment], other: &[Segment], case: Case) -> bool {
    match (one, other) {
        ([], []) | ([Segment::Rest], [_, ..]) | ([_, ..], [Segment::Rest]) => true,
        ([first, one @ ..], [second, other @ ..]) => {
            segments_overlap(first, second, case) && overlap(one, other, case)
        }
        ([], [last]) | ([last], []) => {
            case == Case::Ignored
                && (*last == Segment::Rest || *last == Segment::Literal(String::new()))
        }
        ([], [_, _, ..]) | ([_, _, ..], []) => false,
    }
}

fn segments_overlap(one: &Segment, other: &Segment, case: Case) -> bool {
    match (one, other) {
        (Segment::Rest, _) | (_, Segment::Rest) => true,
        (Segment::Literal(one), Segment::Literal(other)) => case.equal(one, other),
        (Segment::Literal(text), parameter) | (parameter, Segment::Literal(text)) => {
            parameter.value_in(text, case).is_some()
        }
        (
            Segment::Parameter { prefix, suffix, .. },
            Segment::Parameter {
                prefix: other_prefix,
                suffix: other_suffix,
                ..
            },
        ) => {
            let agree = |(one, other): (u8, u8)| one.eq_ignore_ascii_case(&other);
            prefix.bytes().zip(other_prefix.bytes()).all(agree)
                && suffix
                    .bytes()
                    .rev()
                    .zip(other_suffix.bytes().rev())
                    .all(agree)
        }
    }
}
