//! File operations for commands, with errors that name the path.

use std::{
    fs::{self, OpenOptions},
    io::{self, Read as _, Write as _},
    path::Path,
};

use super::Failure;

/// The permissions of a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readers {
    /// The default permissions under the umask.
    Anyone,
    /// Readable only by the owner.
    Owner,
}

/// Creates a file. Fails if it exists, because an overwritten key cannot be recovered.
pub(super) fn write_new(path: &Path, text: &str, readers: Readers) -> Result<(), Failure> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    if readers == Readers::Owner {
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    }
    let written = options
        .open(path)
        .and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| Failure::Usage(format!("{}: {error}", path.display())))
}

/// Fails if any of the files exists. Callers check first, so that they write all files or none.
pub(super) fn refuse_existing(
    paths: impl IntoIterator<Item = impl AsRef<Path>>,
) -> Result<(), Failure> {
    for path in paths {
        let path = path.as_ref();
        // A dangling symbolic link counts as existing.
        if path.symlink_metadata().is_ok() {
            return Err(Failure::Usage(format!(
                "{}: already exists; refusing to overwrite it",
                path.display()
            )));
        }
    }
    Ok(())
}

/// Removes a file, if it exists.
pub(super) fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::Usage(format!("{}: {error}", path.display())))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Creates a folder and its parents, unless they exist.
pub(super) fn make_folder(path: &Path) -> Result<(), Failure> {
    let made = fs::create_dir_all(path);
    made.map_err(|error| Failure::Usage(format!("{}: {error}", path.display())))
}

/// Reads a text file of at most 4 MiB, without its byte order mark.
pub(super) fn read(path: &Path) -> Result<String, Failure> {
    const MAX_BYTES: u64 = 4 << 20;
    let text = fs::File::open(path).and_then(|file| io::read_to_string(file.take(MAX_BYTES + 1)));
    let cause = match text {
        Ok(text) if text.len() as u64 <= MAX_BYTES => {
            return Ok(text.trim_start_matches('\u{feff}').to_owned());
        }
        Ok(_) => "the file is larger than 4 MiB".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::Usage(format!("{}: {cause}", path.display())))
}
