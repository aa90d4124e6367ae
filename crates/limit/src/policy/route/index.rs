//! A trie of route templates by segment, which finds the few that a path might match.
//!
//! The trie ignores case and the form of parameters, so [`Template::matches`] must confirm each
//! candidate. A lookup visits a node at most once, and so never costs more than a scan.

use std::cmp::Ordering;

use smallvec::SmallVec;

use super::{Segment, Template};

/// The root is the first node.
#[derive(Clone, Debug)]
pub(super) struct Index(Vec<Node>);

#[derive(Clone, Debug, Default)]
struct Node {
    /// The child for each literal segment, sorted by [`compare`].
    literals: Vec<(String, usize)>,
    /// The child for all parameters.
    parameter: Option<usize>,
    /// The positions of the templates that end here, with or without a final `/*`.
    templates: Vec<usize>,
}

impl Index {
    pub(super) fn new(templates: &[Template]) -> Self {
        let mut index = Self(vec![Node::default()]);
        for (position, template) in templates.iter().enumerate() {
            let mut segments = template.segments.iter();
            let last = segments.try_fold(0, |parent, segment| index.child(parent, segment));
            if let Some(node) = last.and_then(|last| index.0.get_mut(last)) {
                node.templates.push(position);
            }
        }
        index
    }

    /// The node to which a segment leads. It is added if necessary.
    fn child(&mut self, parent: usize, segment: &Segment) -> Option<usize> {
        let unused = self.0.len();
        let node = self.0.get_mut(parent)?;
        let child = match segment {
            Segment::Rest => parent,
            Segment::Parameter { .. } => *node.parameter.get_or_insert(unused),
            Segment::Literal(text) => match node.search(text) {
                Ok(found) => node.literals.get(found)?.1,
                Err(gap) => {
                    node.literals.insert(gap, (text.clone(), unused));
                    unused
                }
            },
        };
        if child == unused {
            self.0.push(Node::default());
        }
        Some(child)
    }

    /// Passes on the position of each template that may match the path or a prefix of it.
    pub(super) fn candidates(&self, path: &str, found: &mut dyn FnMut(usize)) {
        let mut pending: SmallVec<_, 8> = SmallVec::from([(0, path.split('/'))]);
        while let Some((node, mut parts)) = pending.pop() {
            let Some(node) = self.0.get(node) else {
                continue;
            };
            node.templates.iter().copied().for_each(&mut *found);
            let Some(part) = parts.next() else {
                continue;
            };
            let literal = node.search(part).ok().and_then(|at| node.literals.get(at));
            for child in literal
                .map(|(_, child)| *child)
                .into_iter()
                .chain(node.parameter)
            {
                pending.push((child, parts.clone()));
            }
        }
    }
}

impl Node {
    fn search(&self, segment: &str) -> Result<usize, usize> {
        self.literals
            .binary_search_by(|(literal, _)| compare(literal, segment))
    }
}

/// Orders by length, and then by text without regard to ASCII case.
fn compare(one: &str, other: &str) -> Ordering {
    let by_text = || {
        let lowercase = |byte: u8| byte.to_ascii_lowercase();
        one.bytes().map(lowercase).cmp(other.bytes().map(lowercase))
    };
    one.len().cmp(&other.len()).then_with(by_text)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use crate::{
        policy::{
            route::{Case, ROUTE, Routes},
            tests::attributes,
        },
        request::AttributeRules,
    };

    const TEMPLATE_SEGMENTS: &[&str] = &[
        "a", "A", "b", "7", "", "é", "*", "{p#}", "{p#:int}", "a{p#}", "{p#}.B", "*.b",
    ];
    const PATH_SEGMENTS: &[&str] = &[
        "a", "A", "b", "7", "07", "", "é", "%C3%A9", "ab", "a.b", "a.B", "..", "a%2Fb", "a;x",
    ];

    /// A `#` becomes the segment's number, so that parameters have distinct names.
    fn path(segments: &'static [&str]) -> impl Strategy<Value = String> {
        vec(select(segments), 1..4).prop_map(|segments| {
            let numbered = segments.iter().enumerate();
            numbered
                .flat_map(|(at, text)| ["/".to_owned(), text.replace('#', &at.to_string())])
                .collect()
        })
    }

    #[test]
    fn a_lookup_among_a_thousand_templates_has_one_candidate() {
        let texts = (0..1000).map(|at| format!("/v1/group{}/{{id}}/item{}", at / 30, at % 30));
        let routes = Routes::new(ROUTE, &Vec::from_iter(texts), &AttributeRules::default());
        let mut candidates = Vec::new();
        let index = routes.unwrap().index;
        index.candidates("/v1/GROUP2/7/item3", &mut |found| candidates.push(found));
        assert_eq!(candidates, [63]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_index_agrees_with_a_scan(
            texts in vec(path(TEMPLATE_SEGMENTS), 1..40),
            paths in vec(path(PATH_SEGMENTS), 20),
            (is_ordered, normalize_checks, ignore_trailing_slash) in any::<(bool, bool, bool)>(),
        ) {
            let rules =
                AttributeRules { normalize_checks, ignore_trailing_slash, ..Default::default() };
            let mut routes = Routes::new(ROUTE, &texts, &rules).unwrap();
            if is_ordered {
                routes = routes.most_specific_first();
            }
            let scan = |paths: &[&str], case| {
                let templates = routes.templates.iter();
                let found = templates.filter(|one| paths.iter().any(|path| one.matches(path, case)));
                Vec::from_iter(found.map(|template| template.text.as_str()))
            };
            for path in &paths {
                for case in [Case::Sensitive, Case::Ignored] {
                    let found = routes.matching_any([path], case).map(|one| one.text.as_str());
                    prop_assert_eq!(Vec::from_iter(found), scan(&[path], case), "{}", path);
                }
                let check = attributes(&[("path", path)]);
                let canonical = routes.path.canonical_value(&check).into_iter();
                let readings = Vec::from_iter(canonical.chain(routes.path.other_readings(&check)));
                let expected = scan(&Vec::from_iter(readings.iter().map(|one| &**one)), Case::Sensitive);
                prop_assert_eq!(Vec::from_iter(routes.matching(&check)), expected, "{}", path);
            }
        }
    }
}
