//! Finds the usage in a folder of event files, or in a node's data directory.

use std::{
    fs, io, iter,
    path::{Path, PathBuf},
};

use tollgate_config::DataDir;

use crate::{
    JOURNAL_FOLDER, USAGE_FOLDER, batch::State, journal::Recovered, meter::Meter,
    rotating_file::if_present,
};

/// The size of the pieces in which a journal's events are rendered.
const PIECE_BYTES: usize = 64 << 10;

/// The events of the intervals that the node has not written to a file yet, as its journal has them at `now`.
///
/// Call this before reading the files, so that an interval which ends meanwhile is in one of the two.
pub fn journal_events(
    data_dir: &Path,
    now: u64,
) -> io::Result<impl Iterator<Item = String> + use<>> {
    let state = match DataDir::is_held(data_dir) {
        true => State::Running,
        false => State::Crashed,
    };
    unwritten_events(data_dir, state, 0, now)
}

/// As [`journal_events`], for a node that is in this state, and has saved all usage before `saved_until`.
pub(super) fn unwritten_events(
    data_dir: &Path,
    state: State,
    saved_until: u64,
    now: u64,
) -> io::Result<impl Iterator<Item = String> + use<>> {
    let folder = data_dir.join(JOURNAL_FOLDER);
    let mut saved = match folder.is_dir() {
        true => Recovered::inspect(&folder).map_err(io::Error::other)?,
        false => Recovered::default(),
    };
    saved.extend_to(saved_until);
    let batches = saved.into_batches(&Meter::new(), state, now);
    Ok(batches.into_iter().flat_map(|batch| {
        let mut position = 0;
        iter::from_fn(move || {
            let mut lines = String::new();
            position += batch.render(position, PIECE_BYTES, &mut lines);
            (!lines.is_empty()).then_some(lines)
        })
    }))
}

/// The files in `folder`, and in its folder of events, that have `.jsonl` in their names.
pub fn event_files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = files_in(folder, is_event_file)?;
    files.extend(files_in(&folder.join(USAGE_FOLDER), is_event_file).unwrap_or_default());
    if files.is_empty() && !folder.join(JOURNAL_FOLDER).is_dir() {
        return Err(io::Error::other(
            "the folder has no event files, and is not the data directory of a node that has metered",
        ));
    }
    files.sort();
    Ok(files)
}

/// A node's event `file`, its rotated files and those in the data directory, each with its size.
pub(super) fn own_files(data_dir: &Path, file: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let file = std::path::absolute(file)?;
    let own_name = file.file_name().unwrap_or_default().to_string_lossy();
    let is_own = |name: &str| {
        let suffix = name.strip_prefix(&*own_name);
        suffix.is_some_and(|it| it.trim_suffix(".gz").chars().all(is_in_rotation_suffix))
    };
    let default_folder = std::path::absolute(data_dir.join(USAGE_FOLDER))?;
    let mut files = if_present(files_in(file.parent().unwrap_or(&file), is_own))?;
    files.extend(if_present(files_in(&default_folder, is_event_file))?);
    files.sort();
    let sized = files.into_iter().map(|path| {
        let bytes = path.metadata().map_or(0, |metadata| metadata.len());
        (path, bytes)
    });
    Ok(sized.collect())
}

const fn is_in_rotation_suffix(character: char) -> bool {
    matches!(character, '0'..='9' | '.' | '-')
}

/// A hidden file is an archive that is still being written.
fn is_event_file(name: &str) -> bool {
    name.contains(".jsonl") && !name.starts_with('.')
}

fn files_in(folder: &Path, is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if is_wanted(&entry.file_name().to_string_lossy()) {
            files.push(entry.path());
        }
    }
    Ok(files)
}
