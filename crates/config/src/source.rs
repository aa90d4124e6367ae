//! Reads configuration files, and creates errors that point at a position in them.
//!
//! A file may have at most [`MAX_FILE_BYTES`].

use std::{
    borrow::Cow,
    fs::{self, File},
    io::Read as _,
    ops::Range,
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
};

use serde::de::DeserializeOwned;
use tollgate_limit::{HashKey, KeyHash, KeyHasher, SpecError};

use super::{
    change_detector::{stop_tracking, track},
    error::{ConfigError, Mistake},
};

/// The longest configuration file, in bytes.
pub(super) const MAX_FILE_BYTES: u64 = 4 << 20;
/// The longest line that an error quotes, in characters.
const MAX_EXCERPT: usize = 160;

/// The path and text of a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Source {
    file: PathBuf,
    text: String,
}

impl Source {
    /// Uses `text` as the content of `file`.
    pub(super) fn new(file: &Path, text: impl Into<String>) -> Self {
        Self {
            file: file.to_owned(),
            text: text.into(),
        }
    }

    pub(super) fn read(file: &Path) -> Result<Self, ConfigError> {
        Ok(Self::new(file, read_text(file)?))
    }

    pub(super) fn file(&self) -> &Path {
        &self.file
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// The path of a file that this one names, relative to its own folder.
    pub(super) fn resolve(&self, path: &str) -> PathBuf {
        match self.file.parent() {
            Some(folder) => folder.join(path),
            None => PathBuf::from(path),
        }
    }

    /// Reads the file as TOML.
    pub(super) fn parse<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        toml::from_str(&self.text).map_err(|error| {
            let span = error.span().unwrap_or(0..0);
            let mut mistake = self.locate(&span);
            mistake.field = self.field_at(&span);
            mistake.wrong = match error.message().trim_end() {
                // The parser reports this for any bare word that starts like `true` or `false`.
                word if word.starts_with("invalid boolean") => {
                    "expected a number, `true` or `false`; strings need quotes".to_owned()
                }
                wrong => wrong.replace('\n', "; "),
            };
            mistake.into()
        })
    }

    /// An error in `field`, at the byte range `span`.
    pub(super) fn mistake(
        &self,
        span: &Range<usize>,
        field: &str,
        wrong: impl Into<String>,
        right: impl Into<String>,
    ) -> ConfigError {
        let mut mistake = self.locate(span);
        mistake.field = Some(field.to_owned());
        mistake.wrong = wrong.into();
        mistake.right = right.into();
        mistake.into()
    }

    /// A validation error from `tollgate-limit`, at the byte range `span`.
    pub(super) fn spec_mistake(&self, span: &Range<usize>, error: SpecError) -> ConfigError {
        self.mistake(span, &error.field, error.wrong, error.right)
    }

    /// The line on which `span` starts, from 1.
    pub(super) fn line_of(&self, span: &Range<usize>) -> usize {
        self.locate(span).line
    }

    fn locate(&self, span: &Range<usize>) -> Mistake {
        let start = self.text.floor_char_boundary(span.start);
        let end = self.text.floor_char_boundary(span.end);
        let before = self.text.get(..start).unwrap_or_default();
        let line_start = before.rfind('\n').map_or(0, |at| at + 1);
        let rest = self.text.get(line_start..).unwrap_or_default();
        let line = rest.lines().next().unwrap_or_default();
        let column = before.get(line_start..).unwrap_or_default().chars().count() + 1;
        let on_line = line.chars().count().saturating_sub(column - 1);
        let marked = self.text.get(start..end).unwrap_or_default();
        let marked = marked.lines().next().unwrap_or_default().chars().count();
        Mistake {
            file: self.file.clone(),
            line: before.matches('\n').count() + 1,
            column,
            field: None,
            wrong: String::new(),
            right: String::new(),
            excerpt: line.chars().take(MAX_EXCERPT).collect(),
            width: marked.min(on_line).clamp(1, MAX_EXCERPT),
        }
    }

