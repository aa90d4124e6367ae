//! What each series says of a bucket, and what all of them together do.
//!
//! Plain arithmetic on levels and running totals. Invariant: what a series does not know of lies on top of its level, once.

use smallvec::SmallVec;

use super::{
    Bucket, TOLD_WORDS, parts,
    progress::{Known, News, Told},
};
use crate::{
    algorithm::bucket::{GIVEN_PARTS, WORDS},
    series::SeriesRef,
    units::{Nanos, Window},
};

/// A level, and whose charges are in it.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) level: u128,
    pub(super) own: Told,
    pub(super) others: SmallVec<[Told; 2]>,
}

impl View {
    /// Drained by no more than that limit.
    pub(super) fn of(kept: SeriesRef<'_>, now: Nanos, most: u64) -> Self {
        let bucket = Bucket::at(kept, now, most);
        let told = kept.words.get(WORDS..).unwrap_or_default();
        Self {
            level: bucket.level,
            own: bucket.told_by(kept.writer),
            others: told.chunks_exact(TOLD_WORDS).filter_map(Told::of).collect(),
        }
    }
}

/// All that is known of a bucket.
pub(super) struct Views<'a> {
    fullest_first: SmallVec<[View; 2]>,
    /// Writers of which nothing counts any more.
    void: &'a [u64],
    window: Window,
}

impl<'a> Views<'a> {
    pub(super) fn new(window: Window, mut views: SmallVec<[View; 2]>, void: &'a [u64]) -> Self {
        views.sort_by_key(|view| (std::cmp::Reverse(view.level), view.own.writer));
        Self {
            fullest_first: views,
            void,
            window,
        }
    }

    /// Units that were charged, flowed out or not, of which something that knows so much does not know.
    pub(super) fn news_to(&self, mut known: Known) -> u64 {
        let all = self
            .fullest_first
            .iter()
            .map(|view| self.learn(&mut known, view));
        all.fold(0, |sum, news| sum.saturating_add(news.charged))
    }

    /// What a view tells beyond what is known.
    fn learn(&self, known: &mut Known, view: &View) -> News {
        let mut news = known.learn(view.own);
        // What a writer has counted since it was void it tells itself.
        let others = view.others.iter();
        for other in others.filter(|it| !self.void.contains(&it.writer)) {
            news = news.and(known.learn(*other));
        }
        news
    }

    /// A level with all on top that it does not know of, and without what it does not know to be given back.
    pub(super) fn on_top_of(&self, level: u128, mut known: Known) -> u128 {
        let unit = parts(self.window);
        let (mut charged, mut given, mut left) = (0_u128, 0_u128, 0_u128);
        for view in &self.fullest_first {
            let news = self.learn(&mut known, view);
            let more = unit.saturating_mul(u128::from(news.charged));
            charged = charged.saturating_add(more);
            given = given.saturating_add(unit.saturating_mul(u128::from(news.given)));
            left = left.saturating_add(more.min(view.level));
        }
        let given = given.checked_div(u128::from(GIVEN_PARTS)).unwrap_or(0);
        let all = level.saturating_add(charged).saturating_sub(given);
        // What was charged and is left was not given back.
        all.max(left).min(level.saturating_add(left))
    }

    fn on_top_of_view(&self, view: &View) -> u128 {
        self.on_top_of(view.level, Known::of(view.own, &view.others))
    }

    /// The least of what each says with all on top that it does not know of.
    pub(super) fn total(&self) -> u128 {
        let views = self.fullest_first.iter();
        let least = views.map(|view| self.on_top_of_view(view)).min();
        if self.void.is_empty() {
            return least.unwrap_or(0);
        }
        // A level may still have in it what is void; what each has charged has not.
        let charged = self.on_top_of(0, Known::default());
        least.map_or(charged, |least| least.min(charged))
    }
}
