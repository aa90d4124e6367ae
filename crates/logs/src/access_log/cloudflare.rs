//! Tells visitors' requests from the other records of a Cloudflare log, such as Workers' fetches and health checks.

use super::record::Record;

const SOURCE: &str = "ClientRequestSource";
/// The source of a visitor's request.
const VISITOR: &str = "eyeball";

/// Skips the records that are not visitors' requests, and counts them.
#[derive(Debug, Default)]
pub(crate) struct VisitorFilter {
    skipped: u64,
    lacks_source: bool,
}

impl VisitorFilter {
    /// Whether a log with this record comes from Cloudflare.
    pub(super) fn applies_to(record: &Record<'_>) -> bool {
        record.has("EdgeStartTimestamp") || record.has(SOURCE)
    }

    /// Whether to use a record of a Cloudflare log.
    pub(super) fn keeps(&mut self, record: &Record<'_>) -> bool {
        let source = record.value(SOURCE);
        let is_kept = source.is_none_or(|it| it.eq_ignore_ascii_case(VISITOR));
        self.lacks_source |= source.is_none();
        self.skipped += u64::from(!is_kept);
        is_kept
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.skipped > 0 {
            warnings.push(format!(
                "{} Cloudflare records were skipped, because their {SOURCE} is not `{VISITOR}` (a visitor).",
                self.skipped
            ));
        }
        if self.lacks_source {
            warnings.push(format!(
                "Cloudflare also logs Workers' subrequests and health checks, which are counted as visitors here. \
                 Add the field {SOURCE} to the log to leave them out."
            ));
        }
        warnings
    }
}
