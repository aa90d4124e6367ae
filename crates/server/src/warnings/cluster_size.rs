//! Warns when the cluster has had fewer than `min_members` active members for a minute.

use std::time::Duration;

use tokio::time::timeout;
use tollgate_node::watch;

/// Longer than the restart of one node.
const GRACE: Duration = Duration::from_secs(60);

/// Calls `set_warning` whenever the warning begins or ends. Returns when the views end.
pub(crate) async fn watch<V: Clone>(
    min_members: usize,
    mut views: watch::Receiver<V>,
    active: impl Fn(&V) -> usize,
    set_warning: impl Fn(Option<String>),
) -> Result<(), watch::RecvError> {
    let is_complete = |view: &V| active(view) >= min_members;
    loop {
        views.wait_for(|view| !is_complete(view)).await?;
        if timeout(GRACE, views.wait_for(is_complete))
            .await
            .map(drop)
            .is_ok()
        {
            views.has_changed()?;
            continue;
        }
        tracing::warn!(
            min_members,
            "the cluster has too few members; start the missing nodes, or lower min_members"
        );
        set_warning(Some(format!(
            "the cluster has had fewer than {min_members} active members for over a minute; start the \
             missing nodes, or lower min_members"
        )));
        views.wait_for(is_complete).await?;
        set_warning(None);
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, time::Duration};

    #[tokio::test(start_paused = true)]
    async fn only_a_whole_minute_below_the_minimum_warns() {
        let (members, views) = tollgate_node::watch::channel(1);
        let is_warned = &Cell::new(false);
        let watcher = super::watch(
            3,
            views,
            |count| *count,
            |text| is_warned.set(text.is_some()),
        );
        let scenario = async move {
            for (count, seconds, expected) in [
                (1, 59, false),
                (3, 1, false),
                (2, 59, false),
                (1, 2, true),
                (2, 9_000, true),
                (4, 1, false),
                (2, 1, false),
            ] {
                members.send_replace(count);
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                assert_eq!(is_warned.get(), expected, "{count} for {seconds} s");
            }
        };
        assert!(tokio::join!(watcher, scenario).0.is_err());
    }
}
