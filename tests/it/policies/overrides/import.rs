//! Imports of address lists, CSV and JSON that no node has written.

use std::fs;

use serde_json::json;

use super::{assert_says, check, listed, overrides, start_with};
use crate::harness::Dev;

const POLICIES: &str = "[[limit]]\nname = 'per-user'\nkey = ['user']\nlimit = 3\nwindow = '1h'\n";

fn import(dev: &Dev, content: impl AsRef<[u8]>, options: &str) -> Result<String, String> {
    let file = dev.folder.join("import");
    fs::write(&file, content).unwrap();
    overrides(dev, 0, &format!("import {} {options}", file.display()))
}

#[test]
fn a_list_sets_a_limit_and_says_what_it_replaces() {
    let dev = start_with(1, &POLICIES.replace("user", "ip"));
    let options = "--limit per-ip --value 500";
    import(&dev, "192.0.2.1\n2001:db8::1\n", options).unwrap();
    for ip in ["192.0.2.1", "2001:db8::1"] {
        assert_eq!(check(&dev, 0, &json!({"ip": ip})).limit()["limit"], 500);
    }
    let file = dev.folder.join("import");
    let again = format!(
        "overrides import {} {options} --for 1h --replace",
        file.display()
    );
    assert_says(
        &dev,
        &again,
        &["line 1: this replaces", "and 1 more like it"],
    );
}

#[test]
fn lists_and_tables_apply() {
    let dev = start_with(1, POLICIES);
    for (content, options, (name, value), limit) in [
        (
            "# list\r\n192.0.2.0/25 ; x\r\n",
            "--for 1d",
            ("ip", "192.0.2.99"),
            0,
        ),
        (
            "{\"cidr\":\"198.51.100.0/24\"}\n{\"type\":\"metadata\"}",
            "",
            ("ip", "198.51.100.9"),
            0,
        ),
        (
            "IP Address,Country,Reason\n203.0.113.9,XX,spam\n",
            "--ignore country",
            ("ip", "203.0.113.9"),
            0,
        ),
        ("user,limit\nann,500\n", "", ("user", "ann"), 500),
        (
            "\u{feff}Customers\n\nUser;Value\n\"bo\" ;1 000\n;\n",
            "",
            ("user", "bo"),
            1_000,
        ),
        (
            "user\ncy\n",
            "--limit default/per-user --value 7",
            ("user", "cy"),
            7,
        ),
        ("user\neve\n", "--block", ("user", "eve"), 0),
        (
            r#"{"id": 17, "limit": "per-user", "attributes": {"user": "di"}, "value": "900"}"#,
            "",
            ("user", "di"),
            900,
        ),
    ] {
        assert_eq!(
            import(&dev, content, options).unwrap(),
            "imported 1, skipped 0 expired\n"
        );
        assert_eq!(
            check(&dev, 0, &json!({name: value})).limit()["limit"],
            limit,
            "{content}"
        );
    }
    let utf16 = "\u{feff}user\tvalue\r\njosé\t8\r\n".encode_utf16();
    import(&dev, Vec::from_iter(utf16.flat_map(u16::to_le_bytes)), "").unwrap();
    assert_eq!(check(&dev, 0, &json!({"user": "josé"})).limit()["limit"], 8);
}

#[test]
fn a_row_that_is_not_imported_fails_the_import() {
    let dev = start_with(1, POLICIES);
    for (content, cause) in [
        ("192.0.2.1\n192.0.2.256\n", "line 2: expected an address"),
        ("ip,country\n192.0.2.1,XX\n", "the column `country`"),
        ("user\nann\n", "pass --block"),
        ("user,limit\nann,5\n,6\n", "line 3: `user` is empty"),
        ("user,limit\nann,1.000\n", "a whole number"),
        ("user,limit\nann,5\nTotal,5\n", "a row of totals"),
        ("<html>", "CSV whose header"),
        (
            r#"{"block": true, "attributes": {"user": "a"}, "expires_at_ms": 2000000000}"#,
            "like seconds",
        ),
        (
            r#"{"block": true, "attributes": {"user": "a", "user": "b"}}"#,
            "given twice",
        ),
        (
            r#"{"id": 17, "limit": "typo", "value": 1}"#,
            "no limit `typo`",
        ),
    ] {
        let error = import(&dev, content, "").unwrap_err();
        assert!(error.contains(cause), "{content}: {error}");
    }
    assert_eq!(listed(&dev, 0), Some(json!([])));
    let blocks = (0..256).map(|it| json!({"block": true, "attributes": {format!("a{it}"): "x"}}));
    import(&dev, json!(Vec::from_iter(blocks)).to_string(), "").unwrap();
    let exported = json!({"id": "0123456789abcdef", "set_at_ms": 1, "block": true, "attributes": {"user": "a"}});
    assert!(
        import(&dev, exported.to_string(), "")
            .unwrap_err()
            .contains("too many combinations")
    );
}
