//! A file of lines that is renamed to `NAME.UNIX_MS` when it is full. Both the event file and the spool are one.
//!
//! Each append opens the file anew, so other programs may move or delete any of the files.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufRead, BufReader, ErrorKind, Read, Write as _},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};

/// The length of a rotated file's suffix. Files with another suffix, such as `.1`, are left alone.
const DIGITS: usize = 13;

#[derive(Debug)]
pub(super) struct RotatingFile {
    path: PathBuf,
    rotate_at_bytes: u64,
    active_bytes: u64,
    /// The size of each rotated file.
    rotated: BTreeMap<Rotated, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rotated {
    suffix: u64,
    /// Whether `.gz` follows the suffix.
    is_compressed: bool,
}

impl RotatingFile {
    /// Creates the file and its folder if necessary.
    pub(super) fn open(path: &Path, rotate_at_bytes: u64) -> io::Result<Self> {
        let mut file = Self {
            path: std::path::absolute(path)?,
            rotate_at_bytes,
            active_bytes: 0,
            rotated: BTreeMap::new(),
        };
        require_regular(path)?;
        // A full disk must not keep a node from starting. Each append then reports it.
        let opened = file.open_active().map(drop);
        let scanned = file.scan();
        let opened = opened.and(scanned);
        match opened {
            Err(error)
                if !matches!(
                    error.kind(),
                    ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                ) =>
            {
                Err(error)
            }
            Ok(()) | Err(_) => Ok(file),
        }
    }

    /// The error that [`Self::open`] would give. It changes nothing.
    pub(super) fn check(path: &Path) -> io::Result<()> {
        require_regular(path)?;
        tollgate_config::check_writable_file(path)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The size of all files.
    pub(super) fn bytes(&self) -> u64 {
        self.active_bytes + self.rotated.values().sum::<u64>()
    }

    /// Appends all of the lines or none.
    pub(super) fn append(&mut self, lines: &str, unix_ms: u64) -> io::Result<()> {
        if self.active_bytes + lines.len() as u64 > self.rotate_at_bytes {
            self.rotate(unix_ms)?;
        }
        let mut file = self.open_active()?;
        if let Err(error) = file.write_all(lines.as_bytes()) {
            // If this fails too, the next append ends the partial line.
            drop(file.set_len(self.active_bytes));
            return Err(error);
        }
        self.active_bytes += lines.len() as u64;
        Ok(())
    }

    /// Makes the appended lines and the files' names durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        if_present(File::open(&self.path).and_then(|it| it.sync_data()))?;
        if_present(File::open(self.folder()).and_then(|it| it.sync_all()))
    }

    /// Renames the active file, unless it is empty.
    pub(super) fn rotate(&mut self, unix_ms: u64) -> io::Result<()> {
        if self.active_bytes > 0 {
            self.open_active()?.sync_data()?;
            let last = self.rotated.last_key_value();
            let suffix = last.map_or(unix_ms, |(last, _)| unix_ms.max(last.suffix + 1));
            let rotated = Rotated {
                suffix,
                is_compressed: false,
            };
            fs::rename(&self.path, self.rotated_path(rotated))?;
            self.rotated
                .insert(rotated, std::mem::take(&mut self.active_bytes));
        }
        Ok(())
    }

    /// Replaces the oldest uncompressed rotated file with its gzip. Returns whether there was one.
    pub(super) fn compress_one(&mut self) -> io::Result<bool> {
        let Some(&plain) = self.rotated.keys().find(|file| !file.is_compressed) else {
            return Ok(false);
        };
        // A pattern such as `NAME*` must not match the incomplete archive.
        let name = self.path.file_name().unwrap_or_default().display();
        let temporary = self.folder().join(format!(".{name}.gz"));
        let source = self.rotated_path(plain);
        let compressed = gzip(&source, &temporary).and_then(|()| {
            fs::rename(&temporary, source.with_added_extension("gz"))?;
            self.sync()?;
            fs::remove_file(source)
        });
        if_present(fs::remove_file(temporary))?;
        self.scan()?;
        if_present(compressed.map(|()| true))
    }

