//! `grpc.health.v1`, which reports the same readiness as `/readyz`.

use std::{sync::Arc, time::Duration};

use futures_util::{Stream, stream};
use tokio::time::sleep;
use tollgate_envoy::messages::SERVICE;
use tonic::Status;
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_server::SERVICE_NAME,
};

use super::Grpc;
use crate::operator::Readiness;

pub(super) const CHECK: &str = "/grpc.health.v1.Health/Check";
pub(super) const WATCH: &str = "/grpc.health.v1.Health/Watch";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The health of the service that a request names.
pub(super) struct Health {
    server: Arc<Grpc>,
    is_known: bool,
}

impl Health {
    pub(super) fn new(server: Arc<Grpc>, request: &HealthCheckRequest) -> Self {
        let is_known = ["", "ratelimit", SERVICE, SERVICE_NAME].contains(&request.service.as_str());
        Self { server, is_known }
    }

    pub(super) fn check(&self) -> Result<HealthCheckResponse, Status> {
        if self.is_known {
            Ok(self.current())
        } else {
            Err(Status::not_found("unknown service"))
        }
    }

    /// Yields the status and each change. Ends when the node leaves, so that it does not delay the drain.
    pub(super) fn watch(self) -> impl Stream<Item = Result<HealthCheckResponse, Status>> {
        stream::unfold((self, None), |(health, sent)| async move {
            loop {
                let is_leaving = *health.server.leaving.borrow();
                let current = health.current();
                if sent != Some(current) {
                    return Some((Ok(current), (health, Some(current))));
                }
                if is_leaving {
                    return None;
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }

    fn current(&self) -> HealthCheckResponse {
        let status = match (self.is_known, self.server.operator.readiness()) {
            (false, _) => ServingStatus::ServiceUnknown,
            (true, Readiness::Ready) => ServingStatus::Serving,
            (true, Readiness::NotReady { .. }) => ServingStatus::NotServing,
        };
        HealthCheckResponse {
            status: status.into(),
        }
    }
}
