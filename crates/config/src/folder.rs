//! Lists a folder of configuration files, and bounds its size.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{ConfigError, change_detector::track};

const MAX_FILES: usize = 4096;
const MAX_FOLDER_BYTES: usize = 64 << 20;

/// The entries in name order, without hidden ones such as Kubernetes' `..data`. Stops after one too many.
pub(super) fn visible_entries(folder: &Path) -> Result<Vec<PathBuf>, ConfigError> {
    track(folder, || list(folder)).map_err(|error| unreadable(folder, error.to_string()))
}

fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") {
            paths.push(entry.path());
        }
        if paths.len() > MAX_FILES {
            break;
        }
    }
    paths.sort_unstable();
    Ok(paths)
}

pub(super) fn check_size(folder: &Path, entries: usize, bytes: usize) -> Result<(), ConfigError> {
    if entries > MAX_FILES {
        let reason = format!("the folder has more than {MAX_FILES} files");
        return Err(unreadable(folder, reason));
    }
    if bytes > MAX_FOLDER_BYTES {
        return Err(unreadable(folder, "the files exceed 64 MiB in total"));
    }
    Ok(())
}

pub(super) fn unreadable(folder: &Path, reason: impl Into<String>) -> ConfigError {
    ConfigError::Unreadable {
        file: folder.to_owned(),
        reason: reason.into(),
    }
}
