//! Chooses the node for each call: the first that is up and does not reject it.
//!
//! Each node has its own connection, so a rejected call moves on without affecting the others.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time};
use tollgate_wire::client::{Check, Rejection, Request, Response};

use crate::{
    ClientConfig,
    config::Target,
    error::CheckError,
    pending,
    shared::{Down, Receiver, Shared},
};

/// How long [`Nodes::call_any`] waits for each node at most, so that a long deadline does not let a lease run out.
const MAX_ATTEMPT: Duration = Duration::from_secs(2);

pub(crate) type CallResult = Result<Response, CheckError>;

#[derive(Debug)]
pub(crate) struct Nodes {
    pub(crate) targets: Vec<Target>,
    /// One for each target.
    pub(crate) links: Vec<Arc<Shared>>,
    changed: Arc<Notify>,
}

impl Nodes {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        let targets = config.targets();
        let changed = Arc::<Notify>::default();
        let link = |_| Shared::new(config.deadline, config.max_in_flight, Arc::clone(&changed));
        Self {
            links: targets.iter().map(link).map(Arc::new).collect(),
            targets,
            changed,
        }
    }

    /// Waits until a node is up, and no earlier one is expected.
    pub(crate) async fn connected(&self, within: Duration) -> Result<(), CheckError> {
        let preferred = async {
            loop {
                let changed = self.changed.notified();
                let mut states = self.links.iter().map(|link| link.require_up(false).err());
                let is_candidate = |down: &Option<Down>| {
                    down.as_ref().is_none_or(|it| it.expected_until.is_some())
                };
                if let Some(None) = states.find(is_candidate) {
                    return;
                }
                changed.await;
            }
        };
        drop(time::timeout(within, preferred).await);
        let states = self.links.iter().map(|link| link.require_up(false));
        let state = states.reduce(|first, next| first.or_else(|down| next.or(Err(down))));
        state
            .unwrap_or(Ok(()))
            .map_err(|down| CheckError::Disconnected { cause: down.cause })
    }

    /// Queues a request at the first node from `first` on that is up, and returns that node's index.
    pub(crate) fn send(
        &self,
        first: usize,
        request: &Request<'_, &Check<'_>>,
    ) -> Result<(usize, Receiver), CheckError> {
        let mut failure = None;
        for (index, link) in self.links.iter().enumerate().skip(first) {
            match link.send(request) {
                Err(error @ CheckError::Disconnected { .. }) => failure = failure.or(Some(error)),
                sent => return sent.map(|receiver| (index, receiver)),
            }
        }
        Err(failure.unwrap_or_else(no_node))
    }

    /// Makes a call that ends at its deadline, and is not repeated if it is lost.
    pub(crate) async fn call(&self, request: &Request<'_, &Check<'_>>) -> CallResult {
        let (mut index, mut receiver) = self.send(0, request)?;
        loop {
            let result = self.response(receiver).await;
            if !is_rejection(&result) {
                return result;
            }
            (index, receiver) = match self.send(index + 1, request) {
                Err(CheckError::Disconnected { .. }) => return result,
                sent => sent?,
            };
        }
    }

    /// Makes an adjustment that may be applied twice, at each node in turn until one takes it.
    pub(crate) async fn call_any(&self, request: &Request<'_, &Check<'_>>) -> CallResult {
        let mut result = Err(no_node());
        for link in &self.links {
            let call = async { self.response(link.send(request)?).await };
            result = within(MAX_ATTEMPT, call).await;
            if let Ok(Response::Adjusted(_)) = result {
                break;
            }
        }
        result
    }

    async fn response(&self, receiver: Receiver) -> CallResult {
        // If the release fails, the permits expire.
        pending::response(receiver, |id| drop(self.send(0, &Request::Release(id)))).await
    }
}

