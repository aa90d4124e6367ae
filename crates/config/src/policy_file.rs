//! `policies.toml`: parses the file and compiles its limits.
//!
//! `tollgate-limit` validates each limit, and this module attaches its errors to their positions in the file.
//! A file is accepted or rejected as a whole.

mod algorithm;
mod attributes;
mod folder;
mod last_good;
mod limit;
mod lint;
mod network_files;
mod raw_amount;
mod raw_file;
mod settings;
mod upgrade_steps;

use std::{
    collections::{BTreeMap, HashMap},
    path::Path,
    sync::Arc,
};

use tollgate_limit::{AttributeRules, HashKey, Policies};

pub use self::folder::{FolderTexts, PolicyFolder, RejectedFile};
pub use self::network_files::NetworkFiles;
pub use self::settings::{PolicySettings, Settings};
use self::{
    limit::{RawLimit, add_limit, add_switched_off, share_settings},
    lint::Linter,
    raw_file::RawFile,
};
use super::{
    error::ConfigError,
    source::{Digest, Source},
};

/// The validated `policies.toml`, or a folder of such files.
#[derive(Debug)]
pub struct PolicyFile {
    /// The compiled policies.
    pub policies: Policies,
    /// The per-policy settings and the file's warnings.
    pub settings: Settings,
    /// The hash of the file's content.
    pub digest: Digest,
}

/// The content of a policy file and its files of networks at one moment, not yet compiled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyText(Source, NetworkFiles);

impl PolicyText {
    /// Reads the file.
    ///
    /// # Errors
    /// The file is missing, not UTF-8 or too large.
    pub fn read(file: &Path) -> Result<Self, ConfigError> {
        Ok(Self::with_networks(
            Source::read(file)?,
            &mut NetworkFiles::default(),
        ))
    }

    /// `known` collects the files of networks that one folder's policy files share.
    fn with_networks(source: Source, known: &mut NetworkFiles) -> Self {
        let networks = known.read(&source);
        Self(source, networks)
    }

    /// Replaces each broken file of networks that has a version in `last_good`, and returns those files.
    pub fn fall_back(&mut self, last_good: &NetworkFiles) -> Vec<RejectedFile> {
        self.1.fall_back(&self.0, last_good)
    }

