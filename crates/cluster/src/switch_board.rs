//! Decides which write of the kill switch or the shadow switch wins.
//!
//! Each switch is a last-writer-wins *register*: a value, a counter and the writer's name. The higher counter wins, and
//! ties go to the greater node name, and then to *on*. Nodes therefore converge however updates are reordered or
//! duplicated. Concurrent writers are not told which of them won.
//!
//! The counter is a hybrid logical clock (Kulkarni and others, 2014): it is at least the Unix time of the write. A
//! write on a newly started or partitioned node thus overrides earlier writes, as far as the nodes' clocks agree.
//!
//! INV-SWITCHES-CONVERGE: a register never decreases. Every check reads the switches, so a read is one atomic load.

use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU8, Ordering},
};

use tollgate_limit::NodeId;
use tollgate_wire::peer::{Register, Switches};

/// One of the switches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Switch {
    /// Everything is admitted, and nothing counted.
    Kill,
    /// All limits act as shadow limits: they count and report, but refuse nothing.
    Shadow,
}

impl Switch {
    /// Both switches.
    pub const ALL: [Self; 2] = [Self::Kill, Self::Shadow];

    const fn bit(self) -> u8 {
        match self {
            Self::Kill => 1,
            Self::Shadow => 2,
        }
    }

    const fn register(self, switches: &Switches) -> &Register {
        match self {
            Self::Kill => &switches.kill,
            Self::Shadow => &switches.shadow,
        }
    }

    const fn register_mut(self, switches: &mut Switches) -> &mut Register {
        match self {
            Self::Kill => &mut switches.kill,
            Self::Shadow => &mut switches.shadow,
        }
    }
}

/// The switches as this node knows them. Shared by all threads.
#[derive(Debug, Default)]
pub struct SwitchBoard {
    registers: Mutex<Switches>,
    /// A bit for each switch that is on; written under the lock.
    on: AtomicU8,
}

impl SwitchBoard {
    /// Both switches are off and have never been set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether everything is admitted and nothing counted: one atomic read.
    #[must_use]
    pub fn is_killed(&self) -> bool {
        self.is_on(Switch::Kill)
    }

    /// Whether all limits are shadow limits: one atomic read.
    #[must_use]
    pub fn is_shadow(&self) -> bool {
        self.is_on(Switch::Shadow)
    }

    fn is_on(&self, switch: Switch) -> bool {
        self.on.load(Ordering::Relaxed) & switch.bit() != 0
    }

    /// Sets a switch at a Unix time in milliseconds, and returns the registers to send to all peers. The write can lose
    /// only to a counter at `u64::MAX`, which takes a faulty peer.
    pub fn set(&self, (node, unix_millis): (&NodeId, u64), switch: Switch, on: bool) -> Switches {
        let mut registers = self.lock();
        let register = switch.register_mut(&mut registers);
        let newer = Register {
            counter: register.counter.saturating_add(1).max(unix_millis),
            node: node.as_str().to_owned(),
            on,
        };
        merge_register(register, &newer);
        self.publish(&registers);
        registers.clone()
    }

    /// Merges a peer's registers. Returns whether anything changed and must be passed on.
    pub fn merge(&self, received: &Switches) -> bool {
        let mut registers = self.lock();
        let mut is_new = false;
        for switch in Switch::ALL {
            is_new |= merge_register(
                switch.register_mut(&mut registers),
                switch.register(received),
            );
        }
        self.publish(&registers);
        is_new
    }

    /// The current registers, for a new peer or an operator.
    #[must_use]
    pub fn registers(&self) -> Switches {
        self.lock().clone()
    }

    /// Copies the registers' values to the atomic `on`. Call this under the lock, so that `on` never goes stale.
    fn publish(&self, registers: &Switches) {
        let on = Switch::ALL.iter().filter(|one| one.register(registers).on);
        let bits = on.fold(0, |bits, switch| bits | switch.bit());
        self.on.store(bits, Ordering::Relaxed);
    }

