//! How much of each writer's charges and give-backs a level has in it.
//!
//! Plain arithmetic. Invariant: of a writer whose counter went and came again the later one stands.

use smallvec::SmallVec;

/// How much a writer has charged and given back, and since when: another instant if its counter went and came
/// again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Told {
    pub(super) writer: u64,
    pub(super) begun: u64,
    /// Units.
    pub(super) charged: u64,
    /// As a bucket notes it.
    pub(super) given: u64,
}

/// What a level does not know of yet: units charged, and what was given back, as a bucket notes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct News {
    pub(super) charged: u64,
    pub(super) given: u64,
}

impl News {
    pub(super) const fn and(self, more: Self) -> Self {
        Self {
            charged: self.charged.saturating_add(more.charged),
            given: self.given.saturating_add(more.given),
        }
    }
}

impl Told {
    pub(super) fn of(words: &[u64]) -> Option<Self> {
        let [writer, begun, charged, given] = *words else {
            return None;
        };
        Some(Self {
            writer,
            begun,
            charged,
            given,
        })
    }

    pub(super) const fn words(self) -> [u64; 4] {
        [self.writer, self.begun, self.charged, self.given]
    }

    /// What an older state of it has not. Of a counter that was not known nothing was given back: it may have
    /// been of charges that were never known either, or have drained long ago.
    fn since(self, old: Self) -> News {
        match self.begun.cmp(&old.begun) {
            std::cmp::Ordering::Less => News::default(),
            std::cmp::Ordering::Equal => News {
                charged: growth(self.charged, old.charged),
                given: growth(self.given, old.given),
            },
            std::cmp::Ordering::Greater => self.all(),
        }
    }

    const fn all(self) -> News {
        News {
            charged: self.charged,
            given: 0,
        }
    }
}

/// The growth of a running total that wraps.
fn growth(new: u64, old: u64) -> u64 {
    new.wrapping_sub(old).cast_signed().max(0).unsigned_abs()
}

/// What is known of all writers.
#[derive(Clone, Debug, Default)]
pub(super) struct Known(SmallVec<[Told; 4]>);

impl Known {
    pub(super) fn of(own: Told, others: &[Told]) -> Self {
        let mut known = Self::default();
        for told in others.iter().chain([&own]) {
            known.learn(*told);
        }
        known
    }

    /// One state of each writer, in the order in which they were learnt of first.
    pub(super) fn all(&self) -> &[Told] {
        &self.0
    }

    /// Takes it in; returns what is new.
    pub(super) fn learn(&mut self, told: Told) -> News {
        let Some(known) = self.0.iter_mut().find(|it| it.writer == told.writer) else {
            self.0.push(told);
            return told.all();
        };
        let news = told.since(*known);
        if news != News::default() || told.begun > known.begun {
            *known = told;
        }
        news
    }
}
