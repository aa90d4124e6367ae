//! Tests of the validation of credentials, and a CA for the other tests of this crate.

use std::assert_matches;

use super::*;
use crate::{
    certificates::{AUTHORITY_SPAN, Authority, LEAF_SPAN, Pem, Validity},
    clock::TokioClock,
};

const NOW: u64 = 1_800_000_000;

/// A CA whose certificates are valid by the system's clock.
pub(crate) struct TestCa(Authority);

impl TestCa {
    pub(crate) fn new(name: &str) -> Self {
        Self(Authority::new(&cluster(name), from_now(AUTHORITY_SPAN)).unwrap())
    }

    pub(crate) const fn cluster(&self) -> &ClusterName {
        self.0.cluster()
    }

    pub(crate) fn issue(&self, name: &str) -> Pem {
        self.0.issue_node(&node(name), from_now(LEAF_SPAN)).unwrap()
    }

    pub(crate) fn credentials(&self, name: &str) -> Credentials {
        self.load(name, &self.issue(name))
    }

    pub(crate) fn load(&self, name: &str, leaf: &Pem) -> Credentials {
        let now = TokioClock::system_unix_seconds();
        read_as(self.cluster(), name, &self.0, leaf, now).unwrap()
    }

    /// Credentials with a client's certificate, which a node would reject at its start.
    pub(crate) fn client(&self, name: &str) -> Credentials {
        let leaf = self.0.issue_client(name, from_now(LEAF_SPAN)).unwrap();
        self.unchecked(name, &leaf)
    }

    /// Credentials whose certificate is from this CA but names another cluster.
    pub(crate) fn in_other_cluster(&self, name: &str, other: &str) -> Credentials {
        let same_key = Authority::from_pem(&self.0.pem()).unwrap();
        let leaf = Self(same_key.with_cluster_name(cluster(other))).issue(name);
        self.unchecked(name, &leaf)
    }

    fn unchecked(&self, name: &str, leaf: &Pem) -> Credentials {
        Credentials {
            chain: certificates(&leaf.certificate, Part::Certificate).unwrap(),
            key: Arc::new(PrivateKeyDer::from_pem_slice(leaf.key.as_bytes()).unwrap()),
            ..self.credentials(name)
        }
    }
}

fn from_now(span: Duration) -> Validity {
    Validity::new(TokioClock::system_unix_seconds(), span)
}

fn cluster(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn authority() -> Authority {
    Authority::new(&cluster("prod"), Validity::new(NOW, AUTHORITY_SPAN)).unwrap()
}

fn issue(authority: &Authority, name: &str) -> Pem {
    authority
        .issue_node(&node(name), Validity::new(NOW, LEAF_SPAN))
        .unwrap()
}

fn read(authority: &Authority, leaf: &Pem, now: u64) -> Result<Credentials, CredentialsError> {
    read_as(&cluster("prod"), "n1", authority, leaf, now)
}

fn read_as(
    cluster: &ClusterName,
    name: &str,
    authority: &Authority,
    leaf: &Pem,
    unix_seconds: u64,
) -> Result<Credentials, CredentialsError> {
    let authority = authority.pem().certificate;
    let pem = CredentialPem {
        authority: &authority,
        certificate: &leaf.certificate,
        key: &leaf.key,
    };
    let holder = Holder {
        cluster,
        node: &node(name),
        unix_seconds,
    };
    Credentials::from_pem(&pem, &holder)
}

#[test]
fn valid_credentials_are_accepted() {
    let authority = authority();
    let credentials = read(&authority, &issue(&authority, "n1"), NOW).unwrap();
    assert_eq!(credentials.node().as_str(), "n1");
    assert_eq!(credentials.cluster().as_str(), "prod");
}

#[test]
fn each_mistake_has_its_own_error() {
    let authority = authority();
    let leaf = issue(&authority, "n1");
    let other_key = Pem {
        key: issue(&authority, "n1").key,
        ..leaf.clone()
    };
    assert_eq!(
        read(&authority, &other_key, NOW).unwrap_err(),
        CredentialsError::KeyMismatch
    );
    let late = NOW + LEAF_SPAN.as_secs() + 1;
    assert_eq!(
        read(&authority, &leaf, late).unwrap_err(),
        CredentialsError::Expired
    );
    let early = NOW - 301;
    assert_eq!(
        read(&authority, &leaf, early).unwrap_err(),
        CredentialsError::NotValidYet
    );
    let stranger = read(&self::authority(), &leaf, NOW).unwrap_err();
    assert_matches!(stranger, CredentialsError::NotIssued { .. }, "{stranger}");
    let (found, expected) = (node("n2"), node("n1"));
    let other_node = read(&authority, &issue(&authority, "n2"), NOW).unwrap_err();
    assert_eq!(other_node, CredentialsError::OtherNode { found, expected });
    let client = authority
        .issue_client("billing", Validity::new(NOW, LEAF_SPAN))
        .unwrap();
    let client = read(&authority, &client, NOW).unwrap_err();
    assert_eq!(
        client,
        CredentialsError::Client {
            name: "billing".to_owned()
        }
    );
    let no_role = read(&authority, &authority.pem(), NOW).unwrap_err();
    assert_eq!(no_role, CredentialsError::Role(RoleError::NoRole));
    let pretending = self::authority().with_cluster_name(cluster("test"));
    let other_cluster = read(&pretending, &issue(&pretending, "n1"), NOW).unwrap_err();
    let (found, expected) = (cluster("test"), cluster("prod"));
    assert_eq!(
        other_cluster,
        CredentialsError::OtherCluster { found, expected }
    );
}

#[test]
fn the_error_names_the_unreadable_file() {
    let authority = authority();
    let leaf = issue(&authority, "n1");
    let part = |leaf: &Pem| {
        let refused = read(&authority, leaf, NOW).unwrap_err();
        let (CredentialsError::Unreadable { part, .. } | CredentialsError::TooMany { part }) =
            refused
        else {
            panic!("{refused}");
        };
        part
    };
    let nonsense = "nonsense".to_owned();
    assert_eq!(
        part(&Pem {
            certificate: nonsense.clone(),
            ..leaf.clone()
        }),
        Part::Certificate
    );
    assert_eq!(
        part(&Pem {
            key: nonsense,
            ..leaf.clone()
        }),
        Part::Key
    );
    let many = leaf.certificate.repeat(17);
    assert_eq!(
        part(&Pem {
            certificate: many,
            ..leaf
        }),
        Part::Certificate
    );
}

#[test]
fn secrets_outlive_a_restart_and_differ_by_purpose_and_key() {
    let authority = authority();
    let leaf = issue(&authority, "n1");
    let credentials = read(&authority, &leaf, NOW).unwrap();
    let restarted = read(&authority, &leaf, NOW + 5).unwrap();
    assert_eq!(credentials.secret(b"a"), restarted.secret(b"a"));
    assert_ne!(credentials.secret(b"a"), credentials.secret(b"b"));
    let other = read(&authority, &issue(&authority, "n1"), NOW).unwrap();
    assert_ne!(credentials.secret(b"a"), other.secret(b"a"));
}
