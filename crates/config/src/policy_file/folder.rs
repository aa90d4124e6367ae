//! A folder of policy files, each of which is accepted or rejected by itself.
//!
//! A rejected file cannot be parsed, so the node guesses which policies it was meant to hold. When a policy disappears
//! from one file while another is rejected, it may have moved there. Its last good version keeps running if the
//! rejected file mentions its name, or is new and unreadable. A limit belongs to `default` without naming it, so any
//! rejected file keeps a removed `default` running.
//!
//! Invariant: a policy belongs to one file. A file cannot take a policy from another file that still defines it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use tollgate_limit::{DEFAULT_POLICY, HashKey, Policies};

use super::{NetworkFiles, PolicyFile, PolicyText, Settings, raw_file::RawFile};
use crate::{
    ConfigError, Digest, check_no_pipe,
    folder::{check_size, unreadable, visible_entries},
    source::Source,
};

/// The endings of skipped files that were probably meant to be read.
const MISTYPED_ENDINGS: [&str; 4] = [".tml", ".tom", ".tmol", ".toml.txt"];

const NO_LIMITS: &str = "it has no limits; restore them, or delete the file";

/// The policies that a node runs from a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyFolder {
    /// The last good version of each file.
    pub(super) files: BTreeMap<PathBuf, Arc<ValidFile>>,
    /// The policies that may have moved to a rejected file, with the version that last defined them.
    pub(super) retained: Vec<(Arc<ValidFile>, BTreeSet<String>)>,
}

impl PolicyFolder {
    /// The folder after reading `texts`, and the files that keep their previous version, if they have one.
    pub fn updated(&self, texts: &FolderTexts) -> (Self, Vec<RejectedFile>) {
        let (mut next, mut errors) = (Self::default(), BTreeMap::new());
        let mut reject = |next: &mut Self, path: PathBuf, error| {
            match self.files.get(&path) {
                Some(previous) => next.files.insert(path.clone(), Arc::clone(previous)),
                None => next.files.remove(&path),
            };
            errors.insert(path, error);
        };
        for (path, text) in &texts.files {
            match text.clone().and_then(|text| self.validate(path, text)) {
                Ok(file) => drop(next.files.insert(path.clone(), file)),
                Err(error) => reject(&mut next, path.clone(), error),
            }
        }
        // A restored version can conflict with another new one. Each round rejects a new version, so this ends.
        while let Some((path, error)) = next.first_conflict(self) {
            reject(&mut next, path, error);
        }
        let rejected = texts.files.iter().filter(|it| errors.contains_key(&it.0));
        next.retain_moved(self, |name| {
            rejected.clone().any(|(path, text)| match text {
                Ok(text) => may_define(text.0.text(), name),
                Err(_) => !self.files.contains_key(path),
            })
        });
        let rejected = texts.files.iter().filter_map(|(path, text)| {
            let error = errors.remove(path)?;
            let last_good = self.files.get(path);
            let last_good = last_good.filter(|file| !file.policies.is_empty());
            let text = text.as_ref().map_or("", |text| text.0.text());
            Some(RejectedFile {
                path: path.clone(),
                error,
                is_missing: last_good.is_none(),
                is_list: false,
                policies: last_good.map_or_else(
                    || probable_policies(path, text),
                    |file| file.policies.keys().cloned().collect(),
                ),
            })
        });
        (next, rejected.collect())
    }

    /// Keeps the policies of `previous` that no file defines any more, if they may have moved.
    fn retain_moved(&mut self, previous: &Self, may_have_moved: impl Fn(&str) -> bool) {
        let defined: BTreeSet<_> = self
            .files
            .values()
            .flat_map(|it| it.policies.keys())
            .collect();
        let files = previous.files.values();
        let files = files.map(|it| (Arc::clone(it), it.policies.keys().cloned().collect()));
        for (file, mut names) in previous.retained.iter().cloned().chain(files) {
            names.retain(|name| !defined.contains(name) && may_have_moved(name));
            if !names.is_empty() {
                self.retained.push((file, names));
            }
        }
    }

    /// Compiles the files, as [`Self::updated`] chose them for `texts`.
    pub fn compile(
        &self,
        texts: &FolderTexts,
        hash_key: &HashKey,
    ) -> Result<PolicyFile, ConfigError> {
        let (mut policies, mut settings) = (Policies::new(), Settings::default());
        for (path, reason) in &texts.skipped {
            settings.warnings.push(unreadable(path, *reason));
        }
        for (path, file) in &self.files {
            if file.policies.is_empty() {
                settings.warnings.push(unreadable(path, NO_LIMITS));
            }
            settings.extend(file.text.add_to(&mut policies, hash_key, |_| true)?);
        }
        for (file, names) in &self.retained {
            let mut retained = file
                .text
                .add_to(&mut policies, hash_key, |it| names.contains(it))?;
            // They would point into a text that no longer exists.
            retained.warnings.clear();
            settings.extend(retained);
        }
        settings.folder = Some(self.clone());
        Ok(PolicyFile {
            policies,
            settings,
            digest: texts.digest(),
        })
    }

