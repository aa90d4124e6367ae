//! The development cluster's copy of an Envoy configuration folder.

use std::{ffi::OsStr, fs, io, path::Path};

use crate::{command::Failure, config::EnvoyTexts};

/// The copy's name in the cluster's folder.
pub(super) const FOLDER: &str = "envoy";

/// The files that nodes load.
#[derive(Debug)]
pub(super) struct EnvoyFiles(EnvoyTexts);

impl EnvoyFiles {
    /// Reads and validates a folder.
    pub(super) fn read(folder: &Path) -> Result<Self, Failure> {
        let texts = EnvoyTexts::read(folder)?;
        texts.parse(false)?;
        Ok(Self(texts))
    }

    /// Creates `folder` with these files.
    pub(super) fn write(&self, folder: &Path) -> io::Result<()> {
        fs::create_dir(folder)?;
        by_name(&self.0).try_for_each(|(name, text)| fs::write(folder.join(name), text))
    }

    pub(super) fn differ_from(&self, folder: &Path) -> bool {
        EnvoyTexts::read(folder).is_ok_and(|texts| by_name(&texts).ne(by_name(&self.0)))
    }
}

fn by_name(texts: &EnvoyTexts) -> impl Iterator<Item = (&OsStr, &str)> {
    texts
        .files()
        .filter_map(|(path, text)| Some((path.file_name()?, text)))
}
