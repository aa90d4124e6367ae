//! Reads a folder of envoyproxy/ratelimit's YAML files, with its subfolders.
//!
//! A mistake in the folder's own files is an error. A file in a subfolder is skipped instead, and reported: earlier
//! releases did not read subfolders, so they may hold backups and unrelated files.

use std::{
    collections::{HashSet, VecDeque},
    io,
    path::{Path, PathBuf},
};

use tollgate_envoy::Config;

use super::{
    change_detector::track,
    error::ConfigError,
    folder::{check_size, unreadable, visible_entries},
    source::{Digest, Source, check_no_pipe, read_text},
};

/// The files of the folder at one moment, not yet parsed.
#[derive(Clone, Debug)]
pub struct EnvoyTexts {
    folder: PathBuf,
    files: Vec<(PathBuf, String)>,
    unreadable: Vec<SkippedFile>,
}

/// A file or folder below the top level that is not part of the configuration.
#[derive(Clone, Debug)]
pub struct SkippedFile {
    pub path: PathBuf,
    pub error: ConfigError,
}

impl EnvoyTexts {
    /// Reads the files level by level, in name order. Follows symbolic links, and skips hidden names.
    ///
    /// # Errors
    /// [`ConfigError`] if the folder or one of its own files is unreadable, or the files are too large.
    pub fn read(folder: &Path) -> Result<Self, ConfigError> {
        let mut texts = Self {
            folder: folder.to_owned(),
            files: Vec::new(),
            unreadable: Vec::new(),
        };
        let mut visited = HashSet::new();
        let mut queue = VecDeque::from(list(folder, &mut visited)?);
        let (mut entries, mut bytes) = (0, 0);
        while let Some(path) = queue.pop_front() {
            entries += 1;
            check_size(folder, entries + queue.len(), bytes)?;
            if path.is_dir() {
                match list(&path, &mut visited) {
                    Ok(paths) => queue.extend(paths),
                    Err(error) => texts.unreadable.push(SkippedFile { path, error }),
                }
                continue;
            }
            match check_no_pipe(&path).and_then(|()| read_text(&path)) {
                Ok(text) => {
                    bytes += text.len();
                    // Errors then have the same line and column however the file was saved.
                    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
                    texts.files.push((path, text.replace('\r', "\n")));
                }
                Err(error) if texts.is_top_level(&path) => return Err(error),
                Err(error) => texts.unreadable.push(SkippedFile { path, error }),
            }
        }
        check_size(folder, entries, bytes)?;
        Ok(texts)
    }

    /// The path and text of each file.
    pub fn files(&self) -> impl Iterator<Item = (&Path, &str)> {
        self.files
            .iter()
            .map(|(path, text)| (path.as_path(), text.as_str()))
    }

    /// As [`Self::files`], with paths that start at the folder.
    pub fn relative_files(&self) -> impl Iterator<Item = (&Path, &str)> {
        self.files()
            .map(|(path, text)| (path.strip_prefix(&self.folder).unwrap_or(path), text))
    }

    /// Changes when a file's name or text does.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let unreadable = self
            .unreadable
            .iter()
            .map(|file| (file.path.as_path(), "unreadable"));
        let files = self.files().chain(unreadable);
        Digest::of(files.flat_map(|(path, text)| [path.to_str().unwrap_or_default(), text]))
    }

    /// Parses and validates the files. Invalid files in subfolders are left out.
    ///
    /// # Errors
    /// [`ConfigError`] with the file and line of the first mistake.
    pub fn parse(&self, merge_domains: bool) -> Result<Config, ConfigError> {
        Ok(self.parse_and_report(merge_domains)?.0)
    }

    /// As [`Self::parse`], and also returns what was left out.
    pub fn parse_and_report(
        &self,
        merge_domains: bool,
    ) -> Result<(Config, Vec<SkippedFile>), ConfigError> {
        let (mut paths, mut texts): (Vec<_>, Vec<_>) = self.files().unzip();
        let mut skipped = self.unreadable.clone();
        loop {
            let error = match Config::parse(&texts, merge_domains) {
                Ok(config) => return Ok((config, skipped)),
                Err(error) => error,
            };
            let (path, text) = (paths.remove(error.file), texts.remove(error.file));
            let printable = text.replace(|c: char| c.is_ascii_control() && c != '\n', " ");
            let error =
                Source::new(path, printable).mistake(&error.span, error.field, error.message, "");
            if self.is_top_level(path) {
                return Err(error);
            }
            let path = path.to_owned();
            skipped.push(SkippedFile { path, error });
        }
    }

    fn is_top_level(&self, path: &Path) -> bool {
        path.parent() == Some(&self.folder)
    }
}

/// The visible entries of a folder, or none if a symbolic link has already led to it.
fn list(folder: &Path, visited: &mut HashSet<PathBuf>) -> Result<Vec<PathBuf>, ConfigError> {
    let failed = |error: io::Error| unreadable(folder, error.to_string());
    if !visited.insert(track(folder, || folder.canonicalize()).map_err(failed)?) {
        return Ok(Vec::new());
    }
    visible_entries(folder)
}
