//! Policy tests: `tollgate backtest --expect`.

use super::{Files, TWO_POLICIES, formats::assert_rejected, json};
use crate::harness::assert_exit;

const POLICIES: &str = "[[limit]]\nname = 'one'\nkey = ['user']\ncost = 'n'\nlimit = 1\nwindow = '1h'\n\
                        [[limit]]\nname = 'ten'\nkey = ['user']\nlimit = 10\nwindow = '1h'\n";

#[test]
fn each_row_is_compared_with_its_decision() {
    for (row, code, words) in [
        ("ada,1,Refused", 0, "Rows tested: 1, failed: 0."),
        ("ada,1,refused by one", 0, "failed: 0"),
        ("ada,1,refused by default/one", 0, "failed: 0"),
        ("ada,1,refused by other/one", 2, "unknown expectation"),
        ("bob,1,admitted", 0, "failed: 0"),
        ("bob,x,invalid", 0, "failed: 0"),
        (
            "ada,1,admitted",
            1,
            "a.log: line 3: expected admitted, but it was refused by one",
        ),
        ("ada,1,refused by ten", 1, "but it was refused by one"),
        ("bob,1,refused", 1, "but it was admitted by one, ten"),
        (",1,refused", 1, "but no limit applied"),
        ("bob,x,admitted", 1, "but it is invalid"),
        ("ada,1,refused by two", 2, "line 3: unknown expectation"),
        ("ada,1,maybe", 2, "line 3: unknown expectation"),
        ("ada,1,", 2, "tested nothing"),
        ("ada,refused", 2, "unreadable row: line 3"),
    ] {
        // The row is tested last, because of its time.
        let files = Files::new(
            &format!("time,user,n,Expect\n\n9,{row}\n1,ada,1,\n"),
            POLICIES,
        );
        let command = "backtest --log a.log --policies policies.toml --expect";
        assert_exit(files.folder.path(), command, code, words);
    }
}

#[test]
fn the_column_is_an_attribute_unless_the_option_names_it() {
    let log = format!(
        "time,expect,n,result\n{}",
        "1,100-continue,1,admitted\n".repeat(30)
    );
    let files = Files::new(&log, &POLICIES.replace("user", "expect"));
    let command = "backtest --log a.log --policies policies.toml";
    let report = assert_exit(files.folder.path(), command, 0, "29 of 30 requests");
    assert!(report.contains("pass --expect"), "{report}");
    let rows = &json(&files.backtest(&["--json", "--expect", "result"]))["expectations"];
    assert_eq!([&rows["tested"], &rows["failed"]], [30, 29]);
    assert_eq!(rows["mismatches"].as_array().unwrap().len(), 20);
    assert_rejected(&files, &["--expect=other"], "missing field `other`");
    assert_rejected(
        &Files::new(&log, TWO_POLICIES),
        &["--expect=result"],
        "--policy",
    );
}
