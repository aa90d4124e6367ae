//! A folder of policy files, each of which is accepted or rejected by itself.
//!
//! Invariant: a policy belongs to one file. A file cannot take a policy from another file that still defines it.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use tollgate_limit::{HashKey, Policies};

use super::{PolicyFile, PolicyText, Settings, raw_limit::RawFile};
use crate::config::{
    ConfigError, Digest, check_no_pipe,
    folder::{check_size, unreadable, visible_entries},
};

/// The last good version of each file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PolicyFolder(BTreeMap<PathBuf, Arc<ValidFile>>);

impl PolicyFolder {
    /// The folder after reading `texts`, and the errors of the files that keep their previous version.
    pub(crate) fn updated(&self, texts: &FolderTexts) -> (Self, BTreeMap<PathBuf, ConfigError>) {
        let (mut next, mut errors) = (Self::default(), BTreeMap::new());
        let mut reject = |next: &mut Self, path: PathBuf, error| {
            match self.0.get(&path) {
                Some(previous) => next.0.insert(path.clone(), Arc::clone(previous)),
                None => next.0.remove(&path),
            };
            errors.insert(path, error);
        };
        for (path, text) in &texts.files {
            match text.clone().and_then(|text| self.validate(path, text)) {
                Ok(file) => drop(next.0.insert(path.clone(), file)),
                Err(error) => reject(&mut next, path.clone(), error),
            }
        }
        // A restored version can conflict with another new one. Each round rejects a new version, so this ends.
        while let Some((path, error)) = next.first_conflict(self) {
            reject(&mut next, path, error);
        }
        (next, errors)
    }

    /// Compiles the files, as [`Self::updated`] chose them for `texts`.
    pub(crate) fn compile(
        &self,
        texts: &FolderTexts,
        hash_key: &HashKey,
    ) -> Result<PolicyFile, ConfigError> {
        let (mut policies, mut settings) = (Policies::new(), Settings::default());
        let skipped = |path: &PathBuf| unreadable(path, "policies are not read from subfolders");
        settings.warnings = texts.subfolders.iter().map(skipped).collect();
        for file in self.0.values() {
            settings.extend(file.text.add_to(&mut policies, hash_key)?);
        }
        settings.folder = Some(self.clone());
        Ok(PolicyFile {
            policies,
            settings,
            digest: texts.digest(),
        })
    }

    fn validate(&self, path: &Path, text: PolicyText) -> Result<Arc<ValidFile>, ConfigError> {
        let previous = self.0.get(path);
        if let Some(unchanged) = previous.filter(|it| it.text == text) {
            return Ok(Arc::clone(unchanged));
        }
        let file = ValidFile::new(text)?;
        if file.policies.is_empty() && previous.is_some_and(|it| !it.policies.is_empty()) {
            let reason = "it has no limits left; delete the file to remove its policies";
            return Err(unreadable(path, reason));
        }
        Ok(Arc::new(file))
    }

    /// A file that defines another file's policy. The file that had it in `previous` keeps it, or else the first.
    fn first_conflict(&self, previous: &Self) -> Option<(PathBuf, ConfigError)> {
        let mut owners = HashMap::new();
        for (path, file) in &self.0 {
            for (name, span) in &file.policies {
                let second = (path, &file.text.0, span);
                let Some(first) = owners.insert(name, second) else {
                    continue;
                };
                let had_it = |file: &Arc<ValidFile>| file.policies.contains_key(name);
                let ((owner, ..), (path, source, span)) =
                    match previous.0.get(path).is_some_and(had_it) {
                        true => (second, first),
                        false => (first, second),
                    };
                let wrong = format!("{name:?} is already defined in {}", owner.display());
                let right = "a policy belongs to one file";
                return Some((path.clone(), source.mistake(span, "policy", wrong, right)));
            }
        }
        None
    }
}

#[derive(Debug, PartialEq, Eq)]
struct ValidFile {
    text: PolicyText,
    /// Where the file first names each of its policies.
    policies: BTreeMap<String, Range<usize>>,
}

impl ValidFile {
    fn new(text: PolicyText) -> Result<Self, ConfigError> {
        // The hash key does not affect validity.
        text.compile(&HashKey::new([0; 16]))?;
        let mut policies = BTreeMap::new();
        for table in text.0.parse::<RawFile>()?.limit {
            let limit = table.get_ref();
            let span = limit
                .policy
                .as_ref()
                .map_or_else(|| table.span(), |it| it.span());
            policies.entry(limit.policy().to_owned()).or_insert(span);
        }
        Ok(Self { text, policies })
    }
}

/// The `.toml` files of a folder at one moment, not yet compiled.
#[derive(Debug, Default)]
pub(crate) struct FolderTexts {
    files: Vec<(PathBuf, Result<PolicyText, ConfigError>)>,
    subfolders: Vec<PathBuf>,
}

impl FolderTexts {
    /// Fails only if the folder itself is unreadable or too large.
    pub(crate) fn read(folder: &Path) -> Result<Self, ConfigError> {
        let (mut texts, mut bytes) = (Self::default(), 0);
        let paths = visible_entries(folder)?;
        let entries = paths.len();
        for path in paths {
            if path
                .extension()
                .is_some_and(|it| it.eq_ignore_ascii_case("toml"))
            {
                let text = check_no_pipe(&path).and_then(|()| PolicyText::read(&path));
                bytes += text.as_ref().map_or(0, |text| text.0.text().len());
                texts.files.push((path, text));
            } else if path.is_dir() {
                texts.subfolders.push(path);
            }
            check_size(folder, entries, bytes)?;
        }
        Ok(texts)
    }

    /// Compiles the folder, or returns the first error of any file.
    pub(crate) fn compile(&self, hash_key: &HashKey) -> Result<PolicyFile, ConfigError> {
        let (folder, errors) = PolicyFolder::default().updated(self);
        match errors.into_values().next() {
            Some(error) => Err(error),
            None => folder.compile(self, hash_key),
        }
    }

    /// The path and text of each readable file.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&Path, &str)> {
        let files = self.files.iter();
        files.filter_map(|(path, text)| Some((path.as_path(), text.as_ref().ok()?.0.text())))
    }

    /// Changes when a name or a text does.
    pub(crate) fn digest(&self) -> Digest {
        let paths = self.files.iter().map(|it| &it.0).chain(&self.subfolders);
        let texts = self
            .files
            .iter()
            .map(|(_, text)| text.as_ref().map_or("unreadable", |it| it.0.text()));
        Digest::of(paths.filter_map(|it| it.to_str()).chain(texts))
    }
}
