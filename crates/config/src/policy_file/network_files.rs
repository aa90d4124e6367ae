//! The files that conditions name with `ip = { file = "..." }`.
//!
//! They are read together with the policy file. A job usually writes them, so a broken one falls
//! back to its last good version and does not block changes to the policy.
//!
//! A version of a file is parsed when it is first needed, and then loses its text. Conditions,
//! policy files and reloads share that one copy.

use std::{
    collections::BTreeMap,
    fs,
    panic::UnwindSafe,
    path::Path,
    sync::{Arc, LazyLock},
};

use ipnet::IpNet;
use tollgate_limit::{AttributeRules, NetworkList};

use super::{RejectedFile, limit::RawLimit, raw_file::RawFile};
use crate::{
    ConfigError, DataDir, Digest,
    change_detector::stop_tracking,
    folder::unreadable,
    network_list::{self, SPLIT},
    source::{Source, decode_lossy, read_bytes},
};

/// The most files that one policy file may name.
const MAX_FILES: usize = 32;
const MAX_FILE_BYTES: u64 = 16 << 20;
/// The most bytes in all files of a policy file or folder. A change to one makes the node read all.
const MAX_TOTAL_BYTES: usize = 128 << 20;
/// Holds a JSON object with each file as a plain list.
const SAVED: &str = "last_good_networks";

/// Files of networks, by the names that the policies use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkFiles(BTreeMap<String, Result<Arc<NetworkFile>, ConfigError>>);

impl NetworkFiles {
    /// Reads the files that `policies` names, unless `self` has them from another policy file of
    /// the same folder. Errors are reported when `policies` is compiled.
    pub(super) fn read(&mut self, policies: &Source) -> Self {
        let mut files = BTreeMap::new();
        for name in names_in(policies) {
            let (path, count) = (policies.resolve(&name), files.len());
            files.entry(name).or_insert_with_key(|name| {
                if count >= MAX_FILES {
                    let reason = format!("a policy file may name {MAX_FILES} files");
                    return Err(unreadable(&path, reason));
                }
                let readable = self.0.values().flatten();
                let room = MAX_TOTAL_BYTES.saturating_sub(readable.map(|file| file.bytes).sum());
                let entry = self.0.entry(name.clone());
                entry
                    .or_insert_with(|| NetworkFile::read(&path, room))
                    .clone()
            });
        }
        Self(files)
    }

    /// The name of each readable file, and a text that changes with its content.
    pub(super) fn versions(&self) -> impl Iterator<Item = (&str, &str)> {
        let files = self.0.iter();
        files.filter_map(|(name, file)| Some((name.as_str(), file.as_ref().ok()?.digest.as_str())))
    }

    /// The networks of a valid file.
    #[must_use]
    pub fn list(&self, name: &str) -> Option<Arc<NetworkList>> {
        self.parsed(name).cloned()
    }

    /// The name of each valid file, and its networks as a plain list.
    pub fn texts(&self) -> impl Iterator<Item = (&str, String)> {
        let names = self.0.keys();
        names.filter_map(|name| Some((name.as_str(), plain_text(self.parsed(name)?))))
    }

    fn parsed(&self, name: &str) -> Option<&Arc<NetworkList>> {
        self.0.get(name)?.as_ref().ok()?.parsed.as_ref().ok()
    }

