//! Metrics of saving and restoring counters.

use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;

use super::Family;
use crate::operator::PersistenceView;

pub(super) fn encode(
    view: &PersistenceView,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), fmt::Error> {
    if let Some(age) = view.last_write_age {
        let help = "Time since the last successful write; grows while nothing changes";
        Family::gauge(encoder, "tollgate_persistence_last_write_age_seconds", help)?
            .fraction(&[], age.as_secs_f64())?;
    }
    for (name, help, value) in [
        (
            "tollgate_persistence_failing",
            "1 while changes are not being saved",
            u64::from(view.error.is_some()),
        ),
        (
            "tollgate_persistence_incomplete",
            "1 while the cluster may lack saved counters",
            view.incomplete.into(),
        ),
        (
            "tollgate_persistence_damaged",
            "1 if a damaged state file was set aside at startup",
            view.damaged.into(),
        ),
        (
            "tollgate_persistence_disk_bytes",
            "Size of the state files in use",
            view.bytes,
        ),
    ] {
        Family::gauge(encoder, name, help)?.value(&[], value)?;
    }
    let help = "Writes that failed or stalled";
    Family::counter(encoder, "tollgate_persistence_failures", help)?.value(&[], view.failures)
}
