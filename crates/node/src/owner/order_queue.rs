//! Queues the *orders* to one *source*, a peer from which this node replicates slots.
//!
//! - `Subscribe` replaces the set of slots to replicate.
//! - `Take` asks the source to hand slots off to this node, their new owner. `Acked` confirms that they have arrived.
//! - `Offer` asks the source to take slots from this node.
//! - `Backfill` carries counts that this node made for the source's keys during failover or fallback.
//!
//! If the queue overflows, the stream is reopened and the orders still needed are repeated.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::timeout};
use tollgate_limit::SlotSet;
use tollgate_wire::replica::{Order, tokens::RollCallRequest};

use crate::activity::Activity;

const MAX_ORDERS: usize = 1_024;
/// No further backfill is made while this many series wait. Unacknowledged backfills are repeated, so they would otherwise
/// pile up behind a slow owner.
const MAX_SERIES: usize = 4_096;

/// A `Subscribe` that only removes slots waits this long, plus up to [`LINGER_JITTER_MS`], unless
/// another order follows. A join shrinks all subscriptions, so every member would otherwise message
/// every other at once. The wait is shorter than [`FORGET_AFTER`](tollgate_cluster::FORGET_AFTER),
/// after which this node drops those replicas.
const LINGER_MS: u64 = 2_000;
const LINGER_JITTER_MS: u64 = 6_000;
/// While many members leave, any `Subscribe` waits at least this long, so that their handoffs get the CPU first. The
/// wait ends once all have left, because the slots may have no replica until then.
const MASS_LEAVE_LINGER_MS: u64 = 6_500;

/// Orders that wait for the task that writes the stream.
#[derive(Debug, Default)]
pub(crate) struct OrderQueue {
    state: Mutex<State>,
    ready: Notify,
    roll_call_ready: Notify,
}

#[derive(Debug, Default)]
struct State {
    orders: VecDeque<Order>,
    /// The number of series in `orders`.
    series: usize,
    /// The subscription that was sent last.
    subscribed: SlotSet,
    has_overflowed: bool,
    roll_call: Option<RollCallRequest>,
}

impl State {
    fn only_unsubscribes(&self) -> bool {
        self.orders.len() == 1
            && matches!(&self.orders[0], Order::Subscribe(slots) if slots.without(&self.subscribed).is_empty())
    }

    fn only_subscribes(&self) -> bool {
        self.orders
            .iter()
            .all(|order| matches!(order, Order::Subscribe(_)))
    }

    fn pop(&mut self) -> Option<Order> {
        let order = self.orders.pop_front()?;
        self.series -= series_in(&order);
        if let Order::Subscribe(slots) = &order {
            self.subscribed.clone_from(slots);
        }
        Some(order)
    }
}

impl OrderQueue {
    /// Appends an order, or merges it into a last one of the same kind. Backfills are never merged.
    pub(crate) fn push(&self, order: Order) {
        let mut state = self.state.lock();
        state.series += series_in(&order);
        let has_room = state.orders.len() < MAX_ORDERS;
        match (state.orders.back_mut(), order) {
            // Merge only if no slot is added. In the sequence {1, 2}, {1}, {1, 2}, the source must see the removal of
            // slot 2, or it would not copy that slot again.
            (Some(Order::Subscribe(last)), Order::Subscribe(slots))
                if slots.without(last).is_empty() =>
            {
                *last = slots;
            }
            (Some(Order::Take(last)), Order::Take(slots))
            | (Some(Order::Acked(last)), Order::Acked(slots))
            | (Some(Order::Offer(last)), Order::Offer(slots)) => last.extend(&slots),
            (_, order) if has_room => state.orders.push_back(order),
            (_, _order) => state.has_overflowed = true,
        }
        drop(state);
        self.ready.notify_one();
    }

    /// Queues a request of a roll call, in place of any that is still unsent.
    pub(crate) fn set_roll_call(&self, request: RollCallRequest) {
        self.state.lock().roll_call = Some(request);
        self.roll_call_ready.notify_one();
    }

    /// Cancel safe.
    pub(crate) async fn next_roll_call(&self) -> RollCallRequest {
        loop {
            if let Some(request) = self.state.lock().roll_call.take() {
                return request;
            }
            self.roll_call_ready.notified().await;
        }
    }

    /// Whether there is room for another backfill.
    pub(crate) fn has_room(&self) -> bool {
        let state = self.state.lock();
        state.orders.len() < MAX_ORDERS / 2 && state.series < MAX_SERIES
    }

