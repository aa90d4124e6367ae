//! The layout of member status, interim responses and zones.

use tollgate_limit::{Nanos, NodeId, SlotId};
use tollgate_wire::{
    CodecError, decode_gossip, encode_gossip,
    identity::{Identity, ZoneId},
    peer::{
        Absence, Loss, MemberStatus, Request, is_pending, put_pending, read_reply, read_request,
    },
    replica::{put_exclusive, read_delivery, read_exclusive},
};

use crate::samples::{hex, identity, unhex};

const STATUS: &str = "0b \
    026e31fbbbaafd0068e5cf8b010000000a000001fbb11d0100000000000000000000000000000001fbb01d0201010102feff \
    05302e332e30 010161 01 020102 01 \
    026e31fbbbaafd0068e5cf8b010000000a000001fbb11d0100000000000000000000000000000001fbb01d0201010102feff \
    01026e32 01026e33 01 026e31 fbbbaa fd0068e5cf8b010000 09 010080 \
    01 026e34 01 000a000001fbb11d 05 01fbbbaa 01";

fn status() -> MemberStatus {
    let node = |name| NodeId::new(name).unwrap();
    let mut loss = Loss::new(&identity(), [SlotId::new(7)].into_iter().collect());
    loss.age = Nanos::new(9);
    let mut status = MemberStatus::new(identity());
    (status.release, status.zone) = ("0.3.0".to_owned(), Some("a".to_owned()));
    (status.issuer, status.trusted) = (1, vec![1, 2]);
    (status.missing, status.forgotten) = (vec![node("n2")], vec![node("n3")]);
    (status.joining, status.losses) = (vec![identity()], vec![loss]);
    let address = Some(identity().peer);
    status.absences = vec![Absence::new(node("n4"), address, Nanos::new(5))];
    (status.absences[0].boot, status.absences[0].is_in_majority) = (Some(identity().boot), true);
    status
}

fn bytes(status: &MemberStatus) -> Result<Vec<u8>, CodecError> {
    let mut body = Vec::new();
    status.put(&mut body).map(|()| body)
}

#[test]
fn a_status_keeps_its_layout() {
    assert_eq!(hex(&bytes(&status()).unwrap()), hex(&unhex(STATUS)));
    assert_eq!(
        read_request(&mut &*unhex(STATUS)),
        Ok(Request::Status(Box::new(status())))
    );
}

#[test]
fn a_truncated_or_padded_status_is_malformed() {
    let body = unhex(STATUS);
    for length in 1..body.len() {
        assert!(read_request(&mut &body[..length]).is_err(), "{length}");
    }
    read_request(&mut &*[&body[..], &[0]].concat()).unwrap_err();
}

#[test]
fn the_lists_and_texts_of_a_status_are_bounded() {
    let (mut long_list, mut long_text) = (status(), status());
    long_list.trusted = vec![1; MemberStatus::MAX_ENTRIES + 1];
    long_text.zone = Some("z".repeat(254));
    for status in [long_list, long_text] {
        assert_eq!(bytes(&status), Err(CodecError::TooLarge));
    }
}

#[test]
fn an_interim_response_is_not_a_final_response() {
    let mut body = Vec::new();
    put_pending(&mut body);
    assert_eq!(hex(&body), "09");
    assert!(is_pending(&body) && read_reply(&mut &*body).is_err());
}

#[test]
fn exclusive_slots_keep_their_layout() {
    let (slots, mut body) = ([SlotId::new(7)].into_iter().collect(), Vec::new());
    put_exclusive(&mut body, &slots).unwrap();
    assert_eq!(hex(&body), "04010080");
    assert_eq!(read_exclusive(&body), Ok(slots));
    assert!(read_delivery(&body).is_err() && read_exclusive(&body[1..]).is_err());
    assert!(read_exclusive(&[&body[..], &[0]].concat()).is_err());
}

#[test]
fn a_zone_travels_in_the_tail_of_an_identity() {
    let (mut identity, zone) = (identity(), ZoneId::new(0x0102));
    assert_eq!(identity.zone(), None);
    identity.set_zone(zone);
    assert_eq!(hex(&identity.tail), "01080201000000000000");
    let mut bytes = Vec::new();
    encode_gossip(&identity, &mut bytes).unwrap();
    let decoded = decode_gossip::<Identity>(&*bytes).unwrap();
    assert_eq!(decoded.zone(), Some(zone));
}
