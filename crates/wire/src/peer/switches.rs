//! The cluster-wide switches.

/// The switches of the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Switches {
    /// Whether everything is admitted and nothing counted.
    pub kill: Register,
    /// Whether refusals are reported but not enforced.
    pub shadow: Register,
}

/// The last write to a switch. The higher counter wins, and ties go to the greater node name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Register {
    /// Increases with every write; 0 if the switch was never set.
    pub counter: u64,
    /// The node that set it; empty if it was never set.
    pub node: String,
    /// Whether the switch is on.
    pub on: bool,
}
