//! The messages of peer version 4 keep their bytes, and a truncated one is rejected.

use std::num::NonZeroU32;

use tollgate_limit::{KeyHash, Nanos, Tenant, TenantShare, UseCorrection};
use tollgate_wire::peer::{
    Inspection, is_unknown_request,
    sharing::{SharingRequest, TenantName, TenantReport},
};

const KEY: KeyHash = KeyHash::from_halves(1, 2);
pub(crate) const TENANT: Tenant = Tenant {
    id: 9,
    weight: NonZeroU32::new(3).unwrap(),
};

#[test]
fn requests_keep_their_bytes() {
    let correction = UseCorrection {
        key: KEY,
        tenant: TENANT,
        units: -4,
    };
    for (request, bytes) in [
        (
            SharingRequest::Tenants([None, Some(TENANT)].into()),
            &[22, 0, 2, 0, 1, 9, 3][..],
        ),
        (
            SharingRequest::CorrectUse(correction),
            &[22, 1, 1, 2, 9, 3, 7],
        ),
        (
            SharingRequest::Pause {
                key: KEY,
                length: Nanos::new(5),
            },
            &[22, 2, 1, 2, 5],
        ),
    ] {
        let mut body = Vec::new();
        request.put(&mut body).unwrap();
        assert_eq!(body, bytes);
        assert!(is_unknown_request(bytes));
        assert_eq!(SharingRequest::take(&mut &*bytes), Ok(Some(request)));
        for length in 2..bytes.len() {
            SharingRequest::take(&mut &bytes[..length]).unwrap_err();
        }
    }
}

#[test]
fn a_zero_weight_too_many_tenants_and_trailing_bytes_are_malformed() {
    let too_many = [&[22, 0, 65][..], &[0; 65]].concat();
    for mut bytes in [&[22, 0, 1, 1, 9, 0][..], &too_many, &[22, 2, 1, 2, 5, 0]] {
        SharingRequest::take(&mut bytes).unwrap_err();
    }
}

#[test]
fn the_report_of_tenants_keeps_its_bytes() {
    let [policy, limit, key_text, tenant_text] = ["p", "l", "", "t"].map(str::to_owned);
    let report = TenantReport {
        shares: vec![TenantShare {
            key: KEY,
            tenant: TENANT,
            millionths: 7,
        }],
        names: vec![TenantName {
            key: KEY,
            tenant: TENANT,
            policy,
            limit,
            key_text,
            tenant_text,
        }],
    };
    for (message, bytes) in [
        (Inspection::ReportTenants, &[23, 0][..]),
        (
            Inspection::Tenants(report),
            &[
                23, 1, 1, 1, 2, 9, 3, 7, 1, 1, 2, 9, 3, 1, b'p', 1, b'l', 0, 1, b't',
            ],
        ),
    ] {
        let mut body = Vec::new();
        message.put(&mut body).unwrap();
        assert_eq!(body, bytes);
        assert_eq!(Inspection::read(bytes), Ok(Some(message)));
    }
}
