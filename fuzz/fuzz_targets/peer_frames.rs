//! Whatever the peer decoders accept survives a round trip, and a store can compute with it.
#![no_main]

use std::{fmt::Debug, sync::LazyLock};

use tollgate_limit::{Cost, CounterKind, CounterRequest, KeyHash, Mode, Nanos, Rule, Series};
use tollgate_store::{Store, StoreConfig};
use tollgate_wire::{
    CodecError, decode_gossip,
    detour::Relayed,
    encode_gossip,
    frame::{self, MAX_PEER_FRAME},
    identity::Identity,
    peer::{self, Request},
    replica::{
        self, Delivery,
        tokens::{TokenDelivery, TokenOrder},
    },
};

const NOW: Nanos = Nanos::from_millis(1 << 38);
static STORE: LazyLock<Store> = LazyLock::new(|| Store::new(&StoreConfig::default()));

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    // Mutations rarely keep a length field right, so the input is also read as a bare body.
    decode(input);
    let mut input = input;
    while let Ok(Some((frame, length))) = frame::split(input, MAX_PEER_FRAME) {
        decode(frame.body);
        input = &input[length..];
    }
});

fn decode(body: &[u8]) {
    if let Ok(relayed) = Relayed::read(body) {
        assert!(body.ends_with(relayed.packet));
    }
    let mut rest = body;
    if peer::read_request(&mut rest).is_ok() {
        assert!(!peer::is_unknown_request(body));
        while peer::read_peer_request(&mut rest).is_ok() {}
    }
    let mut rest = body;
    if peer::read_reply(&mut rest).is_ok() {
        while peer::read_verdict(&mut rest).is_ok() {}
    }
    round_trip(body, |mut it| peer::read_reply(&mut it), peer::put_reply);
    round_trip(body, replica::read_order, replica::put_order);
    round_trip(body, TokenOrder::read, |out, order| order.put(out));
    round_trip(body, TokenDelivery::read, |out, delivery| delivery.put(out));
    round_trip(
        body,
        |it| decode_gossip::<Identity>(it),
        |out, it| encode_gossip(it, out),
    );
    let request = round_trip(
        body,
        |mut it| peer::read_request(&mut it),
        peer::put_request,
    );
    if let Some(Request::Shape { number, rule }) = request {
        assert_eq!(peer::shape_number(body), Some(number));
        decide(KeyHash::from_halves(1, 2), rule);
    }
    if let Some(Delivery::Batch(batch)) =
        round_trip(body, replica::read_delivery, replica::put_delivery)
    {
        merge(&batch);
    }
}

fn round_trip<T: Debug + PartialEq>(
    body: &[u8],
    read: impl Fn(&[u8]) -> Result<T, CodecError>,
    put: impl Fn(&mut Vec<u8>, &T) -> Result<(), CodecError>,
) -> Option<T> {
    let message = read(body).ok()?;
    let mut encoded = Vec::new();
    assert_eq!(put(&mut encoded, &message), Ok(()), "{message:?}");
    assert_eq!(read(&encoded).as_ref(), Ok(&message));
    Some(message)
}

fn merge(batch: &[Series]) {
    for series in batch {
        STORE.merge(NOW, series);
    }
    for series in batch {
        if let CounterKind::Charges(algorithm) = series.counter {
            decide(series.key, Rule::new(algorithm));
        }
        STORE.remove(series.key);
    }
}

fn decide(key: KeyHash, rule: Rule) {
    let cost = Cost::ONE;
    let verdict = STORE.decide(NOW, &CounterRequest { key, rule, cost }, Mode::Consume);
    assert!(verdict.remaining <= rule.capacity());
    STORE.remove(key);
}