    /// Texts that change if anything that was read does.
    fn parts(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.0.text()).chain(self.1.versions().flat_map(<[&str; 2]>::from))
    }

    /// A hash of the content, for detecting changes.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of(self.parts())
    }

    /// Compiles the policies.
    ///
    /// # Errors
    /// The first mistake in the file.
    pub fn compile(&self, hash_key: &HashKey) -> Result<PolicyFile, ConfigError> {
        let mut policies = Policies::new();
        let mut settings = self.add_to(&mut policies, hash_key, |_| true)?;
        settings.single_file = Some(self.clone());
        Ok(PolicyFile {
            policies,
            settings,
            digest: self.digest(),
        })
    }

    /// Compiles the file's wanted policies into `policies`, which must have none of their names.
    fn add_to(
        &self,
        policies: &mut Policies,
        hash_key: &HashKey,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Settings, ConfigError> {
        let source = &self.0;
        let mut raw: RawFile = source.parse().map_err(with_advice)?;
        raw.limit.retain(|it| is_wanted(it.get_ref().policy()));
        raw.policy.retain(|it| is_wanted(it.name.get_ref()));
        let mut linter = Linter::new(source);
        let shared = Arc::new(raw.attributes.clone().over(AttributeRules::default()));
        let mut overrides = HashMap::new();
        for policy in &raw.policy {
            linter.check_policy(policy);
            let rules = policy.attributes.clone().over((*shared).clone());
            overrides.insert(policy.name.get_ref().as_str(), Arc::new(rules));
        }
        for limit in raw.limit.iter_mut().map(toml::Spanned::get_mut) {
            let rules = overrides.get(limit.policy()).unwrap_or(&shared);
            self.1.fill(source, limit, rules)?;
        }
        let mut alternatives: BTreeMap<&str, Vec<&Vec<String>>> = BTreeMap::new();
        for limit in raw.limit.iter().map(toml::Spanned::get_ref) {
            for part in limit.key_parts().filter(|part| part.len() > 1) {
                alternatives.entry(limit.policy()).or_default().push(part);
            }
        }
        for (policy, parts) in &alternatives {
            let rules = overrides
                .entry(*policy)
                .or_insert_with(|| Arc::clone(&shared));
            share_settings(parts, Arc::make_mut(rules));
        }
        let rules_of = |policy| overrides.get(policy).unwrap_or(&shared);
        let mut by_policy: BTreeMap<&str, Vec<&RawLimit>> = BTreeMap::new();
        for limit in &raw.limit {
            let policy = limit.get_ref().policy();
            let earlier = by_policy.entry(policy).or_default();
            add_limit(source, limit, rules_of(policy), hash_key, policies, earlier)?;
            earlier.push(limit.get_ref());
        }
        for (&policy, limits) in &by_policy {
            linter.check_limits(limits, rules_of(policy), raw.caller_attributes(policy));
            linter.check_availability(limits, raw.caller_attributes(policy));
        }
        let own = by_policy.keys().filter_map(|name| policies.policy(name));
        let names = by_policy.keys();
        let from_callers = names.flat_map(|name| raw.caller_attributes(name)).cloned();
        linter.check_settings(&raw.attributes, own, &Vec::from_iter(from_callers));
        for policy in &raw.policy {
            let name = policy.name.get_ref();
            if let Some(own) = policies.policy(name) {
                linter.check_settings(&policy.attributes, [own], raw.caller_attributes(name));
            } else {
                linter.check_switched_off(policy);
                add_switched_off(source, &policy.name, rules_of(name), hash_key, policies)?;
            }
        }
        let declared = raw
            .policy
            .iter()
            .map(|policy| policy.name.get_ref().as_str());
        let names = Vec::from_iter(by_policy.into_keys().chain(declared).map(str::to_owned));
        let upgrade_steps = upgrade_steps::find(source, &raw);
        let mut settings = Settings::compile(source, raw.policy)?;
        settings.upgrade_steps = upgrade_steps;
        for name in names {
            policies.set_response_settings(&name, &settings.fingerprint(&name));
        }
        settings.warnings = linter.warnings;
        settings.notes = linter.notes;
        settings.networks = self.1.clone();
        Ok(settings)
    }
}

impl PolicyFile {
    /// Reads and compiles a file, or the `.toml` files of a folder.
    ///
    /// # Errors
    /// A file is unreadable or invalid, or two files define the same policy.
    pub fn load(file: &Path, hash_key: &HashKey) -> Result<Self, ConfigError> {
        if file.is_dir() {
            return FolderTexts::read(file)?.compile(hash_key);
        }
        PolicyText::read(file)?.compile(hash_key)
    }

    /// As [`Self::load`], but a rejected policy file or file of networks falls back to its last good version in `data_dir`.
    pub(crate) fn load_at_startup(
        file: &Path,
        hash_key: &HashKey,
        data_dir: &Path,
    ) -> Result<Self, ConfigError> {
        let networks = NetworkFiles::restore(data_dir);
        if !file.is_dir() {
            return Self::load_single_file(file, hash_key, data_dir, &networks);
        }
        let mut texts = FolderTexts::read(file)?;
        let (digest, broken) = (texts.digest(), texts.fall_back(&networks));
        let (folder, rejected) = PolicyFolder::restore(file, data_dir, &networks).updated(&texts);
        let mut loaded = folder.compile(&texts, hash_key)?;
        if loaded.policies.is_empty() {
            RejectedFile::require_only_empty(&rejected)?;
        }
        loaded.settings.rejected_at_startup = [rejected, broken].concat();
        Ok(Self { digest, ..loaded })
    }

