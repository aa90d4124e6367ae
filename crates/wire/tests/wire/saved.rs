//! The exact bytes of saved records and of the recovery status.

use std::borrow::Cow;

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::{
    identity::BootId,
    replica::saved::{Departure, Manifest, Progress, Record, SavedMember, Status, Timestamp},
};

fn departures() -> Vec<Departure> {
    vec![Departure {
        boot: BootId(5),
        saved_before_ms: 6,
        effective_at_ms: 7,
        lost_with: vec![BootId(8)],
    }]
}

#[test]
fn a_status_has_fixed_bytes_and_no_valid_prefix() {
    let status = Status {
        boot: BootId(9),
        progress: Progress::Unavailable,
        is_incomplete: true,
        departures: departures(),
    };
    let mut bytes = Vec::new();
    status.put(&mut bytes).unwrap();
    assert_eq!(bytes, [9, 2, 1, 1, 5, 6, 7, 1, 8]);
    assert_eq!(Status::read(&bytes), Ok(status));
    assert!((0..bytes.len()).all(|end| Status::read(&bytes[..end]).is_err()));
}

#[test]
fn records_have_fixed_bytes() {
    let at = Timestamp {
        log: Nanos::new(20),
        unix: Nanos::new(30),
    };
    let member = SavedMember {
        node: NodeId::new("n").unwrap(),
        boot: BootId(8),
        weight: 3,
    };
    let manifest = Manifest {
        boot: BootId(5),
        saved_at_ms: 6,
        members: vec![member],
    };
    for (record, expected) in [
        (Record::Series(Cow::Borrowed(&[])), &[20, 30, 0, 0][..]),
        (Record::Forget(Cow::Owned(SlotSet::new())), &[20, 30, 1, 0]),
        (
            Record::Manifest(Cow::Owned(manifest)),
            &[20, 30, 2, 5, 6, 1, 1, b'n', 8, 3],
        ),
        (
            Record::Departures(departures().into()),
            &[20, 30, 3, 1, 5, 6, 7, 1, 8],
        ),
    ] {
        let mut bytes = Vec::new();
        record.put(&mut bytes, at).unwrap();
        assert_eq!(bytes, expected);
        assert_eq!(Record::take(&mut &*bytes), Ok((at, record)));
    }
}
