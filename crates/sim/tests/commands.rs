//! The simulator's command line.
#![allow(clippy::unwrap_used, reason = "test code")]

use std::process::Command;

fn simulate(arguments: &str) -> String {
    let mut command = Command::new(std::env::var_os("CARGO_BIN_EXE_tollgate-sim").unwrap());
    let output = command.args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_range_of_one_seed_is_that_seed() {
    let expected = simulate("--seed 7");
    assert!(expected.contains("1 seeds"), "{expected}");
    assert_eq!(simulate("--first 7 --seeds 1"), expected);
}

#[test]
fn a_share_of_the_nodes_can_be_killed() {
    assert!(simulate("--nodes 5 --kill 20").contains("1 crashed at once"));
}
