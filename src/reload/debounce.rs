//! When a file that has changed is at rest.
//!
//! Pure: it is told of each look at the file. A file that is written in place is empty, then half of
//! itself, for a moment; either may be a valid file, and would lift limits. Invariant: a content is
//! taken when two looks in a row have seen it, or when it is said to be whole. So of a file that never rests nothing is.

use crate::config::{ConfigError, Digest};

/// So many looks in a row that each saw another content are told.
const MANY_LOOKS: u32 = 20;

/// What a look at the file has seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Text(Digest),
    Unreadable(ConfigError),
}

/// What to do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Look {
    /// Nothing: it was taken before.
    Known,
    /// Look again soon.
    Unsettled,
    /// The same, and tell that it does not come to rest: once, until it has.
    Restless,
    /// Take it.
    New,
}

/// What was taken last, and what was seen since.
#[derive(Debug)]
pub(super) struct Settling {
    taken: Content,
    seen: Option<Content>,
    /// Looks in a row that saw a new content.
    unsettled: u32,
}

impl Settling {
    pub(super) fn new(taken: Content) -> Self {
        Self {
            taken,
            seen: None,
            unsettled: 0,
        }
    }

    /// Tells what a look has seen.
    pub(super) fn look(&mut self, content: Content) -> Look {
        if content == self.taken {
            (self.seen, self.unsettled) = (None, 0);
            return Look::Known;
        }
        if self.seen.as_ref() != Some(&content) {
            self.seen = Some(content);
            self.unsettled = self.unsettled.saturating_add(1);
            return if self.unsettled == MANY_LOOKS {
                Look::Restless
            } else {
                Look::Unsettled
            };
        }
        self.take(content)
    }

    /// The same of a content that is known to be whole.
    pub(super) fn look_at_whole(&mut self, content: Content) -> Look {
        if content == self.taken {
            return self.look(content);
        }
        self.take(content)
    }

    fn take(&mut self, content: Content) -> Look {
        self.taken = content;
        (self.seen, self.unsettled) = (None, 0);
        Look::New
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::{Content, Look, Settling};
    use crate::config::{ConfigError, PolicyFile};

    fn text(text: &str) -> Content {
        let file = PolicyFile::parse(
            &PathBuf::from("p"),
            &format!("# {text}"),
            &tollgate_limit::HashKey::new([0; 16]),
        );
        Content::Text(file.unwrap().digest)
    }

    fn gone() -> Content {
        Content::Unreadable(ConfigError::Unreadable {
            file: PathBuf::from("p"),
            reason: "not there".to_owned(),
        })
    }

    #[test]
    fn a_content_is_taken_once_when_it_was_seen_twice() {
        let mut file = Settling::new(text("a"));
        assert_eq!(file.look(text("a")), Look::Known);
        assert_eq!(file.look(text("b")), Look::Unsettled);
        assert_eq!(file.look(text("b")), Look::New);
        assert_eq!(file.look(text("b")), Look::Known);
        assert_eq!(file.look(text("a")), Look::Unsettled);
        assert_eq!(file.look(text("a")), Look::New);
    }

    #[test]
    fn a_file_that_is_empty_for_a_moment_is_not_taken() {
        let mut file = Settling::new(text("a"));
        assert_eq!(file.look(text("")), Look::Unsettled);
        assert_eq!(file.look(text("b")), Look::Unsettled);
        assert_eq!(file.look(text("b")), Look::New);
        assert_eq!(file.look(gone()), Look::Unsettled);
        assert_eq!(file.look(text("b")), Look::Known);
        assert_eq!(file.look(gone()), Look::Unsettled);
        assert_eq!(file.look(gone()), Look::New);
        assert_eq!(file.look(gone()), Look::Known);
    }

    #[test]
    fn a_content_that_is_whole_is_taken_at_once_and_once() {
        let mut file = Settling::new(text("a"));
        assert_eq!(file.look_at_whole(text("a")), Look::Known);
        assert_eq!(file.look_at_whole(text("b")), Look::New);
        assert_eq!(file.look(text("b")), Look::Known);
        assert_eq!(file.look(text("c")), Look::Unsettled);
        assert_eq!(file.look_at_whole(text("c")), Look::New);
        assert_eq!(file.look_at_whole(text("c")), Look::Known);
    }

    #[test]
    fn of_a_file_that_never_rests_nothing_is_taken_until_it_does_and_that_is_told_once() {
        let mut file = Settling::new(text("a"));
        for numbers in [0..100, 100..200] {
            let last = text(&(numbers.end - 1).to_string());
            let looks = numbers.map(|number| file.look(text(&number.to_string())));
            let told: Vec<_> = looks.filter(|look| *look != Look::Unsettled).collect();
            assert_eq!(told, [Look::Restless]);
            assert_eq!(file.look(last), Look::New);
        }
    }
}
