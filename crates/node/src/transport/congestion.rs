//! Cubic congestion control with a floor under its window.
//!
//! Loss shrinks Cubic's window to two packets, and light traffic never grows it again. One full
//! packet then blocks the next until a delayed acknowledgement arrives, which takes longer than a
//! check may wait.

use std::{any::Any, sync::Arc, time::Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// Builds controllers whose window is never below the initial one, ten packets.
pub(super) struct FlooredCubic;

impl ControllerFactory for FlooredCubic {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Floored(Arc::new(CubicConfig::default()).build(now, mtu)))
    }
}

struct Floored(Box<dyn Controller>);

impl Controller for Floored {
    fn window(&self) -> u64 {
        self.0.window().max(self.0.initial_window())
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.0.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        self.0.on_congestion_event(now, sent, is_persistent, lost);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.0.on_mtu_update(mtu);
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self(self.0.clone_box()))
    }

    fn initial_window(&self) -> u64 {
        self.0.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::*;
    use crate::clock::TokioClock;

    #[tokio::test]
    async fn persistent_loss_leaves_a_window_of_ten_packets() {
        let now = TokioClock::system().instant(Nanos::ZERO).into_std();
        let controllers = [
            Arc::new(CubicConfig::default()).build(now, 1200),
            Arc::new(FlooredCubic).build(now, 1200),
        ];
        let windows = controllers.map(|mut controller| {
            controller.on_congestion_event(now, now, true, 1200);
            controller.window()
        });
        assert_eq!(windows, [2_400, 12_000]);
    }
}
