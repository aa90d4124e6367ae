//! Numbers the rate-limit rules on one stream to a peer, so that each rule is sent in full only once.
//!
//! On the wire, a rule is called a *shape*. A `Shape` frame defines a number, and later frames use the number. When all
//! numbers are taken, the oldest is redefined. That is safe for earlier frames because the stream is ordered, and for
//! the frame being written because its numbers are skipped.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, DefaultHasher},
};

use tollgate_limit::Rule;

/// The most rules that have a number on one stream.
pub(crate) const MAX_SHAPES: u16 = 1024;

#[derive(Debug, Default)]
pub(super) struct RuleTable {
    numbers: HashMap<Rule, u16, BuildHasherDefault<DefaultHasher>>,
    /// Indexed by number.
    rules: Vec<Rule>,
    /// The number to redefine next.
    oldest: u16,
    /// Caches the most recent lookup. Most checks on a stream use the same few rules.
    last_used: Option<(Rule, u16)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RuleNumber {
    /// The peer already has this number.
    Known(u16),
    /// The number must be sent to the peer first.
    New(u16),
}

impl RuleTable {
    /// Returns the rule's number, and assigns one if necessary. `in_use` has the numbers in the frame being written,
    /// which are never redefined. There must be fewer than [`MAX_SHAPES`] of them.
    pub(super) fn find_or_assign(&mut self, rule: &Rule, in_use: &[u16]) -> RuleNumber {
        if let Some((last_rule, number)) = &self.last_used
            && last_rule == rule
        {
            return RuleNumber::Known(*number);
        }
        if let Some(number) = self.numbers.get(rule) {
            self.last_used = Some((*rule, *number));
            return RuleNumber::Known(*number);
        }
        let number = match u16::try_from(self.rules.len()) {
            Ok(free) if free < MAX_SHAPES => {
                self.rules.push(*rule);
                free
            }
            _ => self.replace_oldest(rule, in_use),
        };
        self.numbers.insert(*rule, number);
        self.last_used = Some((*rule, number));
        RuleNumber::New(number)
    }

    fn replace_oldest(&mut self, rule: &Rule, in_use: &[u16]) -> u16 {
        let mut number = self.oldest;
        while in_use.contains(&number) {
            number = (number + 1) % MAX_SHAPES;
        }
        self.oldest = (number + 1) % MAX_SHAPES;
        let entry = &mut self.rules[usize::from(number)];
        self.numbers.remove(entry);
        *entry = *rule;
        number
    }
}

#[cfg(test)]
pub(super) mod tests {
    use tollgate_limit::{Algorithm, Nanos, OldestSlice, SlidingWindow, Window};

    use super::*;

    pub(in crate::link) fn rule(limit: u64) -> Rule {
        let window = Window::new(Nanos::from_millis(1000)).unwrap();
        let oldest = OldestSlice::Weighted;
        Rule::new(Algorithm::SlidingWindow(SlidingWindow {
            limit,
            window,
            slices: 10,
            oldest,
        }))
    }

    #[test]
    fn a_rule_is_new_once() {
        let mut table = RuleTable::default();
        assert_eq!(table.find_or_assign(&rule(1), &[]), RuleNumber::New(0));
        assert_eq!(table.find_or_assign(&rule(2), &[]), RuleNumber::New(1));
        assert_eq!(table.find_or_assign(&rule(1), &[]), RuleNumber::Known(0));
    }

    #[test]
    fn the_oldest_number_is_reused_when_all_are_taken() {
        let mut table = RuleTable::default();
        for limit in 0..u64::from(MAX_SHAPES) {
            assert!(matches!(
                table.find_or_assign(&rule(limit), &[]),
                RuleNumber::New(_)
            ));
        }
        assert_eq!(table.find_or_assign(&rule(99_999), &[]), RuleNumber::New(0));
        assert_eq!(table.find_or_assign(&rule(1), &[]), RuleNumber::Known(1));
        assert_eq!(
            table.find_or_assign(&rule(0), &[]),
            RuleNumber::New(1),
            "its number was taken"
        );
        assert_eq!(
            table.find_or_assign(&rule(99_999), &[]),
            RuleNumber::Known(0)
        );
    }

    #[test]
    fn numbers_of_the_current_frame_are_not_reused() {
        let mut table = RuleTable::default();
        for limit in 0..u64::from(MAX_SHAPES) {
            assert!(matches!(
                table.find_or_assign(&rule(limit), &[]),
                RuleNumber::New(_)
            ));
        }
        assert_eq!(table.find_or_assign(&rule(0), &[]), RuleNumber::Known(0));
        assert_eq!(
            table.find_or_assign(&rule(77_777), &[0]),
            RuleNumber::New(1)
        );
        assert_eq!(
            table.find_or_assign(&rule(88_888), &[0, 1, 2]),
            RuleNumber::New(3)
        );
        assert_eq!(table.find_or_assign(&rule(0), &[]), RuleNumber::Known(0));
        assert_eq!(
            table.find_or_assign(&rule(77_777), &[]),
            RuleNumber::Known(1)
        );
    }
}
