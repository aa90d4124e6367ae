//! Follows the node's list of paused keys and debts at their owners.

use std::{sync::Arc, task::Wake, time::Duration};

use futures_util::future::join_all;
use tokio::{sync::Notify, time::sleep};
use tollgate_limit::Nanos;

use super::Node;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the task that keeps the list current, until the node is dropped.
pub(super) fn follow(node: &Arc<Node>) -> impl Future<Output = ()> + use<> {
    let changed = Arc::new(ListChanged(Notify::new()));
    let list = &node.traffic.closed_keys;
    list.set_follower(Arc::clone(&changed).into());
    let node = Arc::downgrade(node);
    async move {
        while node.strong_count() > 0 {
            changed.0.notified().await;
            while let Some(node) = node.upgrade()
                && refresh(&node).await
            {
                drop(node);
                sleep(REFRESH_INTERVAL).await;
            }
        }
    }
}

struct ListChanged(Notify);

impl Wake for ListChanged {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Returns whether any key is still closed.
async fn refresh(node: &Arc<Node>) -> bool {
    let list = &node.traffic.closed_keys;
    join_all(list.paused().into_iter().map(|(key, end)| async move {
        if let Ok(left) = node.actions().pause(key, Nanos::ZERO).await {
            list.correct_pause(key, end, node.now().saturating_add(left));
        }
    }))
    .await;
    join_all(
        list.indebted()
            .into_iter()
            .map(|(key, rule, end)| async move {
                if let Ok(reading) = node.counter(key, rule).await {
                    list.correct_debt(key, end, node.now(), &reading.verdict);
                }
            }),
    )
    .await;
    let now = node.now();
    if list.has_unnamed_tenant(now) {
        let snapshots = node.cluster_tenants().await.into_iter();
        let names = snapshots
            .filter_map(|(_, snapshot)| snapshot.ok())
            .flat_map(|snapshot| snapshot.names);
        list.name_tenants(&Vec::from_iter(names));
    }
    list.drop_open(now)
}
