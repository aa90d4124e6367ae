//! Translates the health of persistence for the API.

use tollgate_api::PersistenceView;
use tollgate_node::PersistenceReport;

pub(super) fn view(report: PersistenceReport) -> PersistenceView {
    let mut view = PersistenceView::default();
    view.last_write_age = report.last_write_age;
    view.error = report.error;
    view.failures = report.failures;
    view.bytes = report.bytes;
    view.damaged = report.damaged;
    view.incomplete = report.incomplete;
    view
}
