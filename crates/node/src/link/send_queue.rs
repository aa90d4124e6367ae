//! One stream towards a peer: frames are written into a buffer by whoever asks, and the stream's
//! writer takes the whole buffer for one write.
//!
//! So batches form while a write is under way, and a lone frame waits for nobody. When another stream takes the
//! place of the last one, what was written for that one still leaves by it.
//!
//! Invariants: a frame whose deadline has passed before it was taken is not sent; a shape always is, on the stream of
//! the frames that name it; the buffer has a bound.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;
use tollgate_limit::{Nanos, Rule};
use tollgate_wire::{
    CodecError, frame,
    peer::{Request, put_request},
};

/// The most bytes that wait for a stream's writer.
const MAX_WAITING: usize = 1 << 20;
/// The id of frames that are never answered.
const UNANSWERED: u64 = 0;

/// What waits for one stream.
#[derive(Debug, Default)]
pub(super) struct Lane {
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    frames: Frames,
    shapes: Shapes,
    /// The stream that they are for.
    outlet: Arc<Outlet>,
}

/// The way from a lane into one stream.
#[derive(Debug, Default)]
pub(super) struct Outlet {
    ready: Notify,
    /// What waited for this stream when another one took its place.
    rest: Mutex<Option<Frames>>,
}

#[derive(Debug, Default)]
struct Frames {
    bytes: Vec<u8>,
    marks: Vec<Mark>,
}

/// Where a frame ends, and until when it is of use.
#[derive(Clone, Copy, Debug)]
struct Mark {
    end: usize,
    deadline: Nanos,
}

/// Frames are not taken. Nothing was written; the caller falls back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LaneFull;

/// Writes one frame and the shapes that it needs.
#[derive(Debug)]
pub(super) struct FrameWriter<'a> {
    waiting: &'a mut Waiting,
    /// The numbers that the frame names.
    in_use: SmallVec<[u16; 4]>,
}

impl FrameWriter<'_> {
    /// The number of a rule on this stream; tells the peer first if it is new.
    pub(super) fn shape(&mut self, rule: &Rule) -> Result<u16, CodecError> {
        match self.waiting.shapes.number(rule, &self.in_use) {
            Shape::Known(number) => {
                self.in_use.push(number);
                Ok(number)
            }
            Shape::New(number) => {
                self.in_use.push(number);
                let request = Request::Shape {
                    number,
                    rule: *rule,
                };
                let Frames { bytes, marks } = &mut self.waiting.frames;
                frame::put(bytes, UNANSWERED, |body| put_request(body, &request))?;
                let end = bytes.len();
                marks.push(Mark {
                    end,
                    deadline: Nanos::MAX,
                });
                Ok(number)
            }
        }
    }

    /// Writes the frame, once.
    pub(super) fn frame(
        &mut self,
        id: u64,
        deadline: Nanos,
        body: impl FnOnce(&mut Vec<u8>) -> Result<(), CodecError>,
    ) -> Result<(), CodecError> {
        self.versioned_frame(tollgate_wire::PROTOCOL_VERSION, id, deadline, body)
    }

    /// The same for a message that was introduced in `version`.
    pub(super) fn versioned_frame(
        &mut self,
        version: u8,
        id: u64,
        deadline: Nanos,
        body: impl FnOnce(&mut Vec<u8>) -> Result<(), CodecError>,
    ) -> Result<(), CodecError> {
        let Frames { bytes, marks } = &mut self.waiting.frames;
        frame::put_versioned(bytes, version, id, body)?;
        marks.push(Mark {
            end: bytes.len(),
            deadline,
        });
        Ok(())
    }
}

