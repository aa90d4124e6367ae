//! Asks the operating system whether this process could write a path, without writing to it.

use std::{io, path::Path};

use rustix::{
    fs::{Access, access},
    io::Errno,
};

/// Whether the folder could be created if it is missing, and could then take new files.
pub(crate) fn check_writable_folder(folder: &Path) -> io::Result<()> {
    let folder = std::path::absolute(Path::new(".").join(folder))?;
    let nearest = folder.ancestors().find(|path| path.exists());
    match nearest.unwrap_or(&folder) {
        existing if existing.is_dir() => Ok(access(existing, Access::WRITE_OK | Access::EXEC_OK)?),
        existing if existing == folder => Err(Errno::EXIST.into()),
        _ => Err(Errno::NOTDIR.into()),
    }
}

/// Whether the file could be opened for writing, after creating it and its folder if they are missing.
///
/// # Errors
/// The one that opening the file would give.
pub fn check_writable_file(file: &Path) -> io::Result<()> {
    match file.exists() {
        true => Ok(access(file, Access::WRITE_OK)?),
        false => check_writable_folder(file.parent().unwrap_or(file)),
    }
}
