//! The exact bytes of saved records and of the recovery status.

use std::{assert_matches, borrow::Cow};

use tollgate_limit::{
    Cost, CounterKind, CounterRequest, KeyHash, LimitId, Mode, Nanos, NodeId, SlotSet,
};
use tollgate_store::{Store, StoreConfig};
use tollgate_wire::{
    identity::BootId,
    limit_ids,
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

#[test]
fn a_limit_id_follows_its_batch_as_an_empty_batch() {
    let bytes = [20, 30, 0, 1, 0, 2, 3, 4, 5, 6, 7, 0, 0, 77, 0, 0];
    for (bytes, limit) in [(&bytes[..], 77), (&bytes[..12], 0)] {
        let (at, record) = Record::take(&mut &*bytes).unwrap();
        assert_matches!(&record, Record::Series(batch) if batch[0].key.limit() == LimitId(limit));
        let mut encoded = Vec::new();
        record.put(&mut encoded, at).unwrap();
        assert_eq!(encoded, bytes);
    }
    let (_, as_older_releases_read_it) = Record::take(&mut &bytes[12..]).unwrap();
    assert_eq!(
        as_older_releases_read_it,
        Record::Series(Cow::Borrowed(&[]))
    );
}

/// The record has 3 units of a window of two slices and 2 ms, which were charged in the middle of their slice.
#[test]
fn the_hints_of_a_window_follow_its_batch_as_one_more_series() {
    let window = [0, 0, 0, 5, 252, 128, 132, 30, 0, 2, 1];
    let counts = [
        3, 4, 5, 6, 252, 32, 161, 7, 0, 1, 5, 252, 32, 161, 7, 0, 3, 3, 0, 0,
    ];
    let hints = [
        &[1, 2, 3, 4, 253][..],
        &[255; 8],
        &[0, 0, 1, 0, 0, 1, 252, 5, 0, 64, 128],
    ]
    .concat();
    let with_hints = [&[20, 30, 0, 2][..], &window, &counts, &hints].concat();
    let of_0_10_0 = [&[20, 30, 0, 1][..], &window, &counts].concat();
    let read_and_write = |bytes: &[u8]| {
        let (at, record) = Record::take(&mut &*bytes).unwrap();
        let Record::Series(batch) = &record else {
            panic!("not a batch")
        };
        let [series] = &batch[..] else {
            panic!("not one series")
        };
        let CounterKind::Charges(algorithm) = series.counter else {
            panic!("not a window")
        };
        let store = Store::new(&StoreConfig::default());
        store.merge(Nanos::new(series.clock), series);
        let used = [2_499_999, 2_500_000].map(|now| {
            store
                .read(Nanos::new(now), series.key, &algorithm.into())
                .map(|it| it.used)
        });
        assert_eq!(used, [Some(3), None]);
        let mut encoded = Vec::new();
        record.put(&mut encoded, at).unwrap();
        encoded
    };
    assert_eq!(read_and_write(&with_hints), with_hints);
    read_and_write(&of_0_10_0);
}

#[test]
fn limit_ids_have_fixed_numbers_and_bytes() {
    assert_eq!(
        LimitId::configured("api", "per-key"),
        LimitId(3_860_363_373)
    );
    let ids = [
        LimitId::INLINE,
        LimitId::INLINE,
        LimitId::ENVOY,
        LimitId::REDIS,
        LimitId::USED_RECEIPTS,
    ];
    let mut bytes = Vec::new();
    limit_ids::put(&mut bytes, ids.into_iter());
    assert_eq!(bytes, [5, 2, 0, 1, 7, 5]);
    assert_eq!(limit_ids::take(5, &mut &*bytes).unwrap(), ids);
    assert!(limit_ids::take(5, &mut &bytes[..5]).is_err());
}

/// The record has one receipt of slot 0, whose fingerprint is 3, and which expires in ten ticks.
#[test]
fn packed_receipts_stay_readable() {
    let rule = [0, 0, 1, 253, 0, 176, 142, 240, 27, 0, 0, 0, 1, 0];
    let series = [
        &[0, 0, 253][..],
        &[255; 8],
        &[0, 0, 1, 1, 0, 1, 251, 10, 12],
    ]
    .concat();
    let bytes = [&[0, 30, 0, 1, 0][..], &rule, &series].concat();
    let Ok((_, Record::Series(batch))) = Record::take(&mut &*bytes) else {
        panic!("not a batch");
    };
    let CounterKind::Charges(algorithm) = batch[0].counter else {
        panic!("not a claim");
    };
    let store = Store::new(&StoreConfig::default());
    store.merge(Nanos::ZERO, &batch[0]);
    let claim = CounterRequest {
        key: KeyHash::from_halves(9, 3 << 24),
        rule: algorithm.into(),
        cost: Cost::ONE,
    };
    let is_unused = |millis| {
        store
            .decide(Nanos::from_millis(millis), &claim, Mode::Peek)
            .is_allowed()
    };
    assert_eq!([39_999, 40_000].map(is_unused), [false, true]);
}
