//! Queues and batches the frames that this node sends to one peer.
//!
//! Callers append frames to a buffer, and the stream's writer task takes the whole buffer for one write. Batches
//! therefore form during a write, and a single frame is not delayed. The buffer is bounded, and a frame whose deadline
//! passes in it is not sent.
//!
//! Frames refer to rate-limit rules by numbers that hold only on one stream (see [`RuleTable`]). So when a new stream
//! replaces the current one, the frames that are already queued still go to the old stream.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, DefaultHasher},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;
use tollgate_limit::{CounterRequest, LimitId, Nanos, Rule};
use tollgate_wire::{
    CodecError, frame, limit_ids,
    peer::{PeerRequest, Request, put_request},
};

use super::session::FrameId;

/// The most rules that have a number on one stream.
pub(crate) const MAX_SHAPES: u16 = 1024;
/// Once this many bytes wait for a stream's writer, further frames are rejected.
const MAX_QUEUED_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct SendQueue {
    queue: Mutex<Queue>,
    /// Set when a frame expires unsent. The link clears it with its next ping.
    pub(super) has_expired: AtomicBool,
}

#[derive(Debug, Default)]
struct Queue {
    frames: Frames,
    rules: RuleTable,
    /// The stream that the frames are for.
    stream: Arc<StreamHandle>,
}

/// Identifies one stream and wakes its writer.
#[derive(Debug, Default)]
pub(super) struct StreamHandle {
    ready: Notify,
    /// The frames that were still queued when this stream was replaced.
    leftover: Mutex<Option<Frames>>,
}

#[derive(Debug, Default)]
struct Frames {
    bytes: Vec<u8>,
    ends: Vec<FrameEnd>,
}

/// A frame's end offset in the buffer, and its deadline.
#[derive(Clone, Copy, Debug)]
struct FrameEnd {
    end: usize,
    deadline: Nanos,
}

/// The queue is full, or the frame cannot be encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NotQueued;

impl SendQueue {
    /// Lets `write` add one frame, and wakes the stream's writer.
    pub(super) fn put(
        &self,
        write: impl FnOnce(&mut FrameWriter<'_>) -> Result<(), CodecError>,
    ) -> Result<(), NotQueued> {
        let mut queue = self.queue.lock();
        if queue.frames.bytes.len() >= MAX_QUEUED_BYTES {
            return Err(NotQueued);
        }
        let was_empty = queue.frames.bytes.is_empty();
        let written = write(&mut FrameWriter {
            queue: &mut queue,
            in_use: SmallVec::new(),
        });
        // If frames were already waiting, the writer task has been woken for them.
        let to_wake = was_empty.then(|| Arc::clone(&queue.stream));
        drop(queue);
        if let Some(stream) = to_wake {
            stream.ready.notify_one();
        }
        written.map_err(|_error| NotQueued)
    }

    /// Directs new frames to a new stream. Queued frames go to the previous stream's writer.
    pub(super) fn start_stream(&self) -> Arc<StreamHandle> {
        let stream = Arc::<StreamHandle>::default();
        let empty = Queue {
            stream: Arc::clone(&stream),
            ..Queue::default()
        };
        let previous = std::mem::replace(&mut *self.queue.lock(), empty);
        *previous.stream.leftover.lock() = Some(previous.frames);
        previous.stream.ready.notify_one();
        stream
    }

    /// Waits for frames for `stream`, and moves the unexpired ones into `out`.
    pub(super) async fn take(
        &self,
        stream: &Arc<StreamHandle>,
        now: impl Fn() -> Nanos,
        out: &mut Vec<u8>,
    ) {
        loop {
            stream.ready.notified().await;
            // Requests that are ready in this turn of the event loop join the same packet.
            tokio::task::yield_now().await;
            out.clear();
            let leftover = stream.leftover.lock().take();
            if let Some(mut leftover) = leftover {
                leftover.take_unexpired(now(), out);
            } else {
                let mut queue = self.queue.lock();
                if Arc::ptr_eq(&queue.stream, stream) {
                    let queued_bytes = queue.frames.bytes.len();
                    queue.frames.take_unexpired(now(), out);
                    if out.len() < queued_bytes {
                        self.has_expired.store(true, Ordering::Relaxed);
                    }
                }
            }
            if !out.is_empty() {
                return;
            }
        }
    }
}

/// Appends a frame to the queue, after the definitions of the rule numbers that it needs.
#[derive(Debug)]
pub(super) struct FrameWriter<'a> {
    queue: &'a mut Queue,
    /// The rule numbers that this frame uses.
    in_use: SmallVec<u16, 4>,
}

