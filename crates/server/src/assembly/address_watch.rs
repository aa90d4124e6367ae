//! Notices when the host loses the address that the node advertises.
//!
//! A detected address is detected again, and the node rejoins there. If a configured one is lost,
//! `status` warns and responses are degraded.

use std::{net::IpAddr, sync::Arc, time::Duration};

use tokio::{task::spawn_blocking, time::sleep};
use tollgate_cluster::Cause;
use tollgate_config::{QuicSettings, own_address};
use tollgate_node::Node;
use tracing::warn;

use crate::service::Service;

const PERIOD: Duration = Duration::from_secs(3);
/// How many periods `status` mentions a change of address.
const NOTICE_PERIODS: u32 = 20;

/// Runs for as long as the node, unless the address was never local, as behind NAT.
pub(super) async fn run(node: Arc<Node>, edge: Arc<Service>, quic: QuicSettings) {
    let mut ip = quic.advertise.ip();
    if ip.is_loopback() || own_address::is_local(ip) != Some(true) {
        return;
    }
    let (mut notice_periods, mut is_logged) = (0_u32, false);
    loop {
        sleep(PERIOD).await;
        if own_address::is_local(ip) != Some(false) {
            (notice_periods, is_logged) = (notice_periods.saturating_sub(1), false);
            if notice_periods == 0 {
                edge.set_address_warning(None);
            }
            continue;
        }
        if let Some(new) = detect(&node, &quic).await.filter(|new| *new != ip) {
            warn!(
                old = %ip,
                %new,
                "the advertised address is no longer local: rejoining at the new address; update \
                 the seeds that name the old one"
            );
            edge.set_address_warning(Some(format!(
                "the advertised address {ip} is no longer local, so this node has rejoined at {new}; \
                 update any seeds that name the old address"
            )));
            node.control().change_address(new);
            (ip, notice_periods) = (new, NOTICE_PERIODS);
        } else {
            if !std::mem::replace(&mut is_logged, true) {
                warn!(
                    address = %ip,
                    "the advertised address is no longer local; restore the address, or restart \
                     with another --advertise"
                );
            }
            notice_periods = 0;
            node.mark_degraded_for(Cause::AddressLost, 2 * PERIOD);
            edge.set_address_warning(Some(format!(
                "the advertised address {ip} is no longer local, so peers cannot reach this node; \
                 restore it, or restart the node with another --advertise"
            )));
        }
    }
}

/// Detection may look up the seeds, which blocks.
async fn detect(node: &Node, quic: &QuicSettings) -> Option<IpAddr> {
    let (wildcard, seeds) = (quic.listen.ip(), node.config().seeds.clone());
    if !quic.is_detected {
        return None;
    }
    spawn_blocking(move || own_address::detect(wildcard, &seeds))
        .await
        .ok()?
        .ok()
}
