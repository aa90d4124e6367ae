//! Reloads the policy file.

use std::{path::PathBuf, sync::Arc};

use super::Source;
use crate::{
    adapter::NodeAdapter,
    config::{ConfigError, Digest, PolicyText, check_no_pipe},
};

/// The policy file of a running node.
#[derive(Debug)]
pub(crate) struct PolicySource {
    pub(crate) file: PathBuf,
    pub(crate) adapter: Arc<NodeAdapter>,
}

impl Source for PolicySource {
    type Text = PolicyText;

    const NAME: &'static str = "policies";

    fn read(&self) -> Result<PolicyText, ConfigError> {
        check_no_pipe(&self.file)?;
        PolicyText::read(&self.file)
    }

    fn digest(text: &PolicyText) -> Digest {
        text.digest()
    }

    fn apply(&mut self, read: Result<PolicyText, ConfigError>) {
        match read.and_then(|text| text.compile(self.adapter.hash_key())) {
            // Every check that names a policy would be an error: a truncated file must not be an outage.
            Ok(new) if new.policies.is_empty() && self.adapter.has_policies() => {
                let file = self.file.clone();
                self.adapter.reject_policies(&ConfigError::Emptied { file });
            }
            Ok(file) => self.adapter.replace_policies(file),
            Err(error) => self.adapter.reject_policies(&error),
        }
    }
}