impl FrameWriter<'_> {
    /// Converts one limit of a check to its wire form, which has a number in place of the rule.
    pub(super) fn peer_request(
        &mut self,
        request: &CounterRequest,
    ) -> Result<PeerRequest, CodecError> {
        let number = self.rule_number(&Shape {
            rule: request.rule,
            limit: request.key.limit(),
        })?;
        Ok(PeerRequest::new(number, request.key, request.cost))
    }

    /// Returns the number of a rule on this stream. If the rule is new, first queues the frame that defines the number.
    fn rule_number(&mut self, shape: &Shape) -> Result<u16, CodecError> {
        let assigned = self.queue.rules.find_or_assign(shape, &self.in_use);
        let (RuleNumber::Known(number) | RuleNumber::New(number)) = assigned;
        self.in_use.push(number);
        if assigned == RuleNumber::New(number) {
            let Shape { rule, limit } = *shape;
            let request = Request::Shape { number, rule };
            // The definition never expires, because later frames rely on it.
            self.versioned_frame(limit_ids::VERSION, FrameId::NO_REPLY, Nanos::MAX, |body| {
                limit_ids::put(body, [limit].into_iter());
                put_request(body, &request)
            })?;
        }
        Ok(number)
    }

    pub(super) fn request(
        &mut self,
        id: FrameId,
        deadline: Nanos,
        request: &Request,
    ) -> Result<(), CodecError> {
        self.versioned_frame(request.version(), id, deadline, |body| {
            put_request(body, request)
        })
    }

    pub(super) fn frame(
        &mut self,
        id: FrameId,
        deadline: Nanos,
        body: impl FnOnce(&mut Vec<u8>) -> Result<(), CodecError>,
    ) -> Result<(), CodecError> {
        self.versioned_frame(tollgate_wire::PROTOCOL_VERSION, id, deadline, body)
    }

    /// Appends a frame of a message that was introduced in `version`.
    pub(super) fn versioned_frame(
        &mut self,
        version: u8,
        id: FrameId,
        deadline: Nanos,
        body: impl FnOnce(&mut Vec<u8>) -> Result<(), CodecError>,
    ) -> Result<(), CodecError> {
        let Frames { bytes, ends } = &mut self.queue.frames;
        frame::put_versioned(bytes, version, id.to_wire(), body)?;
        ends.push(FrameEnd {
            end: bytes.len(),
            deadline,
        });
        Ok(())
    }
}

impl Frames {
    /// Moves the unexpired frames into `out`, which must be empty, and drops the others.
    fn take_unexpired(&mut self, now: Nanos, out: &mut Vec<u8>) {
        let Self { bytes, ends } = self;
        if ends.iter().all(|frame| frame.deadline >= now) {
            std::mem::swap(bytes, out);
        } else {
            let mut start = 0;
            for frame in &*ends {
                if frame.deadline >= now {
                    out.extend_from_slice(&bytes[start..frame.end]);
                }
                start = frame.end;
            }
        }
        bytes.clear();
        ends.clear();
    }
}

/// A rule, and the limit of the keys that use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Shape {
    pub(crate) rule: Rule,
    pub(crate) limit: LimitId,
}

