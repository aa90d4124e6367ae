//! The DNS lookup of one seed name, which may outlast the discovery round that started it.
//!
//! If the first name server is silent, glibc asks the second only after 5 s. A round cannot wait that long, because it
//! has other addresses to dial. So a slow lookup keeps running, and a later round uses its answer.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use tokio::time::timeout;
use tollgate_cluster::MAX_MEMBERS;
use tollgate_limit::Nanos;

use crate::seeds::{LOOK_UP_TIMEOUT, Resolve};

/// When a lookup is given up. By default, glibc tries up to three servers twice, for 5 s each.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);
const TIMED_OUT: &str = "the lookup timed out";

/// A name's addresses, or why it has none.
type Answer = Result<BTreeSet<SocketAddr>, String>;

/// A lookup in progress. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct NameLookup {
    pub(super) started_at: Nanos,
    answer: Shared<BoxFuture<'static, Answer>>,
}

impl NameLookup {
    pub(super) fn new(now: Nanos, resolver: Arc<dyn Resolve>, host: String, port: u16) -> Self {
        let answer = async move {
            match timeout(GIVE_UP_AFTER, resolver.look_up(&host, port)).await {
                Ok(Ok(addresses)) if addresses.is_empty() => {
                    Err("the name has no address".to_owned())
                }
                // A name may have an address of each family for every node.
                Ok(Ok(addresses)) => Ok(addresses.into_iter().take(2 * MAX_MEMBERS).collect()),
                Ok(Err(error)) => Err(error.to_string()),
                Err(_elapsed) => Err(TIMED_OUT.to_owned()),
            }
        };
        Self {
            started_at: now,
            answer: answer.boxed().shared(),
        }
    }

    /// Waits for as long as one round may. A timeout here does not end the lookup.
    pub(super) async fn wait(self) -> Answer {
        let answer = timeout(LOOK_UP_TIMEOUT, self.answer).await;
        answer.unwrap_or_else(|_elapsed| Err(TIMED_OUT.to_owned()))
    }

    /// Whether a call of [`wait`](Self::wait) has returned the lookup's own result.
    pub(super) fn is_finished(&self) -> bool {
        self.answer.peek().is_some()
    }
}
