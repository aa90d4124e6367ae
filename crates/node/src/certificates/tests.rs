//! Tests of issuing certificates.

use std::assert_matches;

use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, pem::PemObject as _};
use tollgate_cluster::{ClusterName, Role};
use tollgate_limit::NodeId;
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

use super::{AUTHORITY_SPAN, Authority, IssueError, LEAF_SPAN, Pem, Validity};
use crate::credentials::{CredentialPem, Credentials, Holder, role_of};

const NOW: u64 = 1_800_000_000;

fn authority() -> Authority {
    let cluster = ClusterName::new("prod").unwrap();
    Authority::new(&cluster, Validity::new(NOW, AUTHORITY_SPAN)).unwrap()
}

fn leaf() -> Validity {
    Validity::new(NOW, LEAF_SPAN)
}

fn der(pem: &Pem) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.certificate.as_bytes()).unwrap()
}

fn dns_names(pem: &Pem) -> Vec<String> {
    let der = der(pem);
    let (_, parsed) = X509Certificate::from_der(&der).unwrap();
    let names = &parsed
        .subject_alternative_name()
        .unwrap()
        .unwrap()
        .value
        .general_names;
    let dns = names.iter().filter_map(|name| {
        let GeneralName::DNSName(name) = name else {
            return None;
        };
        Some((*name).to_owned())
    });
    dns.collect()
}

#[test]
fn certificates_carry_their_role() {
    let authority = authority();
    let node = NodeId::new("n1").unwrap();
    let issued = authority.issue_node(&node, leaf()).unwrap();
    let (cluster, role) = role_of(&[der(&issued)]).unwrap();
    assert_eq!((cluster.as_str(), role), ("prod", Role::Node(node)));
    let issued = authority.issue_client("billing", leaf()).unwrap();
    let (_, role) = role_of(&[der(&issued)]).unwrap();
    assert_eq!(role, Role::Client("billing".to_owned()));
}

#[test]
fn the_adjust_right_is_granted_only_on_request_and_only_for_the_same_cluster() {
    let authority = authority();
    let granted = der(&authority.issue_adjusting_client("billing", leaf()).unwrap());
    assert!(tollgate_tls::has_adjust_right(&granted));
    let (_, role) = role_of(&[granted]).unwrap();
    assert_eq!(role, Role::Client("billing".to_owned()));

    let foreign = "tollgate://staging/right/adjust".to_owned();
    for issued in [
        authority.issue_client("adjust", leaf()),
        authority.issue_node(&NodeId::new("n1").unwrap(), leaf()),
        authority.issue_client_with("billing", Some(foreign), leaf()),
    ] {
        assert!(!tollgate_tls::has_adjust_right(&der(&issued.unwrap())));
    }
}

#[test]
fn certificates_contain_only_valid_dns_names() {
    let authority = authority();
    let names = |node: &str| {
        let node = NodeId::new(node).unwrap();
        dns_names(&authority.issue_node(&node, leaf()).unwrap())
    };
    assert_eq!(names("n1.eu"), ["n1.eu", "prod"]);
    assert_eq!(names("prod"), ["prod"]);
    for illegal in ["n_1", "-n", "n-", "a..b", "10.0.0.1"] {
        assert_eq!(names(illegal), ["prod"], "{illegal}");
    }
}

#[test]
fn a_client_certificate_is_not_valid_for_a_server() {
    let issued = authority().issue_client("billing", leaf()).unwrap();
    let der = der(&issued);
    let (_, parsed) = X509Certificate::from_der(&der).unwrap();
    let usage = parsed.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.client_auth && !usage.server_auth);
}