    /// The oldest rotated file.
    pub(super) fn oldest(&self) -> Option<PathBuf> {
        Some(self.rotated_path(*self.rotated.first_key_value()?.0))
    }

    pub(super) fn remove_oldest(&mut self) -> io::Result<()> {
        if let Some(path) = self.oldest() {
            if_present(fs::remove_file(path))?;
            self.rotated.pop_first();
        }
        Ok(())
    }

    /// Deletes the oldest files until at most `bytes` remain, and passes the number of lines in each to `deleted`.
    pub(super) fn shrink_to(&mut self, bytes: u64, deleted: impl Fn(u64)) -> io::Result<()> {
        if self.bytes() > bytes {
            self.open_active()?;
            self.scan()?;
        }
        while let Some(path) = self.oldest().filter(|_| self.bytes() > bytes) {
            let lines = count_lines(&path);
            self.remove_oldest()?;
            deleted(lines.unwrap_or(0) as u64);
        }
        Ok(())
    }

    fn open_active(&mut self) -> io::Result<File> {
        fs::create_dir_all(self.folder())?;
        let mut options = File::options();
        options.read(true).append(true).create(true).mode(0o640);
        let mut file = options.open(&self.path)?;
        self.active_bytes = file.metadata()?.len();
        // A crash can leave a partial line, which must not swallow the next one.
        let mut last = *b"\n";
        if let Some(offset) = self.active_bytes.checked_sub(1) {
            file.read_exact_at(&mut last, offset)?;
        }
        if last != *b"\n" {
            file.write_all(b"\n")?;
            self.active_bytes += 1;
        }
        Ok(file)
    }

    pub(super) fn scan(&mut self) -> io::Result<()> {
        self.rotated.clear();
        for entry in fs::read_dir(self.folder())? {
            let path = entry?.path();
            let is_compressed = path.extension().is_some_and(|extension| extension == "gz");
            let plain = if is_compressed {
                path.with_extension("")
            } else {
                path.clone()
            };
            let suffix = plain.extension().filter(|suffix| suffix.len() == DIGITS);
            let suffix = suffix.and_then(|suffix| suffix.to_str()?.parse().ok());
            if let Some(rotated) = suffix.map(|suffix| Rotated {
                suffix,
                is_compressed,
            }) && path == self.rotated_path(rotated)
                && let Ok(metadata) = path.metadata()
            {
                self.rotated.insert(rotated, metadata.len());
            }
        }
        Ok(())
    }

    fn folder(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn rotated_path(&self, rotated: Rotated) -> PathBuf {
        let gzip = if rotated.is_compressed { ".gz" } else { "" };
        self.path
            .with_added_extension(format!("{:0DIGITS$}{gzip}", rotated.suffix))
    }
}

fn gzip(source: &Path, target: &Path) -> io::Result<()> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o640);
    let mut encoder = GzEncoder::new(options.open(target)?, Compression::new(3));
    io::copy(&mut File::open(source)?, &mut encoder)?;
    encoder.finish()?.sync_data()
}

/// Treats a missing file as an empty one.
pub(super) fn if_present<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        other => other,
    }
}

/// Counts up to the first error, so a damaged file gives its readable lines.
fn count_lines(path: &Path) -> io::Result<usize> {
    Ok(open_lines(path)?.split(b'\n').map_while(Result::ok).count())
}

/// Opens the active file or a rotated one.
pub(super) fn open_lines(path: &Path) -> io::Result<impl BufRead + use<>> {
    let mut text: Box<dyn Read> = Box::new(File::open(path)?);
    if path.extension().is_some_and(|extension| extension == "gz") {
        text = Box::new(MultiGzDecoder::new(text));
    }
    Ok(BufReader::new(text))
}

fn require_regular(path: &Path) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|it| !it.is_file()) {
        let message = "it is not a regular file; for standard output, write \"-\"";
        return Err(io::Error::other(message));
    }
    Ok(())
}
