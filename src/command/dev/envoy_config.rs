//! The development cluster's copy of an Envoy configuration folder.

use std::{collections::BTreeMap, ffi::OsString, fs, io, path::Path};

use crate::command::Failure;

/// The copy's name in the cluster's folder.
pub(super) const FOLDER: &str = "envoy";

/// The contents of the files that nodes load, by name.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct EnvoyFiles(BTreeMap<OsString, Vec<u8>>);

impl EnvoyFiles {
    pub(super) fn read(folder: &Path) -> Result<Self, Failure> {
        Self::read_all(folder)
            .map_err(|error| Failure::Usage(format!("cannot read {}: {error}", folder.display())))
    }

    fn read_all(folder: &Path) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(folder)? {
            let name = entry?.file_name();
            let path = folder.join(&name);
            if !name.as_encoded_bytes().starts_with(b".") && path.is_file() {
                files.insert(name, fs::read(path)?);
            }
        }
        Ok(Self(files))
    }

    /// Creates `folder` with these files.
    pub(super) fn write(&self, folder: &Path) -> io::Result<()> {
        fs::create_dir(folder)?;
        let mut files = self.0.iter();
        files.try_for_each(|(name, contents)| fs::write(folder.join(name), contents))
    }

    pub(super) fn differ_from(&self, folder: &Path) -> bool {
        Self::read_all(folder).is_ok_and(|files| files != *self)
    }
}