    fn validate(&self, path: &Path, text: PolicyText) -> Result<Arc<ValidFile>, ConfigError> {
        let previous = self.files.get(path);
        if let Some(unchanged) = previous.filter(|it| it.text == text) {
            return Ok(Arc::clone(unchanged));
        }
        let file = ValidFile::new(text)?;
        // A file with only comments is a placeholder. A blank one may have been truncated before this node saw it.
        let is_blank = file
            .text
            .0
            .text()
            .trim_start_matches('\u{feff}')
            .trim()
            .is_empty();
        let had_limits = previous.is_some_and(|previous| !previous.policies.is_empty());
        if file.policies.is_empty() && (is_blank || had_limits) {
            return Err(unreadable(path, NO_LIMITS));
        }
        Ok(Arc::new(file))
    }

    /// A file that defines another file's policy. The file that had it in `previous` keeps it, or else one that
    /// has its limits, or else the one that is named after it, or else the first.
    fn first_conflict(&self, previous: &Self) -> Option<(PathBuf, ConfigError)> {
        let mut owners = HashMap::new();
        for (path, file) in &self.files {
            for (name, span) in &file.policies {
                let second = (path, &file.text.0, span);
                let Some(first) = owners.insert(name, second) else {
                    continue;
                };
                let had_it = |file: &Arc<ValidFile>| file.policies.contains_key(name);
                let has_limits = |file: &Arc<ValidFile>| !file.switched_off.contains(name);
                let claim = |path: &PathBuf| {
                    (
                        previous.files.get(path).is_some_and(had_it),
                        self.files.get(path).is_some_and(has_limits),
                        path.file_stem() == Some(name.as_ref()),
                    )
                };
                let ((owner, ..), (path, source, span)) = match claim(path) > claim(first.0) {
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

/// A policy file whose current text is not in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedFile {
    pub path: PathBuf,
    pub error: ConfigError,
    /// Whether there is no last good version to run instead.
    pub is_missing: bool,
    /// Whether it is a file of networks, so that the newest policies run with its last good version.
    pub is_list: bool,
    /// A scoped token that has all of these may read the error. If this is empty, none may.
    pub policies: BTreeSet<String>,
}

impl RejectedFile {
    /// A reload of a single file or a whole folder that failed, and left all policies as they were.
    pub fn whole(path: &Path, error: ConfigError) -> Self {
        Self {
            path: path.to_owned(),
            error,
            is_missing: false,
            is_list: false,
            policies: BTreeSet::new(),
        }
    }

    /// Returns the first error of a file that is worse than empty. A folder of empty files loads.
    pub(super) fn require_only_empty(files: &[Self]) -> Result<(), ConfigError> {
        let invalid = files
            .iter()
            .find(|file| file.error != unreadable(&file.path, NO_LIMITS));
        invalid.map_or(Ok(()), |file| Err(file.error.clone()))
    }
}

/// The quoted values of `policy =` in a text that need not be TOML, or else the file's own name.
fn probable_policies(path: &Path, text: &str) -> BTreeSet<String> {
    const QUOTES: [char; 2] = ['"', '\''];
    let names = text.match_indices("policy").filter_map(|(start, key)| {
        let value = text
            .get(start + key.len()..)?
            .trim_start()
            .strip_prefix('=')?;
        let mut parts = value.trim_start().strip_prefix(QUOTES)?.split(QUOTES);
        Some(parts.next()?.lines().next()?.to_owned())
    });
    let mut names: BTreeSet<_> = names.collect();
    if names.is_empty() {
        names.extend(
            path.file_stem()
                .map(|stem| stem.to_string_lossy().into_owned()),
        );
    }
    names
}

/// Whether a text, which need not be TOML, has the name as a word. The default policy needs no name.
fn may_define(text: &str, policy: &str) -> bool {
    let is_in_word = |it: char| it.is_alphanumeric() || it == '-' || it == '_';
    policy == DEFAULT_POLICY
        || text.match_indices(policy).any(|(start, _)| {
            let (before, after) = (
                text.split_at(start).0,
                text.split_at(start + policy.len()).1,
            );
            !before.ends_with(is_in_word) && !after.starts_with(is_in_word)
        })
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ValidFile {
    pub(super) text: PolicyText,
    /// Where the file first names each of its policies.
    pub(super) policies: BTreeMap<String, Range<usize>>,
    /// The policies that have a `[[policy]]` but no limit.
    switched_off: BTreeSet<String>,
}

impl ValidFile {
    pub(super) fn new(text: PolicyText) -> Result<Self, ConfigError> {
        // The hash key does not affect validity.
        text.compile(&HashKey::new([0; 16]))?;
        let mut policies = BTreeMap::new();
        let raw: RawFile = text.0.parse()?;
        for table in raw.limit {
            let limit = table.get_ref();
            let span = limit
                .policy
                .as_ref()
                .map_or_else(|| table.span(), |it| it.span());
            policies.entry(limit.policy().to_owned()).or_insert(span);
        }
        let mut switched_off = BTreeSet::new();
        for name in raw.policy.into_iter().map(|policy| policy.name) {
            if !policies.contains_key(name.get_ref()) {
                policies.insert(name.get_ref().clone(), name.span());
                switched_off.insert(name.into_inner());
            }
        }
        Ok(Self {
            text,
            policies,
            switched_off,
        })
    }
}

/// The `.toml` files of a folder at one moment, not yet compiled.
#[derive(Debug, Default)]
pub struct FolderTexts {
    files: Vec<(PathBuf, Result<PolicyText, ConfigError>)>,
    /// The skipped entries that cause a warning, each with the reason.
    skipped: Vec<(PathBuf, &'static str)>,
}

impl FolderTexts {
    /// Fails only if the folder itself is unreadable or too large.
    pub fn read(folder: &Path) -> Result<Self, ConfigError> {
        let (mut texts, mut bytes) = (Self::default(), 0);
        let paths = visible_entries(folder)?;
        let entries = paths.len();
        let mut networks = NetworkFiles::default();
        for path in paths {
            if path
                .extension()
                .is_some_and(|it| it.eq_ignore_ascii_case("toml"))
            {
                let source = check_no_pipe(&path).and_then(|()| Source::read(&path));
                bytes += source.as_ref().map_or(0, |source| source.text().len());
                let text = source.map(|source| PolicyText::with_networks(source, &mut networks));
                texts.files.push((path, text));
            } else if path.is_dir() {
                texts
                    .skipped
                    .push((path, "policies are not read from subfolders"));
            } else if MISTYPED_ENDINGS
                .iter()
                .any(|it| path.to_string_lossy().to_lowercase().ends_with(it))
            {
                texts
                    .skipped
                    .push((path, "policies are read only from .toml files"));
            }
            check_size(folder, entries, bytes)?;
        }
        for text in texts.files.iter().flat_map(|(_, text)| text) {
            for (name, _) in text.1.versions() {
                let list = text.0.resolve(name);
                texts.skipped.retain(|(path, _)| !list.starts_with(path));
            }
        }
        Ok(texts)
    }

    /// Replaces each broken file of networks that has a version in `last_good`, and returns those files.
    pub fn fall_back(&mut self, last_good: &NetworkFiles) -> Vec<RejectedFile> {
        let texts = self.files.iter_mut().flat_map(|(_, text)| text);
        let broken = texts.flat_map(|text| text.fall_back(last_good));
        let by_path = BTreeMap::from_iter(broken.map(|file| (file.path.clone(), file)));
        by_path.into_values().collect()
    }

    /// Compiles the folder, or returns the first error of any file. An empty file is only a warning.
    pub fn compile(&self, hash_key: &HashKey) -> Result<PolicyFile, ConfigError> {
        let (folder, rejected) = PolicyFolder::default().updated(self);
        RejectedFile::require_only_empty(&rejected)?;
        let mut compiled = folder.compile(self, hash_key)?;
        let mut of_empty_files = Settings::default();
        of_empty_files
            .warnings
            .extend(rejected.into_iter().map(|file| file.error));
        compiled.settings.extend(of_empty_files);
        Ok(compiled)
    }

    /// The path and text of each readable file.
    pub fn files(&self) -> impl Iterator<Item = (&Path, &str)> {
        let files = self.files.iter();
        files.filter_map(|(path, text)| Some((path.as_path(), text.as_ref().ok()?.0.text())))
    }

    /// Changes when a name or a text does.
    pub fn digest(&self) -> Digest {
        let paths = self
            .files
            .iter()
            .map(|it| &it.0)
            .chain(self.skipped.iter().map(|it| &it.0));
        let texts = self.files.iter().flat_map(|(_, text)| match text {
            Ok(text) => text.parts().collect(),
            Err(_) => vec!["unreadable"],
        });
        Digest::of(paths.filter_map(|it| it.to_str()).chain(texts))
    }
}
