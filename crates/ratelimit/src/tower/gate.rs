//! Checks one request, and decides whether it reaches the service.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, request::Parts};
use tollgate_wire::client::{self as wire, Request};

use super::{
    config::LayerConfig,
    counted_warning::CountedWarning,
    rate_headers::RateHeaders,
    refusal,
    statistics::{Counters, Statistics},
};
use crate::{
    Answer, Check, CheckError, Client, Fault, FaultKind, Nanos, Receipt,
    client::unexpected_response,
};

/// Applications filter logs by the crate's former name.
const LOG_TARGET: &str = "tollgate_client::tower::gate";

/// The state that all services of a layer share.
#[derive(Debug)]
pub(super) struct Gate {
    client: Client,
    config: LayerConfig,
    counters: Counters,
    unchecked: CountedWarning,
    overloaded: CountedWarning,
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
            unchecked: CountedWarning::new("requests were admitted unchecked"),
            overloaded: CountedWarning::new("requests were refused as overloaded"),
        }
    }

    pub(super) fn statistics(&self) -> Statistics {
        self.counters.read()
    }

    pub(super) async fn ask(&self, request: &Parts) -> Admission {
        let check = self.config.question.check(request);
        match check_patiently(&self.client, &check, self.config.deadline).await {
            Ok((mut answer, refill_times, _)) => {
                // Shadow limits are visible to operators only.
                let times = answer.limits.iter().zip(refill_times);
                let times: Vec<_> = times
                    .filter_map(|(limit, time)| (!limit.shadow).then_some(time))
                    .collect();
                answer.limits.retain(|limit| !limit.shadow);
                self.answered(&answer, &times)
            }
            // Failing open here would let a sender bypass its limits with an invalid attribute.
            Err(CheckError::Fault(fault)) if faulty_attribute(&fault).is_some() => {
                self.counters.faults.count();
                Admission::Refuse(refusal::faulty(&fault))
            }
            Err(error) => self.unanswered(error),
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

    fn unanswered(&self, error: CheckError) -> Admission {
        match error {
            CheckError::TooManyInFlight { .. }
            | CheckError::Fault(Fault {
                kind: FaultKind::Unavailable,
                ..
            }) => {
                self.counters.refused.count();
                self.overloaded.count(error);
                return Admission::Refuse(refusal::overloaded());
            }
            CheckError::Disconnected { .. }
            | CheckError::ConnectionLost { .. }
            | CheckError::DeadlineExceeded { .. } => self.counters.passed_unanswered.count(),
            CheckError::Unsendable(_) | CheckError::Fault(_) => self.counters.faults.count(),
        }
        tracing::debug!(target: LOG_TARGET, %error, "a request passed without an answer");
        self.unchecked.count(error);
        Admission::Pass(RateHeaders::default())
    }
}

/// The answer, with its limits' refill times and its receipt. A node of protocol version 1 sends neither.
pub(super) async fn check_patiently(
    client: &Client,
    check: &Check<'_>,
    max_silence: Duration,
) -> Result<(Answer, Vec<Nanos>, Option<Receipt>), CheckError> {
    let request = Request::CheckWithReceipt(check);
    let mut result = client.call_patiently(&request, max_silence).await;
    if matches!(&result, Err(CheckError::Fault(fault)) if fault.kind == FaultKind::UnsupportedVersion)
    {
        let request = Request::Check(check);
        result = client.call_patiently(&request, max_silence).await;
    }
    match result {
        Ok(wire::Response::Receipted(response)) => {
            let receipt = Some(response.receipt.into());
            Ok((response.answer, response.refill_times, receipt))
        }
        Ok(wire::Response::Answer(answer)) => Ok((answer, Vec::new(), None)),
        Ok(_) => Err(unexpected_response()),
        Err(error) => Err(error),
    }
}

/// The name of the attribute that the node found invalid or missing.
pub(super) fn faulty_attribute(fault: &Fault) -> Option<&str> {
    fault.field.as_deref()?.strip_prefix("attributes.")
}