impl Lane {
    /// Lets `write` add one frame, and wakes the stream's writer.
    pub(super) fn put(
        &self,
        write: impl FnOnce(&mut FrameWriter<'_>) -> Result<(), CodecError>,
    ) -> Result<(), LaneFull> {
        let mut waiting = self.waiting.lock();
        if waiting.frames.bytes.len() >= MAX_WAITING {
            return Err(LaneFull);
        }
        let was_empty = waiting.frames.bytes.is_empty();
        let written = write(&mut FrameWriter {
            waiting: &mut waiting,
            in_use: SmallVec::new(),
        });
        let idle = was_empty.then(|| Arc::clone(&waiting.outlet));
        drop(waiting);
        if let Some(outlet) = idle {
            outlet.ready.notify_one();
        }
        written.map_err(|_error| LaneFull)
    }

    /// All that is put from now on is for a new stream, whose peer knows no rules yet. What waits is left to the
    /// writer of the last one; without one it is forgotten.
    pub(super) fn connect(&self) -> Arc<Outlet> {
        let outlet = Arc::<Outlet>::default();
        let mut waiting = self.waiting.lock();
        let last = std::mem::replace(
            &mut *waiting,
            Waiting {
                outlet: Arc::clone(&outlet),
                ..Waiting::default()
            },
        );
        drop(waiting);
        *last.outlet.rest.lock() = Some(last.frames);
        last.outlet.ready.notify_one();
        outlet
    }

    /// Waits for frames of that stream and moves those that are still of use at `now()` into `out`.
    pub(super) async fn take(
        &self,
        outlet: &Arc<Outlet>,
        now: impl Fn() -> Nanos,
        out: &mut Vec<u8>,
    ) {
        loop {
            outlet.ready.notified().await;
            // Requests that are ready in this turn of the event loop join the same packet.
            tokio::task::yield_now().await;
            out.clear();
            let rest = outlet.rest.lock().take();
            if let Some(mut rest) = rest {
                rest.take_useful(now(), out);
            } else {
                let mut waiting = self.waiting.lock();
                if Arc::ptr_eq(&waiting.outlet, outlet) {
                    waiting.frames.take_useful(now(), out);
                }
            }
            if !out.is_empty() {
                return;
            }
        }
    }
}

impl Frames {
    /// Moves what is still of use into `out`, which is empty; nothing is left.
    fn take_useful(&mut self, now: Nanos, out: &mut Vec<u8>) {
        let Self { bytes, marks } = self;
        if marks.iter().all(|mark| mark.deadline >= now) {
            std::mem::swap(bytes, out);
        } else {
            keep_useful(bytes, marks, now, out);
        }
        bytes.clear();
        marks.clear();
    }
}

fn keep_useful(bytes: &[u8], marks: &[Mark], now: Nanos, out: &mut Vec<u8>) {
    let mut start = 0;
    for mark in marks {
        if mark.deadline >= now {
            out.extend_from_slice(&bytes[start..mark.end]);
        }
        start = mark.end;
    }
}

/// The most rules of one stream that have a number at once.
pub(crate) const MAX_SHAPES: u16 = 1024;

/// Numbers of rules on one stream.
#[derive(Debug, Default)]
struct Shapes {
    numbers: HashMap<Rule, u16, BuildHasherDefault<DefaultHasher>>,
    rules: Vec<Rule>,
    oldest: u16,
    /// The one that was asked for last: most checks of a stream are by few rules.
    last: Option<(Rule, u16)>,
}

/// The number of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    /// The peer knows it.
    Known(u16),
    /// The peer must be told first.
    New(u16),
}

impl Shapes {
    /// The number of `rule`, which from here on is known to the peer. `in_use` are the numbers of the
    /// frame that is being written, fewer than [`MAX_SHAPES`].
    fn number(&mut self, rule: &Rule, in_use: &[u16]) -> Shape {
        if let Some((last, number)) = &self.last
            && last == rule
        {
            return Shape::Known(*number);
        }
        if let Some(number) = self.numbers.get(rule) {
            self.last = Some((*rule, *number));
            return Shape::Known(*number);
        }
        let number = match u16::try_from(self.rules.len()) {
            Ok(free) if free < MAX_SHAPES => {
                self.rules.push(*rule);
                free
            }
            _ => self.replace_oldest(rule, in_use),
        };
        self.numbers.insert(*rule, number);
        self.last = Some((*rule, number));
        Shape::New(number)
    }

    fn replace_oldest(&mut self, rule: &Rule, in_use: &[u16]) -> u16 {
        let mut number = self.oldest;
        while in_use.contains(&number) {
            number = (number + 1) % MAX_SHAPES;
        }
        self.oldest = (number + 1) % MAX_SHAPES;
        let place = &mut self.rules[usize::from(number)];
        self.numbers.remove(place);
        *place = *rule;
        number
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Algorithm, Nanos, OldestSlice, SlidingWindow, Window};
    use tollgate_wire::{
        frame::split,
        peer::{Request, put_request},
    };

    use super::{Lane, LaneFull, MAX_SHAPES, MAX_WAITING, Rule, Shape, Shapes};

    fn put(lane: &Lane, id: u64, deadline: u64) -> Result<(), LaneFull> {
        let deadline = Nanos::from_millis(deadline);
        lane.put(|writer| writer.frame(id, deadline, |body| put_request(body, &Request::Ping)))
    }

    fn ids(mut bytes: &[u8]) -> Vec<u64> {
        let mut ids = Vec::new();
        while let Some((frame, length)) = split(bytes, 1 << 20).unwrap() {
            ids.push(frame.id);
            bytes = &bytes[length..];
        }
        ids
    }

    #[tokio::test]
    async fn all_that_waits_leaves_in_one_piece() {
        let lane = Lane::default();
        let outlet = lane.connect();
        (1..=3).for_each(|id| put(&lane, id, 10).unwrap());
        let mut out = Vec::new();
        lane.take(&outlet, || Nanos::ZERO, &mut out).await;
        assert_eq!(ids(&out), [1, 2, 3]);
    }

