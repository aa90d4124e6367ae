//! Watches the secret file, and renews the node's certificate from the last valid version of it.

use std::{sync::Arc, time::Duration};

use tollgate_config::{ConfigError, Digest, SecretFile, check_no_pipe};
use tollgate_node::TokioClock;

use super::Source;
use crate::service::Service;

/// The secrets of a running node.
#[derive(Debug)]
pub(crate) struct SecretSource {
    pub(crate) active: SecretFile,
    pub(crate) lifetime: Duration,
    pub(crate) service: Arc<Service>,
}

impl Source for SecretSource {
    type Text = SecretFile;

    const NAME: &'static str = "secret";

    fn read(&self) -> Result<SecretFile, ConfigError> {
        if !self.active.is_file() {
            return Ok(self.active.clone());
        }
        check_no_pipe(self.active.path())?;
        SecretFile::read(self.active.path())
    }

    fn digest(file: &SecretFile) -> Digest {
        file.digest()
    }

    fn apply(&mut self, read: Result<SecretFile, ConfigError>) {
        let loaded = read.and_then(|file| {
            file.check_replaces(&self.active)?;
            let credentials = file.credentials(&self.service.holder(), self.lifetime)?;
            self.service.replace_credentials(&credentials);
            Ok(file)
        });
        match loaded {
            Ok(file) => self.active = file,
            Err(error) => self.service.reject_credentials(&error),
        }
    }

    fn after_poll(&mut self) {
        let expiry = self.service.certificate().until_unix_seconds;
        if !is_renewal_due(TokioClock::system_unix_seconds(), expiry, self.lifetime) {
            return;
        }
        match self
            .active
            .credentials(&self.service.holder(), self.lifetime)
        {
            Ok(credentials) => self.service.renew_credentials(&credentials),
            Err(error) => self.service.reject_credentials(&error),
        }
    }
}

/// Renews after a third of the lifetime, or if the clock was set back to before the time of issue.
fn is_renewal_due(now: u64, expiry: u64, lifetime: Duration) -> bool {
    let issued = expiry.saturating_sub(lifetime.as_secs());
    !(issued..issued + lifetime.as_secs() / 3).contains(&now)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::is_renewal_due;

    #[test]
    fn renewal_follows_the_clock_in_both_directions() {
        let due = [999, 1000, 1099, 1100, 5000]
            .map(|now| is_renewal_due(now, 1300, Duration::from_secs(300)));
        assert_eq!(due, [true, false, false, true, true]);
    }
}
