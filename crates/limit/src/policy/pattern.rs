//! Matches attribute values against wildcard patterns, such as `/api/*` or `*bot*`.

use aho_corasick::{AhoCorasick, AhoCorasickKind};

/// Fewer `*name*` patterns are as quick to try in turn.
const MIN_INDEXED_NAMES: usize = 4;

/// The patterns of one condition, of which a value must match one.
#[derive(Debug, Default)]
pub(super) struct Patterns {
    /// Finds any pattern of the form `*name*` in one pass over the value, whose length the client
    /// chooses.
    names: Option<AhoCorasick>,
    others: Vec<Pattern>,
}

impl Patterns {
    pub(super) fn new(mut patterns: Vec<Pattern>) -> Self {
        let names = Vec::from_iter(patterns.iter().filter_map(Pattern::name));
        // The default for up to 100 names is a DFA, which takes twenty times the memory.
        let mut builder = AhoCorasick::builder();
        builder.kind(Some(AhoCorasickKind::ContiguousNFA));
        let names = match names.len() {
            ..MIN_INDEXED_NAMES => None,
            MIN_INDEXED_NAMES.. => builder.build(names).ok(),
        };
        if names.is_some() {
            patterns.retain(|pattern| pattern.name().is_none());
        }
        Self {
            names,
            others: patterns,
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.names.is_none() && self.others.is_empty()
    }

    pub(super) fn matches(&self, value: &str) -> bool {
        self.others.iter().any(|pattern| pattern.matches(value))
            || self
                .names
                .as_ref()
                .is_some_and(|names| names.is_match(value))
    }
}

/// A wildcard pattern for attribute values: `*` matches any run of characters, and everything else is literal.
///
/// Matching does not recurse and takes time proportional to the value's length times the number of stars, so
/// no pattern can stall a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    /// The literal parts between the stars; one part means that there is no star.
    parts: Vec<String>,
}

impl Pattern {
    /// Parses a pattern. Every string is valid.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self {
            parts: text.split('*').map(str::to_owned).collect(),
        }
    }

    /// The text between the stars, if the pattern has the form `*name*`.
    fn name(&self) -> Option<&str> {
        match self.parts.as_slice() {
            [before, name, after] if before.is_empty() && after.is_empty() => Some(name),
            _ => None,
        }
    }

    /// Whether the whole value matches.
    #[must_use]
    pub fn matches(&self, value: &str) -> bool {
        let Some((first, rest)) = self.parts.split_first() else {
            return value.is_empty();
        };
        let Some((last, middle)) = rest.split_last() else {
            return first == value;
        };
        // An empty `String` has a dangling pointer, on which `memcmp` takes 100 ns on some processors.
        let after_first = if first.is_empty() {
            Some(value)
        } else {
            value.strip_prefix(first.as_str())
        };
        let Some(mut unmatched) = after_first else {
            return false;
        };
        for part in middle {
            let Some((_, after)) = unmatched.split_once(part.as_str()) else {
                return false;
            };
            unmatched = after;
        }
        last.is_empty() || unmatched.ends_with(last.as_str())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use super::{Pattern, Patterns};

    fn check(pattern: &str, matching: &[&str], other: &[&str]) {
        let parsed = Pattern::new(pattern);
        for value in matching {
            assert!(parsed.matches(value), "{pattern} must match {value}");
        }
        for value in other {
            assert!(!parsed.matches(value), "{pattern} must not match {value}");
        }
    }

    #[test]
    fn a_wildcard_matches_any_substring() {
        check("free", &["free"], &["", "fre", "freee", "xfree"]);
        check("*", &["", "anything"], &[]);
        check("/v1/*", &["/v1/", "/v1/a/b"], &["/v1", "/v2/a"]);
        check("*.html", &[".html", "a.html"], &["a.htm", "a.html "]);
        check("a*b*c", &["abc", "aXbYc", "abbc"], &["ab", "acb", "ac"]);
        check("a*a", &["aa", "aba"], &["a"]);
        check("", &[""], &["a"]);
    }

    fn text(letters: &'static [&str], most: usize) -> impl Strategy<Value = String> {
        vec(select(letters), 0..most).prop_map(|letters| letters.concat())
    }

    #[test]
    fn padding_does_not_hide_a_name() {
        let names = (0..700).map(|number| Pattern::new(&format!("*crawler{number}/*")));
        let patterns = Patterns::new(names.collect());
        assert!(patterns.others.is_empty());
        let padding = "crawler".repeat(10_000);
        assert!(patterns.matches(&format!("{padding}699/")));
        assert!(!patterns.matches(&format!("{padding}700/")));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn one_pass_agrees_with_trying_each_pattern(
            names in vec(text(&["a", "A", "b", "é", "ab", "/"], 7), 0..9),
            others in vec(text(&["a", "A", "b", "*"], 6), 0..3),
            values in vec(text(&["a", "A", "b", "é", "è", "/"], 12), 20),
        ) {
            let texts = names.iter().map(|name| format!("*{name}*")).chain(others);
            let listed = Vec::from_iter(texts.map(|text| Pattern::new(&text)));
            let patterns = Patterns::new(listed.clone());
            for value in values {
                let expected = listed.iter().any(|pattern| pattern.matches(&value));
                prop_assert_eq!(patterns.matches(&value), expected, "{}", value);
            }
        }
    }
}
