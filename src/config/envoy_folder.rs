//! Reads a folder of envoyproxy/ratelimit's YAML files.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use tollgate_envoy::Config;

use super::{
    error::ConfigError,
    source::{Digest, Source, check_no_pipe, read_text},
};

const MAX_FILES: usize = 4096;
const MAX_FOLDER_BYTES: usize = 64 << 20;

/// The files of the folder at one moment, not yet parsed.
#[derive(Clone, Debug)]
pub struct EnvoyTexts(Vec<(PathBuf, String)>);

impl EnvoyTexts {
    /// Reads the files in name order. Follows symbolic links, and skips subfolders and hidden names.
    ///
    /// # Errors
    /// [`ConfigError`] if the folder or a file is unreadable or too large.
    pub fn read(folder: &Path) -> Result<Self, ConfigError> {
        let unreadable = |reason: String| ConfigError::Unreadable {
            file: folder.to_owned(),
            reason,
        };
        let (mut files, mut bytes) = (Vec::new(), 0);
        for path in list(folder).map_err(|error| unreadable(error.to_string()))? {
            check_no_pipe(&path)?;
            let text = read_text(&path)?;
            bytes += text.len();
            if bytes > MAX_FOLDER_BYTES {
                return Err(unreadable("the files exceed 64 MiB in total".to_owned()));
            }
            // Errors then have the same line and column however the file was saved.
            let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
            files.push((path, text.replace('\r', "\n")));
        }
        Ok(Self(files))
    }

    /// The path and text of each file.
    pub fn files(&self) -> impl Iterator<Item = (&Path, &str)> {
        self.0
            .iter()
            .map(|(path, text)| (path.as_path(), text.as_str()))
    }

    /// Changes when a file's name or text does.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of(
            self.files()
                .flat_map(|(path, text)| [path.to_str().unwrap_or_default(), text]),
        )
    }

    /// Parses and validates the files.
    ///
    /// # Errors
    /// [`ConfigError`] with the file and line of the first mistake.
    pub fn parse(&self, merge_domains: bool) -> Result<Config, ConfigError> {
        let texts: Vec<_> = self.files().map(|(_, text)| text).collect();
        Config::parse(&texts, merge_domains).map_err(|error| {
            let (path, text) = &self.0[error.file];
            let printable = text.replace(|c: char| c.is_ascii_control() && c != '\n', " ");
            Source::new(path, printable).mistake(&error.span, error.field, error.message, "")
        })
    }
}

fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") && !entry.path().is_dir() {
            paths.push(entry.path());
        }
        if paths.len() > MAX_FILES {
            return Err(io::Error::other(format!(
                "the folder has more than {MAX_FILES} files"
            )));
        }
    }
    paths.sort_unstable();
    Ok(paths)
}