    /// Waits for the next order; `None` after an overflow. `jitter` is a random number. Cancel safe.
    pub(crate) async fn next(&self, jitter: u64, activity: &Activity) -> Option<Order> {
        while self.state.lock().orders.is_empty() {
            self.ready.notified().await;
        }
        let is_mass_leave = activity.is_mass_leave();
        let (may_linger, min_linger_ms): (fn(&State) -> bool, _) = match is_mass_leave {
            true => (State::only_subscribes, MASS_LEAVE_LINGER_MS),
            false => (State::only_unsubscribes, 0),
        };
        let other_order_queued = async {
            while may_linger(&self.state.lock()) {
                self.ready.notified().await;
            }
        };
        let linger =
            Duration::from_millis((LINGER_MS + jitter % LINGER_JITTER_MS).max(min_linger_ms));
        tokio::select! {
            biased;
            _ = timeout(linger, other_order_queued) => {}
            () = activity.all_left(), if is_mass_leave => {}
        }
        let mut state = self.state.lock();
        state.pop().filter(|_| !state.has_overflowed)
    }
}

const fn series_in(order: &Order) -> usize {
    match order {
        Order::Backfill { series, .. } => series.len(),
        Order::Subscribe(_) | Order::Take(_) | Order::Acked(_) | Order::Offer(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tollgate_limit::{Body, CounterKind, KeyHash, Series, SlotId, SlotSet, WriterId};
    use tollgate_wire::replica::Order;

    use super::{Activity, MAX_ORDERS, MAX_SERIES, OrderQueue};

    fn slots(slots: &[u16]) -> SlotSet {
        slots.iter().copied().map(SlotId::new).collect()
    }

    #[tokio::test]
    async fn a_mass_leave_delays_subscriptions_but_not_handoffs() {
        let (queue, activity) = (OrderQueue::default(), Activity::default());
        activity.set_leaving_members(13);
        let next = || queue.next(0, &activity).now_or_never().flatten();
        queue.push(Order::Subscribe(slots(&[1])));
        assert_eq!(next(), None);
        queue.push(Order::Take(slots(&[1])));
        assert_eq!(next(), Some(Order::Subscribe(slots(&[1]))));
        assert_eq!(next(), Some(Order::Take(slots(&[1]))));
    }

    #[tokio::test]
    async fn a_delayed_subscription_is_sent_once_the_last_member_has_left() {
        let (queue, activity) = (OrderQueue::default(), Activity::default());
        let order = || Order::Subscribe(slots(&[1]));
        queue.push(order());
        let mut next = std::pin::pin!(queue.next(0, &activity));
        for (leaving, sent) in [(13, None), (1, None), (0, Some(order()))] {
            activity.set_leaving_members(leaving);
            assert_eq!(next.as_mut().now_or_never().flatten(), sent);
        }
    }

    #[tokio::test]
    async fn consecutive_orders_of_one_kind_merge_and_keep_their_order() {
        let orders = OrderQueue::default();
        orders.push(Order::Take(slots(&[1])));
        orders.push(Order::Take(slots(&[2])));
        orders.push(Order::Acked(slots(&[1])));
        orders.push(Order::Take(slots(&[3])));
        orders.push(Order::Subscribe(slots(&[4, 5])));
        orders.push(Order::Subscribe(slots(&[5])));
        let mut got = Vec::new();
        for _ in 0..4 {
            got.extend(orders.next(0, &Activity::default()).await);
        }
        assert_eq!(
            got,
            [
                Order::Take(slots(&[1, 2])),
                Order::Acked(slots(&[1])),
                Order::Take(slots(&[3])),
                Order::Subscribe(slots(&[5])),
            ]
        );
    }

    #[tokio::test]
    async fn a_shrinking_subscription_waits_and_is_not_hidden_by_a_growing_one() {
        let orders = OrderQueue::default();
        let subscribe = |numbers| Order::Subscribe(slots(numbers));
        let ready = || {
            std::iter::from_fn(|| orders.next(0, &Activity::default()).now_or_never()?)
                .collect::<Vec<_>>()
        };
        orders.push(subscribe(&[1, 2, 3]));
        assert_eq!(ready(), [subscribe(&[1, 2, 3])]);
        orders.push(subscribe(&[1, 2]));
        orders.push(subscribe(&[1]));
        assert_eq!(ready(), []);
        orders.push(subscribe(&[1, 2]));
        assert_eq!(ready(), [subscribe(&[1]), subscribe(&[1, 2])]);
    }

    #[tokio::test]
    async fn backfills_are_bounded_by_their_series() {
        let one = Series {
            key: KeyHash::from_halves(1, 1),
            counter: CounterKind::Ban,
            writer: WriterId::new(1),
            version: 1,
            clock: 0,
            body: Body::Tombstone,
        };
        let (orders, series) = (OrderQueue::default(), vec![one; MAX_SERIES]);
        orders.push(Order::Backfill { number: 1, series });
        assert!(!orders.has_room());
        orders.next(0, &Activity::default()).await.unwrap();
        assert!(orders.has_room());
    }

    #[tokio::test]
    async fn too_many_orders_end_the_stream() {
        let orders = OrderQueue::default();
        for _ in 0..MAX_ORDERS {
            orders.push(Order::Take(slots(&[1])));
            orders.push(Order::Acked(slots(&[1])));
        }
        assert_eq!(orders.next(0, &Activity::default()).await, None);
    }
}