    /// Those that `policies` names.
    pub(super) fn named_by(&self, policies: &Source) -> Self {
        let (mut files, names) = (self.clone(), names_in(policies));
        files.0.retain(|name, _| names.contains(name));
        files
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Replaces each broken file that has a version in `last_good`, and returns those files.
    /// An unchanged file takes the networks of that version, and is not parsed again.
    pub(super) fn fall_back(&mut self, policies: &Source, last_good: &Self) -> Vec<RejectedFile> {
        let mut rejected = Vec::new();
        for (name, previous) in &last_good.0 {
            let Some(current) = self.0.get(name) else {
                continue;
            };
            if current != previous {
                let Err(error) = self.networks(policies, name) else {
                    continue;
                };
                rejected.push(RejectedFile {
                    is_list: true,
                    ..RejectedFile::whole(&policies.resolve(name), error)
                });
            }
            self.0.insert(name.clone(), previous.clone());
        }
        rejected
    }

    /// Gives each condition that names files their networks.
    pub(super) fn fill(
        &self,
        policies: &Source,
        limit: &mut RawLimit,
        rules: &AttributeRules,
    ) -> Result<(), ConfigError> {
        for (attribute, values) in limit.tables_mut().flat_map(|table| &mut table.0) {
            let mut lists = Vec::new();
            for name in &values.get_ref().files {
                if !rules.is_address(attribute) {
                    let (wrong, right) = (
                        "only ip can name a file",
                        "list the values here, or quote a name that contains a dot",
                    );
                    return Err(policies.mistake(&values.span(), attribute, wrong, right));
                }
                lists.push(self.networks(policies, name)?);
            }
            values.get_mut().lists = lists;
        }
        Ok(())
    }

    fn networks(&self, policies: &Source, name: &str) -> Result<Arc<NetworkList>, ConfigError> {
        let path = policies.resolve(name);
        let file = self.0.get(name).cloned();
        let file = file.ok_or_else(|| unreadable(&path, "write `file` without escapes"))??;
        match &*file.parsed {
            Ok(list) => Ok(Arc::clone(list)),
            Err(reason) => Err(unreadable(&path, reason)),
        }
    }

    /// Blocks until a copy is written. A failure is logged, and leaves the previous copy.
    pub(super) fn save(&self, data: &DataDir) {
        let json = serde_json::to_string(&BTreeMap::from_iter(self.texts())).unwrap_or_default();
        let previous = data.read(SAVED).ok().flatten();
        if previous.as_deref().map_or("{}", str::trim_end) != json
            && let Err(error) = data.write(SAVED, &json)
        {
            tracing::warn!(
                target: "tollgate::config",
                %error,
                "cannot save the last good lists of networks; make data_dir writable"
            );
        }
    }

    /// The saved copy. A damaged one counts as none.
    pub(super) fn restore(data_dir: &Path) -> Self {
        let json = fs::read(data_dir.join(SAVED)).unwrap_or_default();
        let saved: BTreeMap<String, String> = serde_json::from_slice(&json).unwrap_or_default();
        let files = saved.into_iter();
        let files = files.map(|(name, text)| (name, Ok(NetworkFile::new(text.into_bytes()))));
        Self(files.collect())
    }
}

/// One version of a file.
#[derive(Debug)]
struct NetworkFile {
    digest: String,
    bytes: usize,
    parsed: LazyLock<Result<Arc<NetworkList>, String>, Box<Parser>>,
}

/// Owns the file's content until it runs.
type Parser = dyn FnOnce() -> Result<Arc<NetworkList>, String> + Send + UnwindSafe;

fn plain_text(list: &NetworkList) -> String {
    let line = |network: &IpNet| match network.prefix_len() == network.max_prefix_len() {
        true => format!("{}\n", network.addr()),
        false => format!("{network}\n"),
    };
    list.networks().iter().map(line).collect()
}

impl NetworkFile {
    /// `room` is what other files have left of [`MAX_TOTAL_BYTES`].
    fn read(path: &Path, room: usize) -> Result<Arc<Self>, ConfigError> {
        // Reading a pipe or a terminal would block all reloads.
        let metadata = fs::metadata(path).ok();
        if metadata.as_ref().is_some_and(|found| !found.is_file()) {
            stop_tracking();
            return Err(unreadable(path, "it is not a regular file"));
        }
        let length = metadata.map_or(0, |found| found.len());
        match read_bytes(path, length, MAX_FILE_BYTES) {
            Err(ConfigError::TooLong { max_bytes, .. }) => Err(unreadable(
                path,
                format!("file is larger than {max_bytes} bytes; {SPLIT}"),
            )),
            Ok(content) if content.len() > room => Err(unreadable(
                path,
                "the files of networks exceed 128 MiB in total",
            )),
            content => content.map(Self::new),
        }
    }

    fn new(content: Vec<u8>) -> Arc<Self> {
        Arc::new(Self {
            digest: Digest::of_bytes(&content).text(),
            bytes: content.len(),
            parsed: LazyLock::new(Box::new(move || {
                let networks = network_list::parse(&decode_lossy(&content))?;
                Ok(Arc::new(NetworkList::new(networks)))
            })),
        })
    }
}

impl PartialEq for NetworkFile {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl Eq for NetworkFile {}

fn names_in(policies: &Source) -> Vec<String> {
    // This runs at every read, and most policy files need not be parsed.
    let mut keys = policies.text().split('=');
    if !keys.any(|key| {
        key.trim_end_matches([' ', '\t', '"', '\''])
            .ends_with("file")
    }) {
        return Vec::new();
    }
    let limits = policies.parse::<RawFile>().map(|raw| raw.limit);
    let limits = limits.unwrap_or_default();
    let tables = limits.iter().flat_map(|limit| limit.get_ref().tables());
    tables
        .flat_map(|(_, table)| table.0.values())
        .flat_map(|values| values.get_ref().files.clone())
        .collect()
}
