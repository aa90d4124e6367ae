//! The copy of the policies that a development cluster runs, which follows edits to the original.
//!
//! The nodes read only the copy. An edit to either therefore applies, and the later one wins.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use tollgate_config::{Digest, FolderTexts, PolicyFile, PolicyText};
use tollgate_limit::HashKey;

use crate::{
    command::{Failure, files, policies::print_warnings},
    output,
};

/// The policies without `--policies`.
const SAMPLE_POLICIES: &str = include_str!("sample_policies.toml");
/// The file that nodes read their policies from.
pub(super) const POLICIES: &str = "policies.toml";
/// The folder that replaces it if `--policies` names one.
const POLICY_FOLDER: &str = "policies";
/// Two of these polls and a node's own reload fit in the documented two seconds.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The text of each file, by its path in the cluster's folder.
type Texts = BTreeMap<PathBuf, String>;

#[derive(Debug)]
pub(super) struct PolicyCopy {
    /// The name of the copied file or folder.
    pub(super) name: &'static str,
    /// `None` for the sample, and for a pipe, which can be read only once.
    pub(super) original: Option<PathBuf>,
    folder: PathBuf,
    written: Texts,
    /// The copy's digest before the user first edited it.
    unedited: Option<Digest>,
    /// The original's digest at the last poll, and when it was last copied or rejected.
    polled: Option<Digest>,
    handled: Option<Digest>,
}

impl PolicyCopy {
    /// Validates the policies before any node starts, and copies them into `folder`.
    pub(super) fn make(path: Option<&Path>, folder: &Path) -> Result<(Self, PolicyFile), Failure> {
        let original = path.filter(|it| it.is_file() || it.is_dir());
        let handled = original.and_then(digest);
        let (texts, compiled) = read(path)?;
        let mut copy = Self {
            name: match path.is_some_and(Path::is_dir) {
                true => POLICY_FOLDER,
                false => POLICIES,
            },
            original: original.map(Path::to_owned),
            folder: folder.to_owned(),
            written: Texts::new(),
            unedited: None,
            polled: handled,
            handled,
        };
        if copy.name == POLICY_FOLDER {
            files::make_folder(&folder.join(POLICY_FOLDER))?;
        }
        copy.write(texts)?;
        Ok((copy, compiled))
    }

    pub(super) fn is_edited(&self) -> bool {
        digest(&self.folder.join(self.name)).is_some_and(|it| Some(it) != self.unedited)
    }

    /// Copies the original if it has changed, and was the same at the last poll, so that it is not half written.
    pub(super) fn poll(&mut self) {
        let Some(original) = self.original.clone() else {
            return;
        };
        let current = digest(&original);
        if std::mem::replace(&mut self.polled, current) != current || self.handled == current {
            return;
        }
        self.handled = current;
        let copied = read(Some(&original)).and_then(|(texts, compiled)| {
            // A running node rejects such a file, which it takes for a truncated one.
            if compiled.policies.is_empty() && !original.is_dir() {
                let message = format!("{}: contains no limits", original.display());
                return Err(Failure::Usage(message));
            }
            self.write(texts)
        });
        match copied {
            Ok(()) => output::note(format_args!("{} changed; reloading", original.display())),
            Err(error) => output::note(format_args!("{error}\nthe nodes keep their policies")),
        }
    }

    /// Writes or removes the files that differ from the last copy.
    fn write(&mut self, texts: Texts) -> Result<(), Failure> {
        let was_edited = self.unedited.is_some() && self.is_edited();
        for (name, old) in &self.written {
            let path = self.folder.join(name);
            let new = texts.get(name);
            let is_unique = |text: String| text != *old && Some(&text) != new;
            if new != Some(old) && fs::read_to_string(&path).is_ok_and(is_unique) {
                let saved = format!("{}.edited", path.display());
                fs::copy(&path, &saved)?;
                output::note(format_args!("your edits to the copy are now in {saved}"));
            }
            if new.is_none() {
                files::remove(&path)?;
            }
        }
        for (name, text) in &texts {
            let path = self.folder.join(name);
            if self.written.get(name) != Some(text) {
                files::make_folder(path.parent().unwrap_or(&self.folder))?;
                fs::write(path, text)?;
            }
        }
        self.written = texts;
        if !was_edited {
            self.unedited = digest(&self.folder.join(self.name));
        }
        Ok(())
    }
}

/// Reads and validates the policies, with the files of networks that they name by a relative path.
fn read(path: Option<&Path>) -> Result<(Texts, PolicyFile), Failure> {
    let hash_key = &HashKey::new([0; 16]);
    let mut texts = Texts::new();
    let (base, compiled) = if let Some(folder) = path.filter(|it| it.is_dir()) {
        let (base, found) = (Path::new(POLICY_FOLDER), FolderTexts::read(folder)?);
        for (file, text) in found.files() {
            texts.insert(base.join(file.file_name().unwrap_or_default()), text.into());
        }
        (base, found.compile(hash_key)?)
    } else {
        let text = path.map_or_else(|| Ok(SAMPLE_POLICIES.to_owned()), files::read)?;
        let file = path.unwrap_or_else(|| Path::new(POLICIES));
        let compiled = PolicyFile::parse(file, &text, hash_key)?;
        texts.insert(POLICIES.into(), text);
        (Path::new(""), compiled)
    };
    let networks = compiled.settings.networks.texts();
    for (name, text) in networks.filter(|(name, _)| Path::new(name).is_relative()) {
        if Path::new(name).iter().any(|part| part == "..") {
            return Err(Failure::Usage(format!(
                "dev runs a copy of the policies, so name {name:?} by an absolute path"
            )));
        }
        texts.insert(base.join(name), text);
    }
    print_warnings(&compiled);
    Ok((texts, compiled))
}

/// `None` if the policies cannot be read.
fn digest(path: &Path) -> Option<Digest> {
    match path.is_dir() {
        true => Some(FolderTexts::read(path).ok()?.digest()),
        false => Some(PolicyText::read(path).ok()?.digest()),
    }
}