/// Numbers the rate-limit rules on one stream to a peer, so that each rule is sent in full only once.
///
/// On the wire, a rule is called a *shape*. A `Shape` frame defines a number, and later frames use the number. When all
/// numbers are taken, the oldest is redefined. That is safe for earlier frames because the stream is ordered, and for
/// the frame being written because its numbers are skipped.
#[derive(Debug, Default)]
struct RuleTable {
    numbers: HashMap<Shape, u16, BuildHasherDefault<DefaultHasher>>,
    /// Indexed by number.
    rules: Vec<Shape>,
    /// The number to redefine next.
    oldest: u16,
    /// Caches the most recent lookup. Most checks on a stream use the same few rules.
    last_used: Option<(Shape, u16)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RuleNumber {
    /// The peer already has this number.
    Known(u16),
    /// The number must be sent to the peer first.
    New(u16),
}

impl RuleTable {
    /// Returns the rule's number, and assigns one if necessary. `in_use` has the numbers in the frame being written,
    /// which are never redefined. There must be fewer than [`MAX_SHAPES`] of them.
    fn find_or_assign(&mut self, rule: &Shape, in_use: &[u16]) -> RuleNumber {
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

    fn replace_oldest(&mut self, rule: &Shape, in_use: &[u16]) -> u16 {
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
    use tollgate_limit::{Algorithm, SlidingWindow, Window};
    use tollgate_wire::frame::split;

    use super::*;

    fn put(send_queue: &SendQueue, id: u64, deadline: u64) -> Result<(), NotQueued> {
        let deadline = Nanos::from_millis(deadline);
        send_queue.put(|writer| writer.request(FrameId::request(id), deadline, &Request::Ping))
    }

    /// Numbers the rules with these limits in one frame.
    fn put_rules(send_queue: &SendQueue, limits: &[u64]) -> Vec<u16> {
        let mut numbers = Vec::new();
        let queued = send_queue.put(|writer| {
            for limit in limits {
                numbers.push(writer.rule_number(&rule(*limit))?);
            }
            Ok(())
        });
        queued.unwrap();
        numbers
    }

    /// Takes the frames that wait for `stream`, and returns their ids.
    pub(in crate::link) async fn sent(queue: &SendQueue, stream: &Arc<StreamHandle>) -> Vec<u64> {
        let mut out = Vec::new();
        queue.take(stream, || Nanos::ZERO, &mut out).await;
        ids(&out)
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
    async fn queued_frames_are_taken_as_one_batch() {
        let send_queue = SendQueue::default();
        let stream = send_queue.start_stream();
        (1..=3).for_each(|id| put(&send_queue, id, 10).unwrap());
        assert_eq!(sent(&send_queue, &stream).await, [1, 2, 3]);
    }

    #[tokio::test]
    async fn a_frame_whose_deadline_has_passed_is_not_sent() {
        let send_queue = SendQueue::default();
        let stream = send_queue.start_stream();
        put(&send_queue, 1, 10).unwrap();
        put(&send_queue, 2, 30).unwrap();
        put(&send_queue, 3, 10).unwrap();
        let mut out = Vec::new();
        send_queue
            .take(&stream, || Nanos::from_millis(20), &mut out)
            .await;
        assert_eq!(ids(&out), [2]);
    }

    #[tokio::test]
    async fn queued_frames_stay_with_a_replaced_stream() {
        let send_queue = SendQueue::default();
        let old = send_queue.start_stream();
        put_rules(&send_queue, &[1]);
        put(&send_queue, 1, 10).unwrap();
        let new = send_queue.start_stream();
        put(&send_queue, 2, 10).unwrap();
        let numbers = put_rules(&send_queue, &[2]);
        assert_eq!(numbers, [0], "the new stream's peer knows no rule");
        assert_eq!(sent(&send_queue, &old).await, [0, 1]);
        assert_eq!(sent(&send_queue, &new).await, [2, 0]);
        put(&send_queue, 3, 10).unwrap();
        let idle = sent(&send_queue, &old);
        let waited = tokio::time::timeout(std::time::Duration::ZERO, idle).await;
        assert!(
            waited.is_err(),
            "the old stream takes nothing of the new one"
        );
    }

    #[tokio::test]
    async fn a_full_queue_rejects_frames() {
        let send_queue = SendQueue::default();
        let stream = send_queue.start_stream();
        let taken = (0..)
            .take_while(|id| put(&send_queue, *id, 10).is_ok())
            .count();
        let mut out = Vec::new();
        send_queue.take(&stream, || Nanos::ZERO, &mut out).await;
        assert_eq!(ids(&out).len(), taken);
        assert!(out.len() < MAX_QUEUED_BYTES + 64);
        assert_eq!(put(&send_queue, 0, 10), Ok(()), "there is room again");
    }

    #[tokio::test]
    async fn the_rules_of_one_frame_get_distinct_numbers() {
        let send_queue = SendQueue::default();
        let stream = send_queue.start_stream();
        for limit in 0..u64::from(MAX_SHAPES) {
            put_rules(&send_queue, &[limit]);
            sent(&send_queue, &stream).await;
        }
        // The oldest rule, then a new one for which no number is free.
        assert_eq!(put_rules(&send_queue, &[0, 99_999]), [0, 1]);
    }

    fn rule(limit: u64) -> Shape {
        let window = Window::new(Nanos::from_millis(1000)).unwrap();
        let rule = Rule::new(Algorithm::SlidingWindow(SlidingWindow {
            limit,
            window,
            slices: 10,
        }));
        Shape {
            rule,
            limit: LimitId::UNKNOWN,
        }
    }

    fn full_table() -> RuleTable {
        let mut table = RuleTable::default();
        for limit in 0..u64::from(MAX_SHAPES) {
            assert!(matches!(
                table.find_or_assign(&rule(limit), &[]),
                RuleNumber::New(_)
            ));
        }
        table
    }

    #[test]
    fn a_rule_is_reported_as_new_only_once() {
        let mut table = RuleTable::default();
        assert_eq!(table.find_or_assign(&rule(1), &[]), RuleNumber::New(0));
        assert_eq!(table.find_or_assign(&rule(2), &[]), RuleNumber::New(1));
        assert_eq!(table.find_or_assign(&rule(1), &[]), RuleNumber::Known(0));
    }

    #[test]
    fn the_oldest_number_is_reused_when_all_are_taken() {
        let mut table = full_table();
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
        let mut table = full_table();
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