    fn load_single_file(
        file: &Path,
        hash_key: &HashKey,
        data_dir: &Path,
        networks: &NetworkFiles,
    ) -> Result<Self, ConfigError> {
        let (mut digest, mut rejected) = (Digest::of(["unreadable"]), Vec::new());
        let current = PolicyText::read(file).and_then(|mut text| {
            (digest, rejected) = (text.digest(), text.fall_back(networks));
            text.compile(hash_key)
        });
        let error = match &current {
            Ok(loaded) if loaded.policies.is_empty() => Some(ConfigError::Emptied {
                file: file.to_owned(),
            }),
            Ok(_) => None,
            Err(error) => Some(error.clone()),
        };
        let last_good = error.and_then(|error| {
            let saved = PolicyText::restore(file, data_dir, networks)?.compile(hash_key);
            let saved = saved.ok().filter(|saved| !saved.policies.is_empty())?;
            rejected.push(RejectedFile::whole(file, error));
            Some(saved)
        });
        let mut loaded = last_good.map_or(current, Ok)?;
        loaded.settings.rejected_at_startup = rejected;
        Ok(Self { digest, ..loaded })
    }

    /// Compiles `text`. `file` is used in messages, and to find the files of networks.
    ///
    /// # Errors
    /// The first mistake in the text.
    pub fn parse(file: &Path, text: &str, hash_key: &HashKey) -> Result<Self, ConfigError> {
        let source = Source::new(file, text);
        PolicyText::with_networks(source, &mut NetworkFiles::default()).compile(hash_key)
    }
}

/// Adds advice to the serde errors for common mistakes, such as an example of a missing field.
fn with_advice(error: ConfigError) -> ConfigError {
    let ConfigError::Mistake(mut mistake) = error else {
        return error;
    };
    let missing = mistake.wrong.strip_prefix("missing field `");
    let missing = missing.and_then(|rest| rest.strip_suffix('`'));
    let form = REQUIRED_FIELDS
        .iter()
        .find(|(name, _)| Some(*name) == missing);
    if let Some((_, form)) = form {
        (*form).clone_into(&mut mistake.right);
    }
    let wrong = &mistake.wrong;
    let advice = match mistake.field.as_deref() {
        None if wrong == SINGLE_TABLE_ERROR && mistake.excerpt.contains("attributes") => {
            "put it below a [[policy]], or write [attributes] for all policies"
        }
        None if wrong == SINGLE_TABLE_ERROR => {
            "write [[limit]] and [[policy]] with two brackets: there may be several"
        }
        Some("key") if wrong.ends_with("expected a sequence") => "write a list: key = [\"ip\"]",
        Some("statuses") if wrong.ends_with("expected a sequence") => {
            "write a list: statuses = [404]"
        }
        Some("match" | "except") if wrong.ends_with("expected a map") => {
            "write a table: { path = \"/health\" }"
        }
        _ if wrong.starts_with("invalid type: map") && wrong.contains("/v1/*") => {
            "quote a name that contains a dot: \"header.x-api-key\" = \"*\""
        }
        _ => "",
    };
    mistake.right.push_str(advice);
    ConfigError::Mistake(mistake)
}

/// Serde's error for `[limit]` in place of `[[limit]]`.
const SINGLE_TABLE_ERROR: &str = "invalid type: map, expected a sequence";

/// The required fields, each with an example.
const REQUIRED_FIELDS: [(&str, &str); 8] = [
    ("from", "write from = \"quota\", the name of an attribute"),
    ("max", "write max = 100000, the most that a check may state"),
    ("name", "write name = \"per-ip\""),
    ("by", "write by = \"plan\", the name of an attribute"),
    ("values", "write values of that attribute"),
    ("default", "write default = 60, for all other values"),
    (
        "share",
        "write share = 0.2, the share reserved for these values",
    ),
    ("for", "write for = \"1h\""),
];
