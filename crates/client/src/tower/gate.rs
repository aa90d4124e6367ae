//! Checks one request within the deadline, and decides whether it reaches the service.

use bytes::Bytes;
use http::{Response, request::Parts};
use tokio::time;

use super::{
    config::LayerConfig,
    rate_headers::RateHeaders,
    refusal,
    statistics::{Counters, Statistics},
};
use crate::{
    Answer, CallError, Check, CheckError, Client, Fault, Nanos, client::unexpected_response,
};

/// The state that all services of a layer share.
#[derive(Debug)]
pub(super) struct Gate {
    client: Client,
    config: LayerConfig,
    counters: Counters,
}

pub(super) enum Admission {
    /// Call the service, and add these headers to its response.
    Pass(RateHeaders),
    /// Send this response instead.
    Refuse(Response<Bytes>),
}

impl Gate {
    pub(super) fn new(client: Client, config: LayerConfig) -> Self {
        Self {
            client,
            config,
            counters: Counters::default(),
        }
    }

    pub(super) fn statistics(&self) -> Statistics {
        self.counters.read()
    }

    pub(super) async fn ask(&self, request: &Parts) -> Admission {
        let check = self.config.question.check(request);
        let asked = time::timeout(self.config.deadline, self.check(&check)).await;
        let deadline = self.config.deadline;
        match asked.unwrap_or(Err(CheckError::DeadlineExceeded { deadline })) {
            Ok((mut answer, refill_times)) => {
                // Shadow limits are visible to operators only.
                let times = answer.limits.iter().zip(refill_times);
                let times: Vec<_> = times
                    .filter_map(|(limit, time)| (!limit.shadow).then_some(time))
                    .collect();
                answer.limits.retain(|limit| !limit.shadow);
                self.answered(&answer, &times)
            }
            // Failing open here would let a sender bypass its limits with an invalid attribute.
            Err(CheckError::Fault(fault)) if is_attribute_fault(&fault) => {
                self.counters.faults.count();
                Admission::Refuse(refusal::faulty(&fault))
            }
            Err(error) => {
                self.unanswered(&error);
                Admission::Pass(RateHeaders::default())
            }
        }
    }

    /// The answer and the refill times of its limits, which a node of protocol version 1 does not send.
    async fn check(&self, check: &Check<'_>) -> Result<(Answer, Vec<Nanos>), CheckError> {
        match self.client.check_with_receipt(check).await {
            Ok(decision) => Ok((decision.answer, decision.refill_times)),
            Err(CallError::Unsupported) => Ok((self.client.check(check).await?, Vec::new())),
            Err(CallError::Rejected(_)) => Err(unexpected_response()),
            Err(CallError::Failed(error)) => Err(error),
        }
    }

    fn answered(&self, answer: &Answer, refill_times: &[Nanos]) -> Admission {
        let rates = RateHeaders::new(
            answer,
            refill_times,
            self.config.headers,
            &self.config.wall_clock,
        );
        if answer.is_allowed() {
            self.counters.allowed.count();
            return Admission::Pass(rates);
        }
        self.counters.refused.count();
        let mut response = refusal::respond(answer);
        rates.put(response.headers_mut());
        Admission::Refuse(response)
    }

    fn unanswered(&self, error: &CheckError) {
        tracing::debug!(%error, "a request passed without an answer");
        match error {
            CheckError::Disconnected { .. }
            | CheckError::ConnectionLost { .. }
            | CheckError::DeadlineExceeded { .. }
            | CheckError::TooManyInFlight { .. } => self.counters.passed_unanswered.count(),
            CheckError::Unsendable(_) | CheckError::Fault(_) => self.counters.faults.count(),
        }
    }
}

/// Whether the fault is an invalid attribute, or a missing required one.
fn is_attribute_fault(fault: &Fault) -> bool {
    let field = fault.field.as_deref();
    field.is_some_and(|field| field.starts_with("attributes."))
}