    #[tokio::test]
    async fn a_frame_whose_deadline_has_passed_is_not_sent() {
        let lane = Lane::default();
        let outlet = lane.connect();
        put(&lane, 1, 10).unwrap();
        put(&lane, 2, 30).unwrap();
        put(&lane, 3, 10).unwrap();
        let mut out = Vec::new();
        lane.take(&outlet, || Nanos::from_millis(20), &mut out)
            .await;
        assert_eq!(ids(&out), [2]);
    }

    #[tokio::test]
    async fn what_was_put_for_a_stream_leaves_by_it_when_another_takes_its_place() {
        let lane = Lane::default();
        let old = lane.connect();
        lane.put(|writer| writer.shape(&rule(1)).map(drop)).unwrap();
        put(&lane, 1, 10).unwrap();
        let new = lane.connect();
        put(&lane, 2, 10).unwrap();
        let mut numbers = Vec::new();
        lane.put(|writer| {
            numbers.push(writer.shape(&rule(2))?);
            Ok(())
        })
        .unwrap();
        assert_eq!(numbers, [0], "the new stream's peer knows no rule");
        let mut out = Vec::new();
        lane.take(&old, || Nanos::ZERO, &mut out).await;
        assert_eq!(ids(&out), [0, 1]);
        lane.take(&new, || Nanos::ZERO, &mut out).await;
        assert_eq!(ids(&out), [2, 0]);
        put(&lane, 3, 10).unwrap();
        let idle = lane.take(&old, || Nanos::ZERO, &mut out);
        let waited = tokio::time::timeout(std::time::Duration::ZERO, idle).await;
        assert!(
            waited.is_err(),
            "the old stream takes nothing of the new one"
        );
    }

    #[tokio::test]
    async fn a_full_lane_takes_nothing() {
        let lane = Lane::default();
        let outlet = lane.connect();
        let taken = (0..).take_while(|id| put(&lane, *id, 10).is_ok()).count();
        let mut out = Vec::new();
        lane.take(&outlet, || Nanos::ZERO, &mut out).await;
        assert_eq!(ids(&out).len(), taken);
        assert!(out.len() < MAX_WAITING + 64);
        assert_eq!(put(&lane, 0, 10), Ok(()), "there is room again");
    }

    #[tokio::test]
    async fn a_frame_names_each_of_its_rules_by_a_number_of_its_own() {
        let lane = Lane::default();
        let outlet = lane.connect();
        let mut out = Vec::new();
        for limit in 0..u64::from(MAX_SHAPES) {
            lane.put(|writer| writer.shape(&rule(limit)).map(drop))
                .unwrap();
            lane.take(&outlet, || Nanos::ZERO, &mut out).await;
        }
        // The oldest of all and a new one, for which no number is free.
        let mut numbers = Vec::new();
        lane.put(|writer| {
            numbers.push(writer.shape(&rule(0))?);
            numbers.push(writer.shape(&rule(99_999))?);
            Ok(())
        })
        .unwrap();
        assert_eq!(numbers, [0, 1]);
    }

    fn rule(limit: u64) -> Rule {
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
        let mut shapes = Shapes::default();
        assert_eq!(shapes.number(&rule(1), &[]), Shape::New(0));
        assert_eq!(shapes.number(&rule(2), &[]), Shape::New(1));
        assert_eq!(shapes.number(&rule(1), &[]), Shape::Known(0));
    }

    #[test]
    fn the_oldest_number_is_given_again_when_all_are_taken() {
        let mut shapes = Shapes::default();
        for limit in 0..u64::from(MAX_SHAPES) {
            assert!(matches!(shapes.number(&rule(limit), &[]), Shape::New(_)));
        }
        assert_eq!(shapes.number(&rule(99_999), &[]), Shape::New(0));
        assert_eq!(shapes.number(&rule(1), &[]), Shape::Known(1));
        assert_eq!(
            shapes.number(&rule(0), &[]),
            Shape::New(1),
            "its number was taken"
        );
        assert_eq!(shapes.number(&rule(99_999), &[]), Shape::Known(0));
    }

    #[test]
    fn numbers_of_the_frame_being_written_are_not_given_away() {
        let mut shapes = Shapes::default();
        for limit in 0..u64::from(MAX_SHAPES) {
            assert!(matches!(shapes.number(&rule(limit), &[]), Shape::New(_)));
        }
        assert_eq!(shapes.number(&rule(0), &[]), Shape::Known(0));
        assert_eq!(shapes.number(&rule(77_777), &[0]), Shape::New(1));
        assert_eq!(shapes.number(&rule(88_888), &[0, 1, 2]), Shape::New(3));
        assert_eq!(shapes.number(&rule(0), &[]), Shape::Known(0));
        assert_eq!(shapes.number(&rule(77_777), &[]), Shape::Known(1));
    }
}
