//! When a file that has changed is at rest.
//!
//! Pure: it is told of each look at the file. A file that is written in place is empty, then half of
//! itself, for a moment; either may be a valid file, and would lift limits. Invariant: a content is
//! taken when two looks in a row have seen it, or when it is said to be whole. So of a file that never rests nothing is.

use crate::config::{ConfigError, Digest};

/// So many looks in a row that each saw another content are told.
const WARN_AFTER_CHANGES: u32 = 20;

/// What a look at the file has seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Text(Digest),
    Unreadable(ConfigError),
}

/// What to do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Poll {
    /// Nothing: it was taken before.
    Unchanged,
    /// Look again soon.
    Unconfirmed,
    /// The same, and tell that it does not come to rest: once, until it has.
    KeepsChanging,
    /// Take it.
    Stable,
}

/// What was taken last, and what was seen since.
#[derive(Debug)]
pub(super) struct Debouncer {
    accepted: Content,
    candidate: Option<Content>,
    /// Looks in a row that saw a new content.
    changes: u32,
}

impl Debouncer {
    pub(super) fn new(accepted: Content) -> Self {
        Self {
            accepted,
            candidate: None,
            changes: 0,
        }
    }

    /// Tells what a look has seen.
    pub(super) fn poll(&mut self, content: Content) -> Poll {
        if content == self.accepted {
            (self.candidate, self.changes) = (None, 0);
            return Poll::Unchanged;
        }
        if self.candidate.as_ref() != Some(&content) {
            self.candidate = Some(content);
            self.changes = self.changes.saturating_add(1);
            return if self.changes == WARN_AFTER_CHANGES {
                Poll::KeepsChanging
            } else {
                Poll::Unconfirmed
            };
        }
        self.accept(content)
    }

    /// The same of a content that is known to be whole.
    pub(super) fn poll_complete(&mut self, content: Content) -> Poll {
        if content == self.accepted {
            return self.poll(content);
        }
        self.accept(content)
    }

    fn accept(&mut self, content: Content) -> Poll {
        self.accepted = content;
        (self.candidate, self.changes) = (None, 0);
        Poll::Stable
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::{Content, Debouncer, Poll};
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
    fn content_is_applied_once_after_two_equal_polls() {
        let mut file = Debouncer::new(text("a"));
        assert_eq!(file.poll(text("a")), Poll::Unchanged);
        assert_eq!(file.poll(text("b")), Poll::Unconfirmed);
        assert_eq!(file.poll(text("b")), Poll::Stable);
        assert_eq!(file.poll(text("b")), Poll::Unchanged);
        assert_eq!(file.poll(text("a")), Poll::Unconfirmed);
        assert_eq!(file.poll(text("a")), Poll::Stable);
    }

    #[test]
    fn a_briefly_empty_file_is_not_applied() {
        let mut file = Debouncer::new(text("a"));
        assert_eq!(file.poll(text("")), Poll::Unconfirmed);
        assert_eq!(file.poll(text("b")), Poll::Unconfirmed);
        assert_eq!(file.poll(text("b")), Poll::Stable);
        assert_eq!(file.poll(gone()), Poll::Unconfirmed);
        assert_eq!(file.poll(text("b")), Poll::Unchanged);
        assert_eq!(file.poll(gone()), Poll::Unconfirmed);
        assert_eq!(file.poll(gone()), Poll::Stable);
        assert_eq!(file.poll(gone()), Poll::Unchanged);
    }

    #[test]
    fn complete_content_is_applied_immediately_and_once() {
        let mut file = Debouncer::new(text("a"));
        assert_eq!(file.poll_complete(text("a")), Poll::Unchanged);
        assert_eq!(file.poll_complete(text("b")), Poll::Stable);
        assert_eq!(file.poll(text("b")), Poll::Unchanged);
        assert_eq!(file.poll(text("c")), Poll::Unconfirmed);
        assert_eq!(file.poll_complete(text("c")), Poll::Stable);
        assert_eq!(file.poll_complete(text("c")), Poll::Unchanged);
    }

    #[test]
    fn a_changing_file_warns_once_and_is_applied_when_stable() {
        let mut file = Debouncer::new(text("a"));
        for numbers in [0..100, 100..200] {
            let last = text(&(numbers.end - 1).to_string());
            let polls = numbers.map(|number| file.poll(text(&number.to_string())));
            let warnings: Vec<_> = polls.filter(|poll| *poll != Poll::Unconfirmed).collect();
            assert_eq!(warnings, [Poll::KeepsChanging]);
            assert_eq!(file.poll(last), Poll::Stable);
        }
    }
}
