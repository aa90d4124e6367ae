//! The permit guard.

use std::time::Duration;

use tokio::runtime::Runtime;
use tollgate_ratelimit::{Check, Client, InlineLimit};

use super::{LONG, connect, options};
use crate::harness::{Dev, until};

fn job() -> Check<'static> {
    let limit = InlineLimit::concurrency("exports", 1, Duration::from_secs(3600));
    Check::inline(limit).attribute("user", "a")
}

#[test]
fn a_dropped_permit_is_released() {
    let (cluster, runtime) = (Dev::start(&options(3)), Runtime::new().unwrap());
    let acquire = |client: &Client| runtime.block_on(client.acquire(&job())).unwrap();
    let clients = [0, 1, 2].map(|node| connect(&runtime, &cluster, node, &["--allow-adjust"]));
    for client in &clients {
        // Each release takes effect before the next acquire.
        for _ in 0..20 {
            let _permit = acquire(client).unwrap();
            assert!(acquire(client).is_err());
        }
        let released = runtime
            .block_on(acquire(client).unwrap().release())
            .unwrap();
        assert_eq!(released[0].verdict.unwrap().used, 0);
    }

    let [holder, waiter, _] = clients;
    let permit = acquire(&holder).unwrap();
    drop(holder);
    drop(permit);
    drop(until(
        "a permit that outlived its client is free",
        LONG,
        || acquire(&waiter).ok(),
    ));
}

#[test]
fn a_permit_dropped_while_disconnected_is_released_after_reconnecting() {
    let (mut cluster, runtime) = (Dev::start(&options(2)), Runtime::new().unwrap());
    let acquire = |client: &Client| runtime.block_on(client.acquire(&job())).unwrap();
    let [waiter, holder] =
        [0, 1].map(|node| connect(&runtime, &cluster, node, &["--allow-adjust"]));
    let permit = acquire(&holder).unwrap();
    cluster.stop(1);
    assert!(acquire(&waiter).is_err());
    drop(permit);
    cluster.restart(1);
    drop(until("the permit is free", LONG, || acquire(&waiter).ok()));
}
