//! Decides when a changed file is stable enough to reload.
//!
//! A file that is written in place is briefly empty, then incomplete. Either state may be a valid file that
//! would lift limits. New content is therefore applied only after two consecutive polls have seen it, or on
//! the operator's signal. A file that keeps changing is never applied.

use tollgate_config::{ConfigError, Digest};

/// After this many consecutive polls with different content, the watcher logs a warning.
const WARN_AFTER_CHANGES: u32 = 20;

/// The result of reading the files once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Text(Digest),
    Unreadable(ConfigError),
}

/// What a poll means for the watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Poll {
    /// The content was already applied or rejected.
    Unchanged,
    /// The content is new and not yet confirmed, so poll again soon.
    Unconfirmed,
    /// Like `Unconfirmed`, and the watcher should warn. Returned once until the content becomes stable.
    KeepsChanging,
    /// The content is new and stable, so apply it.
    Stable,
}

/// The content that was last accepted as stable, and the candidate to replace it.
#[derive(Debug)]
pub(super) struct Debouncer {
    accepted: Content,
    candidate: Option<Content>,
    /// The number of consecutive polls that each saw different content.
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

    /// Records the result of a periodic poll.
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

    /// Records content that is known to be completely written, and so needs no confirmation.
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
    use tollgate_config::{ConfigError, PolicyFile};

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
