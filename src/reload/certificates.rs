//! The files that a node proves itself with, as they are watched; and the warning before its certificate expires.

use std::sync::Arc;

use tollgate_node::{
    TokioClock,
    credentials::{CredentialsError, Lifetime},
};

use super::Source;
use crate::{
    adapter::Edge,
    config::{ConfigError, CredentialFiles, CredentialTexts, Digest},
};

/// The credentials of a running node.
#[derive(Debug)]
pub(crate) struct CertificateSource {
    files: CredentialFiles,
    edge: Arc<Edge>,
    expiry: Expiry,
    /// What was refused for no other reason than that its time has not come.
    early: Option<CredentialTexts>,
}

impl CertificateSource {
    pub(crate) fn new(files: CredentialFiles, edge: Arc<Edge>) -> Self {
        Self {
            files,
            edge,
            expiry: Expiry::default(),
            early: None,
        }
    }

    /// Whether it was put in force.
    fn put_in_force(&self, texts: &CredentialTexts) -> Result<(), ConfigError> {
        let credentials = self.edge.check_credentials(texts)?;
        self.edge.replace_credentials(&credentials);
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

    fn take(&mut self, read: Result<CredentialTexts, ConfigError>) {
        self.early = None;
        let taken = read.and_then(|texts| {
            let taken = self.put_in_force(&texts);
            if let Err(ConfigError::Credentials {
                reason: CredentialsError::NotValidYet,
                ..
            }) = &taken
            {
                self.early = Some(texts);
            }
            taken
        });
        if let Err(error) = taken {
            self.edge.reject_credentials(&error);
        }
    }

    fn looked(&mut self) {
        // The authority's clock may be ahead of this one by a moment.
        if let Some(texts) = self
            .early
            .take_if(|texts| self.edge.check_credentials(texts).is_ok())
        {
            self.take(Ok(texts));
        }
        let lifetime = self.edge.certificate();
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
                "this node's certificate has expired: no new connection is made with it"
            ),
            None => {}
        }
    }
}

const DAY: u64 = 86_400;
/// The first warning comes so long before.
const AHEAD: u64 = 30 * DAY;
/// But not before this part of the certificate's time is left: one that lives for a day is no reason to warn when it
/// is new.
const LAST_PART: u64 = 3;

/// A warning that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Warning {
    /// So many whole days are left.
    Soon { days: u64 },
    /// None is.
    Expired,
}

/// What was warned of last.
#[derive(Debug, Default)]
struct Expiry {
    told: Option<(Lifetime, u64)>,
}

impl Expiry {
    /// What to say now of the certificate in force, at this Unix time.
    fn due(&mut self, now: u64, lifetime: Lifetime) -> Option<Warning> {
        let Lifetime {
            from_unix_seconds: from,
            until_unix_seconds: until,
        } = lifetime;
        let ahead = AHEAD.min(until.saturating_sub(from) / LAST_PART);
        let is_expired = now > until;
        let is_told = |(of, at): (Lifetime, u64)| {
            of == lifetime && now < at.saturating_add(DAY) && is_expired == (at > until)
        };
        if now < until.saturating_sub(ahead) || self.told.is_some_and(is_told) {
            return None;
        }
        self.told = Some((lifetime, now));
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

    use super::{DAY, Expiry, Warning};

    fn days(from: u64, until: u64) -> Lifetime {
        Lifetime {
            from_unix_seconds: from * DAY,
            until_unix_seconds: until * DAY,
        }
    }

    #[test]
    fn a_warning_comes_thirty_days_before_and_then_daily() {
        let (mut expiry, year) = (Expiry::default(), days(1000, 1366));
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
    fn a_short_life_is_warned_of_in_its_last_third() {
        let (mut expiry, short) = (Expiry::default(), days(1000, 1003));
        assert_eq!(expiry.due(1002 * DAY - 1, short), None);
        assert!(expiry.due(1002 * DAY, short).is_some());
        let next = days(1002, 1005);
        assert_eq!(expiry.due(1002 * DAY + 1, next), None);
        assert!(
            expiry.due(1004 * DAY, next).is_some(),
            "not told of this one"
        );
    }
}
