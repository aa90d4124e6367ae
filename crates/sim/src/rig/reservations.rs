//! Charges keys, then refunds, settles or releases the charges, and checks that each accepted action took effect once.
//!
//! Each reservation has a key of its own, in one of the limits of [`ask::every_saved_algorithm`].

use std::{
    cell::{Cell, RefCell},
    ops::Range,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use tollgate_limit::{Action, ActionError, ActualCosts, Call, Cost, Nanos, Receipt};
use tollgate_node::Node;

use super::{Rig, ask};

const RESERVED: u64 = 8;

/// The reservations of a run.
#[derive(Debug)]
pub struct Reservations {
    rig: Rig,
    all: RefCell<Vec<Rc<Reservation>>>,
    trouble: RefCell<Vec<String>>,
}

#[derive(Debug)]
struct Reservation {
    limit: String,
    value: String,
    receipt: Receipt,
    action: Action,
    used_before: u64,
    used_after: u64,
    state: Cell<State>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The action was not sent, or was refused.
    Open,
    Accepted {
        at: Duration,
    },
    /// A crash may have lost the action.
    Uncertain,
}

impl Reservations {
    /// Starts without reservations.
    #[must_use]
    pub fn new(rig: &Rig) -> Self {
        Self {
            rig: rig.clone(),
            all: RefCell::default(),
            trouble: RefCell::default(),
        }
    }

    /// Makes a reservation for each algorithm and each of these key numbers.
    pub async fn reserve(&self, node: &Arc<Node>, keys: Range<u64>) {
        for key in keys {
            for limit in ask::every_saved_algorithm(1, Nanos::ZERO) {
                match Reservation::make(node, limit.name, key).await {
                    Some(made) => self.all.borrow_mut().push(Rc::new(made)),
                    None => self
                        .trouble
                        .borrow_mut()
                        .push(format!("cannot reserve key {key}")),
                }
            }
        }
    }

    /// The number of reservations whose action has not been accepted.
    #[must_use]
    pub fn open_count(&self) -> usize {
        self.open().len()
    }

    /// Sends the action of each open reservation.
    pub async fn adjust_all(&self, node: &Arc<Node>) {
        for reservation in self.open() {
            self.adjust(node, &reservation).await;
        }
    }

    /// Sends the action of the open reservation at `index`, if there is one.
    pub(crate) async fn adjust_one(&self, node: &Arc<Node>, index: usize) {
        if let Some(reservation) = self.open().get(index) {
            self.adjust(node, reservation).await;
        }
    }

    /// Allows the loss of the actions that were accepted at `saved_until` or later.
    pub(crate) fn handle_crash(&self, saved_until: Duration) {
        for it in &*self.all.borrow() {
            if matches!(it.state.get(), State::Accepted { at } if at >= saved_until) {
                it.state.set(State::Uncertain);
            }
        }
    }

    /// Describes each unexpected error, and each counter that disagrees with the response to its action.
    pub async fn violations(&self) -> Vec<String> {
        let (mut found, all) = (self.trouble.take(), self.all.borrow().clone());
        let Some(&reader) = self.rig.entries().first() else {
            return vec!["no node is ready".to_owned()];
        };
        for it in all {
            let used = self.rig.read(reader, &it.limit, &it.value).await;
            let used = used.map(|verdict| verdict.used);
            if !used.is_ok_and(|used| it.allows(used)) {
                found.push(format!(
                    "{}/{}: {used:?} used, but the change from {} to {} is {:?}",
                    it.limit,
                    it.value,
                    it.used_before,
                    it.used_after,
                    it.state.get()
                ));
            }
        }
        found
    }

    fn open(&self) -> Vec<Rc<Reservation>> {
        let all = self.all.borrow();
        let open = all.iter().filter(|it| it.state.get() == State::Open);
        open.cloned().collect()
    }

    async fn adjust(&self, node: &Arc<Node>, it: &Reservation) {
        let result = node
            .actions()
            .act(node.now(), it.receipt.clone(), it.action.clone())
            .await;
        let live = self.rig.live_nodes();
        let has_crashed = !live.iter().any(|(_, other)| Arc::ptr_eq(other, node));
        let at = self.rig.network().now();
        match result {
            _ if has_crashed => it.state.set(State::Uncertain),
            Ok(_) => it.state.set(State::Accepted { at }),
            Err(ActionError::Unreachable) => {}
            Err(error) => {
                let trouble = format!("{}/{} at {at:?}: {error}", it.limit, it.value);
                self.trouble.borrow_mut().push(trouble);
            }
        }
    }
}

impl Reservation {
    async fn make(node: &Arc<Node>, limit: String, key: u64) -> Option<Self> {
        let value = format!("reserved-{key}");
        let settle = |units| {
            Action::Settle(ActualCosts {
                cost: Cost::new(units).ok(),
                attributes: Vec::new(),
            })
        };
        let (action, actual) = match key % 3 {
            0 => (Action::Refund, 0),
            1 => (settle(3), 3),
            _ => (settle(12), 12),
        };
        // Every other key also has a charge that stays, which reveals a refund that is applied twice.
        let (earlier_charges, mut receipt) = (key % 2, None);
        for _ in 0..=earlier_charges {
            let values = [(&*limit, &*value)];
            let request = ask::request(Call::Check, &values, Cost::new(RESERVED).ok()?).ok()?;
            let decision = node.check(node.now(), &request).ok()?.resolve().await;
            receipt = Some(ask::receipt(node, &decision));
        }
        Some(Self {
            limit,
            value,
            receipt: receipt?,
            action,
            used_before: earlier_charges * RESERVED + RESERVED,
            used_after: earlier_charges * RESERVED + actual,
            state: Cell::new(State::Open),
        })
    }

    fn allows(&self, used: u64) -> bool {
        // Another owner of a bucket keeps the fraction of a unit that may have drained, and a reading rounds it up.
        let rounding = u64::from(matches!(&*self.limit, "token" | "leaky"));
        let is_applied = (self.used_after..=self.used_after + rounding).contains(&used);
        match self.state.get() {
            State::Open => used == self.used_before,
            State::Accepted { .. } => is_applied,
            State::Uncertain => is_applied || used == self.used_before,
        }
    }
}
