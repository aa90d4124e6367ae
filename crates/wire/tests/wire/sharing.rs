//! The requests for tenants and pauses keep their bytes, and a truncated one is rejected.

use std::num::NonZeroU32;

use tollgate_limit::{KeyHash, Nanos, Tenant, UseCorrection};
use tollgate_wire::peer::{Request, put_request, read_request};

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
            Request::Tenants([None, Some(TENANT)].into()),
            &[22, 0, 2, 0, 1, 9, 3][..],
        ),
        (Request::CorrectUse(correction), &[22, 1, 1, 2, 9, 3, 7]),
        (
            Request::Pause {
                key: KEY,
                length: Nanos::new(5),
            },
            &[22, 2, 1, 2, 5],
        ),
    ] {
        let mut body = Vec::new();
        put_request(&mut body, &request).unwrap();
        assert_eq!(body, bytes);
        assert_eq!(request.version(), 4);
        assert_eq!(read_request(&mut &*bytes), Ok(request));
        for length in 2..bytes.len() {
            read_request(&mut &bytes[..length]).unwrap_err();
        }
    }
}

#[test]
fn a_zero_weight_too_many_tenants_and_trailing_bytes_are_malformed() {
    let too_many = [&[22, 0, 65][..], &[0; 65]].concat();
    for mut bytes in [&[22, 0, 1, 1, 9, 0][..], &too_many, &[22, 2, 1, 2, 5, 0]] {
        read_request(&mut bytes).unwrap_err();
    }
}
