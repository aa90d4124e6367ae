//! Cluster names, certificate roles and the cluster fingerprint. Names are validated on construction.

use std::fmt;

use tollgate_limit::{HashKey, KeyHasher, NodeId, SLOT_COUNT};

/// The name of a cluster: `[a-z0-9-]{1,63}`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterName(String);

impl ClusterName {
    /// The longest name, in bytes.
    pub const MAX_LENGTH: usize = 63;

    /// Returns `None` unless the name matches `[a-z0-9-]{1,63}`.
    #[must_use]
    pub fn new(name: &str) -> Option<Self> {
        let valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        let fits = (1..=Self::MAX_LENGTH).contains(&name.len());
        (fits && name.bytes().all(valid)).then(|| Self(name.to_owned()))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The role that a certificate grants its holder.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// The node with this id.
    Node(NodeId),
    /// A client; its name follows the same rule as a node's.
    Client(String),
}

impl Role {
    /// The URI name of this role in a certificate of the cluster.
    #[must_use]
    pub fn uri(&self, cluster: &ClusterName) -> String {
        match self {
            Self::Node(node) => format!("{SCHEME}{cluster}/node/{node}"),
            Self::Client(name) => format!("{SCHEME}{cluster}/client/{name}"),
        }
    }

    /// Parses a URI name; `None` unless it has exactly the form that [`uri`](Self::uri) produces.
    #[must_use]
    pub fn parse_uri(uri: &str) -> Option<(ClusterName, Self)> {
        let (cluster, path) = uri.strip_prefix(SCHEME)?.split_once('/')?;
        let (kind, name) = path.split_once('/')?;
        let name = NodeId::new(name)?;
        let role = match kind {
            "node" => Self::Node(name),
            "client" => Self::Client(name.as_str().to_owned()),
            _other => return None,
        };
        Some((ClusterName::new(cluster)?, role))
    }
}

const SCHEME: &str = "tollgate://";

/// A hash of the settings that all nodes must share: cluster name, slot count and hash key. It does not
/// reveal the hash key.
#[must_use]
pub fn cluster_fingerprint(cluster: &ClusterName, hash_key: &HashKey) -> u64 {
    let mut hasher = KeyHasher::new(hash_key);
    hasher.part(b"cluster");
    hasher.part(cluster.as_str().as_bytes());
    hasher.part(SLOT_COUNT.to_string().as_bytes());
    hasher.finish().high()
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{HashKey, NodeId};

    use super::{ClusterName, Role, cluster_fingerprint};

    fn cluster(name: &str) -> ClusterName {
        ClusterName::new(name).unwrap()
    }

    #[test]
    fn a_cluster_name_is_lower_case_and_short() {
        let longest = "a".repeat(63);
        for valid in ["a", "prod-eu-1", "0", longest.as_str()] {
            assert!(ClusterName::new(valid).is_some(), "{valid}");
        }
        let too_long = "a".repeat(64);
        for invalid in ["", "Prod", "a_b", "a.b", "a/b", "ä", too_long.as_str()] {
            assert!(ClusterName::new(invalid).is_none(), "{invalid}");
        }
    }

    #[test]
    fn a_role_round_trips_through_its_uri() {
        let node = Role::Node(NodeId::new("n1").unwrap());
        let client = Role::Client("billing.v2".to_owned());
        assert_eq!(node.uri(&cluster("prod")), "tollgate://prod/node/n1");
        assert_eq!(
            client.uri(&cluster("prod")),
            "tollgate://prod/client/billing.v2"
        );
        for role in [node, client] {
            let parsed = Role::parse_uri(&role.uri(&cluster("prod")));
            assert_eq!(parsed, Some((cluster("prod"), role)));
        }
    }

    #[test]
    fn malformed_and_foreign_uris_are_rejected() {
        for foreign in [
            "",
            "spiffe://prod/node/n1",
            "TOLLGATE://prod/node/n1",
            "tollgate://prod/admin/n1",
            "tollgate://prod/node/",
            "tollgate://prod/node/n1/",
            "tollgate://prod/node/n1?x",
            "tollgate://prod/node",
            "tollgate:///node/n1",
            "tollgate://Prod/node/n1",
            " tollgate://prod/node/n1",
        ] {
            assert_eq!(Role::parse_uri(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn the_fingerprint_depends_on_name_and_hash_key() {
        let key = HashKey::new([1; 16]);
        let one = cluster_fingerprint(&cluster("a"), &key);
        assert_eq!(one, cluster_fingerprint(&cluster("a"), &key));
        assert_ne!(one, cluster_fingerprint(&cluster("b"), &key));
        assert_ne!(
            one,
            cluster_fingerprint(&cluster("a"), &HashKey::new([2; 16]))
        );
    }
}
