//! The files of the overrides are damaged or removed.

use std::{fs, path::PathBuf};

use serde_json::json;

use super::{PATIENCE, command, listed, set, start, until_listed};
use crate::harness::{Dev, until};

fn file_with_extension(dev: &Dev, extension: &str) -> PathBuf {
    let files = fs::read_dir(dev.folder.join("n1/state/operator")).unwrap();
    let mut paths = files.map(|it| it.unwrap().path());
    paths
        .find(|path| path.extension().is_some_and(|it| it == extension))
        .unwrap()
}

#[test]
fn damage_is_reported_until_the_damaged_file_is_deleted() {
    let mut dev = start(1);
    set(&dev, 0, "block user=a");
    dev.stop(0);
    fs::write(file_with_extension(&dev, "redb"), "").unwrap();
    let damaged = |dev: &Dev| dev.node(0).metric("tollgate_persistence_damaged ");
    for _ in 0..2 {
        dev.restart(0);
        until("it is ready", PATIENCE, || listed(&dev, 0));
        assert_eq!(damaged(&dev), 1);
        assert!(command(&dev, "status").contains("the saved overrides were damaged"));
        dev.stop(0);
    }
    fs::remove_file(file_with_extension(&dev, "damaged")).unwrap();
    dev.restart(0);
    until("it is ready", PATIENCE, || listed(&dev, 0));
    assert_eq!(damaged(&dev), 0);
}

#[test]
fn removed_files_are_written_again() {
    let mut dev = start(1);
    let block = set(&dev, 0, "block user=a");
    fs::remove_dir_all(dev.folder.join("n1/state/operator")).unwrap();
    dev.stop(0);
    dev.restart(0);
    until_listed(&dev, &json!([block]));
}
