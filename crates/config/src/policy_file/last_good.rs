//! Saves the running version of a policy file or folder in the data directory, so that a restart behaves like a reload.

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{NetworkFiles, PolicyFolder, PolicyText, Settings, folder::ValidFile};
use crate::{DataDir, source::Source};

/// Holds a JSON array of [`SavedFile`].
const FILE_NAME: &str = "last_good_policies";

#[derive(Deserialize, Serialize)]
struct SavedFile {
    name: String,
    text: String,
    /// Set for a replaced or deleted version, of which only these policies still run.
    retained: Option<BTreeSet<String>>,
}

impl SavedFile {
    fn new(
        PolicyText(source, _): &PolicyText,
        retained: Option<&BTreeSet<String>>,
    ) -> Option<Self> {
        Some(Self {
            name: source.file().file_name()?.to_str()?.to_owned(),
            text: source.text().to_owned(),
            retained: retained.cloned(),
        })
    }

    /// A damaged copy counts as none.
    fn read_all(data_dir: &Path) -> Vec<Self> {
        let json = fs::read(data_dir.join(FILE_NAME)).unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    fn text_at(&self, path: &Path, networks: &NetworkFiles) -> PolicyText {
        let source = Source::new(path, &self.text);
        let networks = networks.named_by(&source);
        PolicyText(source, networks)
    }
}

impl Settings {
    /// Blocks until the copies of the policies and their lists are written. A failure is logged, and leaves the
    /// previous copy.
    pub fn save_as_last_good(&self, data: &DataDir) {
        self.networks.save(data);
        let single = self.single_file.iter().map(|text| (text, None));
        let of_folder = self.folder.iter().flat_map(|folder| {
            let current = folder.files.values().map(|file| (&file.text, None));
            let retained = folder.retained.iter();
            current.chain(retained.map(|(file, names)| (&file.text, Some(names))))
        });
        let files = single
            .chain(of_folder)
            .filter_map(|(text, retained)| SavedFile::new(text, retained));
        let json = serde_json::to_string(&Vec::from_iter(files)).unwrap_or_default();
        let previous = data.read(FILE_NAME).ok().flatten().unwrap_or_default();
        if previous.trim_end() != json
            && let Err(error) = data.write(FILE_NAME, &json)
        {
            tracing::warn!(
                target: "tollgate::config",
                %error,
                "cannot save the last good policies; make data_dir writable, or a restart with a \
                 rejected file uses an older version or none"
            );
        }
    }
}

impl PolicyText {
    /// The saved version of a single policy file.
    pub(super) fn restore(file: &Path, data_dir: &Path, networks: &NetworkFiles) -> Option<Self> {
        match SavedFile::read_all(data_dir).as_slice() {
            [only] if file.ends_with(&only.name) => Some(only.text_at(file, networks)),
            _ => None,
        }
    }
}

impl PolicyFolder {
    /// The saved version of `folder`.
    pub(super) fn restore(folder: &Path, data_dir: &Path, networks: &NetworkFiles) -> Self {
        let mut restored = Self::default();
        let mut defined = BTreeSet::new();
        for saved in SavedFile::read_all(data_dir) {
            let path = folder.join(&saved.name);
            let Ok(file) = ValidFile::new(saved.text_at(&path, networks)) else {
                continue;
            };
            let all = || file.policies.keys().cloned().collect();
            let names = saved.retained.clone().unwrap_or_else(all);
            // `updated` ends only if the last good versions do not conflict.
            if !defined.is_disjoint(&names) {
                continue;
            }
            defined.extend(names);
            match saved.retained {
                Some(names) => restored.retained.push((Arc::new(file), names)),
                None => drop(restored.files.insert(path, Arc::new(file))),
            }
        }
        restored
    }
}
