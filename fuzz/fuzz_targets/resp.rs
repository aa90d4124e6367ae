//! The RESP reader keeps its bounds, and its result does not depend on how the input is split.
#![no_main]

// Included by path, because the rest of `tollgate-api` would multiply the build time.
#[path = "../../crates/api/src/redis/reader.rs"]
mod reader;

use reader::{MAX_ARGUMENTS, MAX_COMMAND_BYTES, parse_command};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut input = input;
    loop {
        match parse_command(input) {
            Ok(Some((arguments, length))) => {
                assert!(arguments.len() <= MAX_ARGUMENTS && length <= MAX_COMMAND_BYTES);
                for cut in [length / 2, length - 1] {
                    assert_eq!(parse_command(&input[..cut]), Ok(None));
                }
                assert_eq!(
                    parse_command(&input[..length]),
                    Ok(Some((arguments, length)))
                );
                input = &input[length..];
            }
            Ok(None) => return assert!(input.len() < MAX_COMMAND_BYTES),
            Err(error) => return assert!(!error.to_string().contains(char::is_control)),
        }
    }
});
