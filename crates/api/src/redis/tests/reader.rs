//! The command reader, against an independent encoder and arbitrary input.

use proptest::{collection::vec, prelude::*};
use redis_protocol::resp2::{encode::encode, types::OwnedFrame};

use crate::redis::reader::{MAX_ARGUMENTS, MAX_COMMAND_BYTES, ProtocolError, parse_command};

proptest! {
    #[test]
    fn a_command_is_incomplete_until_its_last_byte(words in vec(vec(any::<u8>(), 0..12), 0..8)) {
        let frame = OwnedFrame::Array(words.iter().cloned().map(OwnedFrame::BulkString).collect());
        let mut input = [0; 256];
        let length = encode(&mut input, &frame, false).unwrap();
        for cut in 0..length {
            prop_assert_eq!(parse_command(&input[..cut]), Ok(None));
        }
        let arguments = words.iter().map(Vec::as_slice).collect();
        prop_assert_eq!(parse_command(&input), Ok(Some((arguments, length))));
    }

    #[test]
    fn more_input_never_changes_a_result(input in "\\*[0-3]\r\n(\\$[0-2]\r\n|[-$*a19]|\r\n){0,12}") {
        let input = input.as_bytes();
        for cut in 0..input.len() {
            let early = parse_command(&input[..cut]);
            prop_assert!(early == Ok(None) || early == parse_command(input));
        }
    }
}

#[test]
fn the_bounds_are_exact() {
    let length = |input: String| parse_command(input.as_bytes()).map(|it| it.unwrap().1);
    let bulk = |bytes| format!("*1\r\n${bytes}\r\n{}\r\n", "x".repeat(bytes));
    assert_eq!(length(bulk(MAX_COMMAND_BYTES - 14)), Ok(MAX_COMMAND_BYTES));
    assert_eq!(
        length(bulk(MAX_COMMAND_BYTES - 13)),
        Err(ProtocolError::TooLarge)
    );
    for (count, error) in [
        (MAX_ARGUMENTS, None),
        (MAX_ARGUMENTS + 1, Some(ProtocolError::TooManyArguments)),
    ] {
        assert_eq!(
            length(format!("*{count}\r\n{}", "$0\r\n\r\n".repeat(count))).err(),
            error
        );
        assert_eq!(length("a ".repeat(count) + "\n").err(), error);
    }
}
