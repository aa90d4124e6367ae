//! The ids of checks and nodes.

use std::{fmt, sync::Arc};

/// The name of a node, stable across restarts: `[A-Za-z0-9._-]{1,64}`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// The longest name, in bytes.
    pub const MAX_LENGTH: usize = 64;

    /// The node of this name; `None` if it is not `[A-Za-z0-9._-]{1,64}`.
    #[must_use]
    pub fn new(name: &str) -> Option<Self> {
        let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        let fits = (1..=Self::MAX_LENGTH).contains(&name.len());
        (fits && name.bytes().all(legal)).then(|| Self(name.into()))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The id of a check: the boot of its entry node, and a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CheckId {
    /// The boot of the entry node.
    pub boot: u64,
    /// The number of the check in that boot.
    pub number: u64,
}

impl fmt::Display for CheckId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.boot, self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::{CheckId, NodeId};

    #[test]
    fn a_node_id_has_a_restricted_format() {
        for name in ["n1", "A-b_c.9", &"n".repeat(64)] {
            assert_eq!(NodeId::new(name).unwrap().as_str(), name);
        }
        for name in ["", "n 1", "n/1", "é", &"n".repeat(65)] {
            assert_eq!(NodeId::new(name), None, "{name:?}");
        }
    }

    #[test]
    fn a_check_id_has_a_fixed_length() {
        let id = CheckId {
            boot: 0xab,
            number: 1,
        };
        assert_eq!(id.to_string(), "00000000000000ab0000000000000001");
    }
}
