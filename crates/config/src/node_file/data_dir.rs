//! Chooses a node's data directory. With a `node.toml`, the choice does not depend on the working directory.

use std::{
    env,
    path::{Path, PathBuf},
};

use super::raw::RawNode;
use crate::{ConfigError, DEFAULTS, DataDir, NodeOverrides, source::Source};

/// The directory beside the `node.toml` of an embedded node, and of any node of 0.10.0.
const BESIDE_FILE: &str = "data";

pub(super) fn choose(
    source: &Source,
    raw: &RawNode,
    overrides: &NodeOverrides,
    is_embedded: bool,
) -> Result<Option<PathBuf>, ConfigError> {
    let has_file = overrides.config.is_some();
    if is_embedded && !has_file {
        return Ok(None);
    }
    let in_file = || raw.data_dir.as_deref().map(|path| source.resolve(path));
    if let Some(named) = overrides.data_dir.clone().or_else(in_file) {
        return Ok(Some(named));
    }
    let beside_file = source.resolve(BESIDE_FILE);
    if is_embedded {
        return Ok(Some(beside_file));
    }
    let of_systemd = env::var_os("STATE_DIRECTORY").filter(|paths| !paths.is_empty());
    let of_systemd = of_systemd.and_then(|paths| env::split_paths(&paths).next());
    let local = source.resolve(DEFAULTS.data_dir);
    let default = of_systemd.as_ref().unwrap_or(&local);
    let candidates = match has_file {
        true => [&beside_file, default, &local],
        false => [&local, default, &beside_file],
    };
    if let Some(used) = candidates.into_iter().find(|path| DataDir::was_used(path)) {
        return Ok(Some(used.clone()));
    }
    // It may be a volume that is still empty.
    let is_prepared = has_file && beside_file.is_dir();
    let new = if is_prepared { &beside_file } else { default };
    // This node may have run from flags before, or under 0.11.0, which adopted that directory.
    let of_flags = Path::new(DEFAULTS.data_dir);
    let is_of_another_node = || !overrides.is_check && DataDir::is_held(of_flags);
    if has_file && DataDir::was_used(of_flags) && !is_of_another_node() {
        return Err(ConfigError::AmbiguousDataDir {
            used: of_flags.to_owned(),
            new: new.clone(),
        });
    }
    Ok(Some(new.clone()))
}