    /// The key on the line of `span`, if `span` starts after its `=`.
    fn field_at(&self, span: &Range<usize>) -> Option<String> {
        let before = self.text.get(..self.text.floor_char_boundary(span.start))?;
        let line = before.rsplit('\n').next()?;
        let (key, _) = line.split_once('=')?;
        let key = key.trim();
        (!key.is_empty() && !key.starts_with('#')).then(|| key.to_owned())
    }
}

/// Rejects a named pipe. Watched files are read repeatedly, and reading a pipe without a writer blocks
/// forever.
///
/// # Errors
/// The file is a pipe.
pub fn check_no_pipe(file: &Path) -> Result<(), ConfigError> {
    // A missing file is reported when it is read.
    if fs::metadata(file).is_ok_and(|found| found.file_type().is_fifo()) {
        stop_tracking();
        return Err(ConfigError::Unreadable {
            file: file.to_owned(),
            reason: "it is a pipe; use a regular file".to_owned(),
        });
    }
    Ok(())
}

/// Reads a text file of bounded length.
pub(super) fn read_text(file: &Path) -> Result<String, ConfigError> {
    String::from_utf8(read_bytes(file, 0, MAX_FILE_BYTES)?).map_err(|_invalid| {
        ConfigError::Unreadable {
            file: file.to_owned(),
            reason: "stream did not contain valid UTF-8".to_owned(),
        }
    })
}

/// Reads a file whose meaningful part is ASCII. It may be UTF-16, as from PowerShell. Invalid bytes become U+FFFD.
pub(super) fn read_lossy(file: &Path) -> Result<String, ConfigError> {
    Ok(decode_lossy(&read_bytes(file, 0, MAX_FILE_BYTES)?).into_owned())
}

/// The text that [`read_lossy`] returns for these bytes.
pub(super) fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    let text = encoding_rs::UTF_8.decode(bytes).0;
    // A file made with `cat` can have a byte order mark before each part.
    match text.contains('\u{feff}') {
        true => text.replace('\u{feff}', "").into(),
        false => text,
    }
}

/// `expected` is the probable length, which spares a large file the copies of a growing buffer.
pub(super) fn read_bytes(
    file: &Path,
    expected: u64,
    max_bytes: u64,
) -> Result<Vec<u8>, ConfigError> {
    let unreadable = |error: std::io::Error| ConfigError::Unreadable {
        file: file.to_owned(),
        reason: error.to_string(),
    };
    // Most files then take a single call.
    let mut bytes =
        Vec::with_capacity(usize::try_from(expected.min(max_bytes)).unwrap_or(0) + 4096);
    let read = track(file, || {
        File::open(file)?
            .take(max_bytes + 1)
            .read_to_end(&mut bytes)
    });
    if u64::try_from(read.map_err(unreadable)?).unwrap_or(u64::MAX) > max_bytes {
        return Err(ConfigError::TooLong {
            file: file.to_owned(),
            max_bytes,
        });
    }
    Ok(bytes)
}

/// A hash of the content of one or more files. It is comparable only within one build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest(KeyHash);

impl Digest {
    pub(super) fn of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let mut hasher = KeyHasher::new(&HashKey::new(*b"a file's content"));
        for text in texts {
            hasher.part(text.as_bytes());
        }
        Self(hasher.finish())
    }

    pub(super) fn of_bytes(bytes: &[u8]) -> Self {
        let mut hasher = KeyHasher::new(&HashKey::new(*b"a file's content"));
        hasher.part(bytes);
        Self(hasher.finish())
    }

    /// A text that stands for the content within another digest.
    pub(super) fn text(self) -> String {
        format!("{:016x}{:016x}", self.0.high(), self.0.low())
    }
}

/// A string that `Debug` does not reveal.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}
