//! What a development cluster reads from its logs.

use super::last_words;

#[test]
fn an_error_is_told_with_all_its_lines() {
    let log = "INFO the node starts\ntollgate: old\ntollgate: n1.toml:4:1: wrong\n 4 | x\n   | ^\n";
    assert_eq!(last_words(log), "n1.toml:4:1: wrong\n 4 | x\n   | ^");
    assert_eq!(last_words("first\nlast\n"), "last");
    assert_eq!(last_words(""), "nothing was logged");
}
