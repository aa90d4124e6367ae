//! The exact bytes of the operator state's messages and saved blocks.

use std::sync::Arc;

use tollgate_limit::{Override, OverrideAttribute, OverrideId, TierNumber};
use tollgate_wire::peer::{
    Request, StateEntry, StateMessage, StateValue, StateVersion, read_request,
};

use crate::samples::{hex, unhex};

const ENTRIES: &str = "03 \
    00 05 026e31 00 01 01 \
    fb2c01 05 026e31 07 00 \
    fb2d01 05 026e31 07 02 010170 01016c 0109 04 0108 016e 01 016b 0176 01";

fn entries() -> Vec<Arc<StateEntry>> {
    let mut value = Override::new(OverrideId::new(301));
    (value.policy, value.limit) = (Some("p".to_owned()), Some("l".to_owned()));
    (value.value, value.note) = (TierNumber::Units(9), "n".to_owned());
    (value.set_at_ms, value.expires_at_ms) = (4, Some(8));
    value.attributes = vec![OverrideAttribute::new("k".into(), "v".into(), true)];
    let entry = |id, boot, value| {
        let version = StateVersion::new(5, "n1".to_owned(), boot);
        Arc::new(StateEntry::new(id, version, value))
    };
    vec![
        entry(0, 0, StateValue::Switch(true)),
        entry(300, 7, StateValue::Tombstone),
        entry(301, 7, StateValue::Override(Arc::new(value))),
    ]
}

#[test]
fn each_message_has_its_bytes_and_rejects_any_other_length() {
    for (message, expected) in [
        (StateMessage::Digest(9), "0c 00 09".to_owned()),
        (StateMessage::Pull(vec![0, 9]), "0c 01 02 00 09".to_owned()),
        (StateMessage::Entries(entries()), format!("0c 02 {ENTRIES}")),
        (StateMessage::End, "0c 03".to_owned()),
    ] {
        let mut body = Vec::new();
        message.put(&mut body).unwrap();
        assert_eq!(hex(&body), hex(&unhex(&expected)));
        assert_eq!(StateMessage::read(&body), Ok(Some(message.clone())));
        assert_eq!(
            read_request(&mut &*body),
            Ok(Request::OperatorState(message))
        );
        assert!((1..body.len()).all(|end| StateMessage::read(&body[..end]).is_err()));
        body.push(0);
        assert!(StateMessage::read(&body).is_err());
    }
    assert_eq!(StateMessage::read(&[5]), Ok(None));
    let tombstone_of_a_switch = unhex("0c 02 01 00 05 026e31 07 00");
    assert!(StateMessage::read(&tombstone_of_a_switch).is_err());
}

#[test]
fn a_saved_block_has_its_bytes_and_its_format() {
    let block = unhex(&format!("01 {ENTRIES}"));
    assert_eq!(StateEntry::to_block(&entries()).unwrap(), block);
    assert_eq!(StateEntry::from_block(&block), Ok(entries()));
    assert!(StateEntry::from_block(&unhex(&format!("02 {ENTRIES}"))).is_err());
}
