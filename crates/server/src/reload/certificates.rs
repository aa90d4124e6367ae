//! Reloads a node's certificate files, and warns before its certificate expires.

use std::sync::Arc;

use tollgate_config::{ConfigError, CredentialFiles, CredentialTexts, Digest};
use tollgate_node::{
    TokioClock,
    credentials::{CredentialsError, Lifetime},
};

use super::Source;
use crate::service::Service;

/// The certificate files of a running node.
#[derive(Debug)]
pub(crate) struct CertificateSource {
    files: CredentialFiles,
    service: Arc<Service>,
    expiry: ExpiryWarnings,
    /// Files that were rejected only because the certificate is not valid yet. They are retried after each
    /// poll.
    not_yet_valid: Option<CredentialTexts>,
}

impl CertificateSource {
    pub(crate) fn new(files: CredentialFiles, service: Arc<Service>) -> Self {
        Self {
            files,
            service,
            expiry: ExpiryWarnings::default(),
            not_yet_valid: None,
        }
    }

    fn activate(&self, texts: &CredentialTexts) -> Result<(), ConfigError> {
        let credentials = self.service.check_credentials(texts)?;
        self.service.replace_credentials(&credentials);
        Ok(())
    }
}

impl Source for CertificateSource {
    type Text = CredentialTexts;

    const NAME: &'static str = "certificates";

    fn read(&self) -> Result<CredentialTexts, ConfigError> {
        self.files.read()
    }

    fn digest(texts: &CredentialTexts) -> Digest {
        texts.digest()
    }

    fn apply(&mut self, read: Result<CredentialTexts, ConfigError>) {
        self.not_yet_valid = None;
        let result = read.and_then(|texts| {
            let result = self.activate(&texts);
            if let Err(ConfigError::Credentials {
                reason: CredentialsError::NotValidYet,
                ..
            }) = &result
            {
                self.not_yet_valid = Some(texts);
            }
            result
        });
        if let Err(error) = result {
            self.service.reject_credentials(&error);
        }
    }

    fn after_poll(&mut self) {
        // The CA's clock may be slightly ahead of this node's.
        if let Some(texts) = self
            .not_yet_valid
            .take_if(|texts| self.service.check_credentials(texts).is_ok())
        {
            self.apply(Ok(texts));
        }
        let lifetime = self.service.certificate();
        let Lifetime {
            until_unix_seconds, ..
        } = lifetime;
        let now = TokioClock::system_unix_seconds();
        match self.expiry.due(now, lifetime) {
            Some(Warning::Soon { days }) => tracing::warn!(
                days,
                until_unix_seconds,
                "this node's certificate expires soon: issue a new one"
            ),
            Some(Warning::Expired) => tracing::error!(
                until_unix_seconds,
                "this node's certificate has expired: no new connection is made with it; issue a \
                 new one now"
            ),
            None => {}
        }
    }
}

const DAY: u64 = 86_400;
/// Warnings start this long before expiry.
const WARNING_PERIOD: u64 = 30 * DAY;
/// Warnings also wait for the last third of the lifetime, so that a new short-lived certificate causes none.
const LIFETIME_DIVISOR: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Warning {
    /// This many whole days are left.
    Soon {
        days: u64,
    },
    Expired,
}

/// Limits expiry warnings to one a day. A different certificate, or the expiry itself, is reported at once.
#[derive(Debug, Default)]
struct ExpiryWarnings {
    last_warning: Option<(Lifetime, u64)>,
}

impl ExpiryWarnings {
    /// The warning to log for the active certificate at the Unix time `now`, if one is due.
    fn due(&mut self, now: u64, lifetime: Lifetime) -> Option<Warning> {
        let Lifetime {
            from_unix_seconds: from,
            until_unix_seconds: until,
        } = lifetime;
        let ahead = WARNING_PERIOD.min(until.saturating_sub(from) / LIFETIME_DIVISOR);
        let is_expired = now > until;
        let is_recent = |(of, at): (Lifetime, u64)| {
            of == lifetime && now < at.saturating_add(DAY) && is_expired == (at > until)
        };
        if now < until.saturating_sub(ahead) || self.last_warning.is_some_and(is_recent) {
            return None;
        }
        self.last_warning = Some((lifetime, now));
        Some(if is_expired {
            Warning::Expired
        } else {
            Warning::Soon {
                days: until.saturating_sub(now) / DAY,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use tollgate_node::credentials::Lifetime;

    use super::{DAY, ExpiryWarnings, Warning};

    fn days(from: u64, until: u64) -> Lifetime {
        Lifetime {
            from_unix_seconds: from * DAY,
            until_unix_seconds: until * DAY,
        }
    }

    #[test]
    fn a_warning_comes_thirty_days_before_and_then_daily() {
        let (mut expiry, year) = (ExpiryWarnings::default(), days(1000, 1366));
        let soon = |days| Some(Warning::Soon { days });
        assert_eq!(expiry.due(1000 * DAY, year), None);
        assert_eq!(expiry.due(1336 * DAY - 1, year), None);
        assert_eq!(expiry.due(1336 * DAY, year), soon(30));
        assert_eq!(expiry.due(1337 * DAY - 1, year), None);
        assert_eq!(expiry.due(1337 * DAY, year), soon(29));
        assert_eq!(expiry.due(1366 * DAY - 1, year), soon(0));
        assert_eq!(expiry.due(1366 * DAY + 1, year), Some(Warning::Expired));
        assert_eq!(expiry.due(1366 * DAY + 2, year), None);
        assert_eq!(expiry.due(1367 * DAY + 1, year), Some(Warning::Expired));
    }

    #[test]
    fn a_short_lifetime_warns_only_in_its_last_third() {
        let (mut expiry, short) = (ExpiryWarnings::default(), days(1000, 1003));
        assert_eq!(expiry.due(1002 * DAY - 1, short), None);
        assert!(expiry.due(1002 * DAY, short).is_some());
        let next = days(1002, 1005);
        assert_eq!(expiry.due(1002 * DAY + 1, next), None);
        assert!(
            expiry.due(1004 * DAY, next).is_some(),
            "a new certificate gets its own warning"
        );
    }
}
