//! Keeps `replay` and `bench` from putting their checks on a bill.

use tollgate_api::LimitOutline;
use tollgate_config::ClientTls;
use tollgate_logs::format::printable;

use super::{Failure, policies::running_limits};
use crate::http_client::{Call, Connection, NodeUrl};

/// A load of checks that is about to start.
pub(super) struct Load<'a> {
    pub(super) nodes: &'a [NodeUrl],
    pub(super) token: Option<&'a str>,
    pub(super) policy: &'a str,
    /// Whether its checks have the attributes of a limit's key.
    pub(super) reaches: fn(&LimitOutline) -> bool,
    /// Whether it goes to `nodes`, and so reports by itself that none responds.
    pub(super) is_http: bool,
}

impl Load<'_> {
    /// Fails unless a node shows that the load charges no metered limit.
    pub(super) async fn require_unbilled(&self, tls: &ClientTls) -> Result<(), Failure> {
        let mut failure = None;
        for url in self.nodes {
            let call = Call::read("/v1/policies").with_token(self.token);
            match Connection::with_tls(url.clone(), tls).call(call).await {
                Ok(response) => return self.judge(&running_limits(response).map_err(unknown)?),
                Err(error) => failure = (!self.is_http).then_some(error),
            }
        }
        failure.map_or(Ok(()), |error| Err(unknown(error)))
    }

    fn judge(&self, limits: &[LimitOutline]) -> Result<(), Failure> {
        let prefix = format!("{}/", self.policy);
        let mut own = limits.iter().filter(|it| it.name.starts_with(&prefix));
        let billed = own.find(|limit| limit.is_metered() && (self.reaches)(limit));
        billed.map_or(Ok(()), |limit| {
            Err(Failure::Usage(format!(
                "{} has `meter`, so these checks would be billed; name another policy with --policy, or pass --allow-billed",
                printable(&limit.name)
            )))
        })
    }
}

fn unknown(cause: impl std::fmt::Display) -> Failure {
    Failure::Usage(format!(
        "cannot tell whether these checks would be billed ({cause}); give --to a node whose policies \
         this command may read, or pass --allow-billed"
    ))
}