#[test]
fn the_validity_is_backdated_and_ends_as_requested() {
    let issued = authority().issue_client("billing", leaf()).unwrap();
    let der = der(&issued);
    let (_, parsed) = X509Certificate::from_der(&der).unwrap();
    let validity = parsed.validity();
    assert_eq!(
        validity.not_before.timestamp(),
        i64::try_from(NOW).unwrap() - 300
    );
    let end = NOW + LEAF_SPAN.as_secs();
    assert_eq!(validity.not_after.timestamp(), i64::try_from(end).unwrap());
    let endless = Validity::new(u64::MAX, AUTHORITY_SPAN);
    authority().issue_client("billing", endless).unwrap();
}

#[test]
fn all_certificates_of_a_name_have_one_length() {
    let authority = authority();
    let node = NodeId::new("n1").unwrap();
    let length = || der(&authority.issue_node(&node, leaf()).unwrap()).len();
    let first = length();
    assert!((0..20).all(|_| length() == first));
}

#[test]
fn a_ca_round_trips_through_pem() {
    let pem = authority().pem();
    let again = Authority::from_pem(&pem).unwrap();
    assert_eq!(again.cluster().as_str(), "prod");
    assert_eq!(again.pem(), pem);
    let other = authority().pem();
    let mixed = Pem {
        key: other.key,
        ..pem.clone()
    };
    assert_eq!(
        Authority::from_pem(&mixed).unwrap_err(),
        IssueError::AuthorityMismatch
    );
    let no_key = Pem {
        key: "nonsense".to_owned(),
        ..pem.clone()
    };
    assert_matches!(
        Authority::from_pem(&no_key),
        Err(IssueError::AuthorityKey(_))
    );
    let no_certificate = Pem {
        certificate: "nonsense".to_owned(),
        ..pem
    };
    let refused = Authority::from_pem(&no_certificate);
    assert_matches!(refused, Err(IssueError::AuthorityCertificate(_)));
    let leaf = authority().issue_client("billing", leaf()).unwrap();
    assert_matches!(
        Authority::from_pem(&leaf),
        Err(IssueError::AuthorityCertificate(_))
    );
}

#[test]
fn a_client_name_must_be_valid() {
    for illegal in ["", "a/b", "ä", &"a".repeat(65)] {
        let refused = authority().issue_client(illegal, leaf());
        assert_eq!(refused.unwrap_err(), IssueError::ClientName);
    }
}

#[test]
fn debug_output_omits_the_key() {
    let pem = authority().pem();
    assert!(!format!("{pem:?}").contains("PRIVATE"));
}

fn pkcs8_version(pem: &Pem) -> u8 {
    let der = PrivatePkcs8KeyDer::from_pem_slice(pem.key.as_bytes()).unwrap();
    der.secret_pkcs8_der()[4] + 1
}

#[test]
fn new_keys_are_pkcs8_version_1() {
    let authority = authority();
    let client = authority.issue_client("billing", leaf()).unwrap();
    assert_eq!(pkcs8_version(&authority.pem()), 1);
    assert_eq!(pkcs8_version(&client), 1);
}

/// The fixtures are throwaway keys from `tollgate certs` 0.1.0.
#[test]
fn version_2_keys_still_load_and_issue() {
    let ca = Pem {
        certificate: include_str!("fixtures/0.1.0/authority.pem").to_owned(),
        key: include_str!("fixtures/0.1.0/authority.key").to_owned(),
    };
    let old = Pem {
        certificate: include_str!("fixtures/0.1.0/n1.pem").to_owned(),
        key: include_str!("fixtures/0.1.0/n1.key").to_owned(),
    };
    assert_eq!([&ca, &old].map(pkcs8_version), [2, 2]);
    let authority = Authority::from_pem(&ca).unwrap();
    let holder = Holder {
        cluster: authority.cluster(),
        node: &NodeId::new("n1").unwrap(),
        unix_seconds: NOW,
    };
    let new = authority.issue_node(holder.node, leaf()).unwrap();
    for pem in [old, new] {
        let files = CredentialPem {
            authority: &ca.certificate,
            certificate: &pem.certificate,
            key: &pem.key,
        };
        Credentials::from_pem(&files, &holder).unwrap();
    }
}