    /// Poisoning is harmless: nothing panics under the lock, and registers are written whole.
    fn lock(&self) -> MutexGuard<'_, Switches> {
        self.registers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Replaces `held` if `other` is higher. A restarted node may reuse a counter, so *on* wins a full tie.
fn merge_register(held: &mut Register, other: &Register) -> bool {
    let is_higher = (other.counter, &other.node, other.on) > (held.counter, &held.node, held.on);
    if is_higher {
        held.clone_from(other);
    }
    is_higher
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollgate_wire::peer::{Register, Switches};

    use super::{Switch, SwitchBoard};
    use crate::testing::node;

    fn register(counter: u64, node: &str, on: bool) -> Register {
        Register {
            counter,
            node: node.to_owned(),
            on,
        }
    }

    fn with_kill(kill: Register) -> Switches {
        Switches {
            kill,
            shadow: Register::default(),
        }
    }

    fn state(board: &SwitchBoard) -> (bool, bool) {
        (board.is_killed(), board.is_shadow())
    }

    #[test]
    fn a_write_applies_locally_and_after_a_merge() {
        let (one, other) = (SwitchBoard::new(), SwitchBoard::new());
        assert_eq!(state(&one), (false, false));
        assert!(!other.merge(&one.registers()), "no switch was set");
        for (switch, on, expected) in [
            (Switch::Kill, true, (true, false)),
            (Switch::Shadow, true, (true, true)),
            (Switch::Kill, false, (false, true)),
            (Switch::Kill, false, (false, true)),
            (Switch::Shadow, false, (false, false)),
        ] {
            let sent = one.set((&node("a"), 0), switch, on);
            assert_eq!(state(&one), expected);
            assert!(other.merge(&sent));
            assert!(!other.merge(&sent), "a duplicate changes nothing");
            assert_eq!(state(&other), expected);
        }
        assert_eq!(one.registers().kill, register(3, "a", false));
    }

    #[test]
    fn the_higher_counter_wins_then_the_greater_name_then_on() {
        let rising = [
            register(0, "", false),
            register(1, "a", false),
            register(1, "a", true),
            register(1, "b", false),
            register(2, "a", true),
            register(u64::MAX, "a", false),
        ];
        for (lower, one) in rising.iter().enumerate() {
            for (higher, other) in rising.iter().enumerate() {
                let board = SwitchBoard::new();
                board.merge(&with_kill(one.clone()));
                assert_eq!(board.merge(&with_kill(other.clone())), higher > lower);
                assert_eq!(board.registers().kill, rising[lower.max(higher)]);
                assert_eq!(board.is_killed(), rising[lower.max(higher)].on);
            }
        }
    }

    #[test]
    fn a_write_on_a_new_node_overrides_earlier_writes() {
        let (known, started) = (SwitchBoard::new(), SwitchBoard::new());
        for on in [true, false, true, false] {
            known.set((&node("a"), 1_000), Switch::Kill, on);
        }
        let sent = started.set((&node("c"), 1_004), Switch::Kill, true);
        assert!(known.merge(&sent));
        assert!(!started.merge(&known.registers()));
        assert!(known.is_killed() && started.is_killed());
    }

    #[test]
    fn a_saturated_counter_falls_back_to_the_node_name() {
        let board = SwitchBoard::new();
        board.merge(&with_kill(register(u64::MAX, "m", true)));
        board.set((&node("a"), 0), Switch::Kill, false);
        assert!(board.is_killed());
        board.set((&node("z"), 0), Switch::Kill, false);
        assert!(!board.is_killed());
    }

    #[derive(Clone, Copy, Debug)]
    enum Step {
        /// The node, the switch, its new value and the node's clock.
        Set(usize, Switch, bool, u64),
        Send(usize, usize),
    }

    const NODES: usize = 4;

    fn step() -> impl Strategy<Value = Step> {
        let switch = prop_oneof![Just(Switch::Kill), Just(Switch::Shadow)];
        let set = (0..NODES, switch, any::<bool>(), 0_u64..9);
        prop_oneof![
            set.prop_map(|(node, switch, on, millis)| Step::Set(node, switch, on, millis)),
            (0..NODES, 0..NODES).prop_map(|(from, to)| Step::Send(from, to)),
        ]
    }

    proptest! {
        /// INV-SWITCHES-CONVERGE.
        #[test]
        fn nodes_converge_after_exchanging_their_registers(
            steps in prop::collection::vec(step(), 0..60),
            order in Just((0..NODES * NODES).collect::<Vec<_>>()).prop_shuffle(),
        ) {
            let boards: [SwitchBoard; NODES] = std::array::from_fn(|_| SwitchBoard::new());
            let mut latest = Switches::default();
            for step in steps {
                match step {
                    Step::Set(at, switch, on, millis) => {
                        let sent = boards[at].set((&node(&format!("n{at}")), millis), switch, on);
                        let register = switch.register(&sent);
                        prop_assert_eq!(register.on, on, "a write applies at once");
                        let latest = switch.register_mut(&mut latest);
                        let rank = |one: &Register| (one.counter, one.node.clone());
                        prop_assert!(rank(register) != rank(latest), "no register is used twice");
                        if rank(register) > rank(latest) {
                            *latest = register.clone();
                        }
                    }
                    Step::Send(from, to) => {
                        let before = boards[to].registers();
                        let is_new = boards[to].merge(&boards[from].registers());
                        prop_assert_eq!(is_new, boards[to].registers() != before);
                    }
                }
            }
            // Every node sends its final state to every other, in any order.
            let snapshots: Vec<_> = boards.iter().map(SwitchBoard::registers).collect();
            for pair in order {
                boards[pair % NODES].merge(&snapshots[pair / NODES]);
            }
            for board in &boards {
                prop_assert_eq!(&board.registers(), &latest);
                prop_assert_eq!(state(board), (latest.kill.on, latest.shadow.on));
            }
        }
    }
}
