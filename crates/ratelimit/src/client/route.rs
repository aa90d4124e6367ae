//! Sends a client's requests to its node, over QUIC or within the process.

use std::{sync::Arc, time::Duration};

use tokio::time;
use tollgate_wire::client::{Check, Request, Response};

use crate::{
    error::CheckError,
    link::LinkThread,
    local::{LocalNode, Reply},
    pending,
    shared::Shared,
};

#[derive(Clone, Debug)]
pub(super) enum Route {
    Remote {
        shared: Arc<Shared>,
        _link: Arc<LinkThread>,
    },
    Local(Arc<dyn LocalNode>),
}

impl Route {
    pub(super) async fn connected(&self, within: Duration) -> Result<(), CheckError> {
        let shared = match self {
            Self::Remote { shared, .. } => shared,
            Self::Local(node) => return node.require_running(),
        };
        let waited = time::timeout(within, shared.connected()).await;
        match (waited, shared.cause()) {
            (Err(_elapsed), Some(cause)) => Err(CheckError::Disconnected { cause }),
            (Ok(()), _) | (Err(_), None) => Ok(()),
        }
    }

    pub(super) fn call(
        &self,
        request: &Request<'_, &Check<'_>>,
    ) -> impl Future<Output = Result<Response, CheckError>> {
        self.call_as(0, request)
    }

    async fn call_as(
        &self,
        local_id: u64,
        request: &Request<'_, &Check<'_>>,
    ) -> Result<Response, CheckError> {
        let reply = match self {
            Self::Remote { shared, .. } => Reply::Later(shared.send(request)?),
            Self::Local(node) => match node.try_start(local_id, request) {
                Some(Ok(Reply::Now(response))) => return Ok(response),
                Some(reply) => reply?,
                None => node.start(local_id, request).await?,
            },
        };
        self.response(reply).await
    }

    /// Starts a call without waiting; `None` if it must wait for its turn.
    pub(super) fn try_start(
        &self,
        request: &Request<'_, &Check<'_>>,
    ) -> Option<Result<Reply, CheckError>> {
        match self {
            Self::Remote { shared, .. } => Some(shared.send(request).map(Reply::Later)),
            Self::Local(node) => node.try_start(0, request),
        }
    }

    pub(super) async fn response(&self, reply: Reply) -> Result<Response, CheckError> {
        match reply {
            Reply::Now(response) => Ok(response),
            // If the release fails, the permits expire at their TTL.
            Reply::Later(receiver) => {
                pending::response(receiver, |id| drop(self.try_start(&Request::Release(id)))).await
            }
        }
    }

    /// Sends a request that waits while the node is alive, and sends it once more if its connection is lost.
    #[cfg(feature = "tower")]
    pub(super) async fn call_patiently(
        &self,
        request: &Request<'_, &Check<'_>>,
        max_silence: Duration,
    ) -> Result<Response, CheckError> {
        let Self::Remote { shared, .. } = self else {
            return self
                .call_as(tollgate_wire::client::WITHDRAWABLE_ID, request)
                .await;
        };
        let max_silence = max_silence.min(shared.max_silence());
        let call = || async {
            let receiver = shared.send_with(request, Some(max_silence))?;
            self.response(Reply::Later(receiver)).await
        };
        let start = crate::clock::now();
        match call().await {
            Err(CheckError::Disconnected { .. } | CheckError::ConnectionLost { .. }) => {
                shared.redialled(max_silence).await;
                shared.within_max_wait(start, max_silence, call()).await
            }
            result => result,
        }
    }
}