#[cfg(feature = "tower")]
impl Nodes {
    /// Makes a call that waits while its node makes progress, and is repeated once if it is lost. `on_rejection` sees
    /// the response of each node that passes the call on. A waiter's caller repeats it instead, with the time left.
    pub(crate) async fn call_patiently(
        &self,
        request: &Request<'_, &Check<'_>>,
        on_rejection: impl Fn(&CallResult),
    ) -> CallResult {
        let start = crate::clock::now();
        let (mut skipped, mut rejection) = (Vec::new(), None);
        // The node that has lost the call. It is the last choice for the repeat.
        let mut loser = None;
        loop {
            let others = (0..self.links.len()).filter(|index| Some(*index) != loser);
            let order = others.chain(loser).filter(|index| !skipped.contains(index));
            let (index, link) = match self.first_up(order, loser).await {
                Ok(found) => found,
                Err(error) => return rejection.unwrap_or(Err(error)),
            };
            let call = async { self.response(link.send_with(request, true)?).await };
            let result = if let Some(max_wait) = request.max_wait() {
                // Boxed, so that other calls have a smaller future.
                match Box::pin(self.wait(link, request, max_wait.into())).await {
                    Err(error) if error.is_unanswered() => return Err(error),
                    result => result,
                }
            } else if loser.is_none() && skipped.is_empty() {
                call.await
            } else {
                let (max_wait, overloaded) = link.max_wait();
                let result = time::timeout_at(start + max_wait, call).await;
                result.unwrap_or(Err(overloaded))
            };
            match &result {
                Err(CheckError::Disconnected { .. }) => {}
                Err(error) if error.is_unanswered() && loser.is_none() => loser = Some(index),
                // A request can break its connection, so that admits it only if the node has failed.
                Err(CheckError::ConnectionLost { .. }) => {
                    return match self.first_up(index..=index, None).await {
                        Ok(_) => Err(link.max_wait().1),
                        Err(_) => result,
                    };
                }
                _ if is_rejection(&result) => {
                    on_rejection(&result);
                    skipped.push(index);
                    rejection = Some(result);
                }
                _ => return result,
            }
        }
    }

    /// Makes the call of a waiter, whose timeout starts when its wait ends. Dropping the future cancels it.
    async fn wait(
        &self,
        link: &Shared,
        request: &Request<'_, &Check<'_>>,
        max_wait: Duration,
    ) -> CallResult {
        let (id, receiver) = link.enqueue(request, true)?;
        let _cancel = std::mem::DropGuard::new(id, |id| link.cancel(id));
        within(max_wait + link.timeout(), self.response(receiver)).await
    }

    /// The first of these nodes that is up. If none is, it waits for those that are expected.
    async fn first_up(
        &self,
        order: impl Iterator<Item = usize> + Clone,
        loser: Option<usize>,
    ) -> Result<(usize, &Shared), CheckError> {
        loop {
            let changed = self.changed.notified();
            let (mut cause, mut end) = (None, None);
            for index in order.clone() {
                let link = &*self.links[index];
                let Err(down) = link.require_up(Some(index) != loser) else {
                    return Ok((index, link));
                };
                cause.get_or_insert(down.cause);
                end = end.max(down.expected_until);
            }
            let Some(end) = end.filter(|end| *end > crate::clock::now()) else {
                return Err(cause.map_or_else(no_node, |cause| CheckError::Disconnected { cause }));
            };
            drop(time::timeout_at(end, changed).await);
        }
    }
}

/// Whether a node has changed nothing, for a reason that another node may not share.
pub(crate) fn is_rejection(result: &CallResult) -> bool {
    match result {
        Ok(Response::Rejected(rejection, _)) => *rejection != Rejection::ReceiptUsed,
        Ok(_) => false,
        Err(error) => error.is_rejection(),
    }
}

async fn within(deadline: Duration, call: impl Future<Output = CallResult>) -> CallResult {
    let result = time::timeout(deadline, call).await;
    result.unwrap_or(Err(CheckError::DeadlineExceeded { deadline }))
}

fn no_node() -> CheckError {
    let cause = "no node is left".into();
    CheckError::Disconnected { cause }
}
