//! Chooses a node's data directory, so that a move between flags and a `node.toml` keeps its state.

use std::{env, path::PathBuf};

use super::raw::RawNode;
use crate::{DEFAULTS, DataDir, NodeOverrides, source::Source};

/// The directory beside the `node.toml` of an embedded node, and of any node of 0.10.0.
const BESIDE_FILE: &str = "data";

pub(super) fn choose(
    source: &Source,
    raw: &RawNode,
    overrides: &NodeOverrides,
    is_embedded: bool,
) -> Option<PathBuf> {
    let has_file = overrides.config.is_some();
    if is_embedded && !has_file {
        return None;
    }
    let in_file = || raw.data_dir.as_deref().map(|path| source.resolve(path));
    if let Some(named) = overrides.data_dir.clone().or_else(in_file) {
        return Some(named);
    }
    let beside_file = source.resolve(BESIDE_FILE);
    if is_embedded {
        return Some(beside_file);
    }
    let of_systemd = env::var_os("STATE_DIRECTORY").filter(|paths| !paths.is_empty());
    let of_systemd = of_systemd.and_then(|paths| env::split_paths(&paths).next());
    let default = of_systemd.unwrap_or_else(|| source.resolve(DEFAULTS.data_dir));
    let of_flags = PathBuf::from(DEFAULTS.data_dir);
    let candidates = match has_file {
        true => [&beside_file, &default, &of_flags],
        false => [&of_flags, &default, &beside_file],
    };
    let used = candidates.into_iter().find(|path| DataDir::was_used(path));
    // It may be a volume that is still empty.
    let prepared = Some(&beside_file).filter(|path| has_file && path.is_dir());
    Some(used.or(prepared).unwrap_or(&default).clone())
}
