//! `tollgate policies diff`: says what an edit changes in each limit, and what happens to its counts, bans and overrides.

use std::{collections::BTreeSet, path::Path};

use serde_json::json;
use tollgate_api::{
    LimitChange, LimitOutline,
    body::{OverrideBody, PoliciesBody},
};
use tollgate_config::PolicyFile;
use tollgate_limit::HashKey;
use tollgate_logs::format::printable;

use crate::{
    arguments::PoliciesDiffArguments,
    command::{
        Exit, Failure,
        operator::{Target, note_missing_policies, parse, require_success},
        overrides::fetch_all,
    },
    http_client::{Answer, Call},
    output,
};

/// The most overrides that the text names.
const MAX_NAMED: usize = 5;

pub(in crate::command) async fn diff(arguments: PoliciesDiffArguments) -> Result<Exit, Failure> {
    let target = Target::new(&arguments.connection)?;
    let new = LimitOutline::all_of(&super::load(&arguments.new)?.policies);
    let old = match &arguments.old {
        Some(path) => limits_in(path)?,
        None => {
            let response = target.send(Call::read("/v1/policies")).await?;
            note_missing_policies(parse::<PoliciesBody>(&response)?.lacks_policy_files);
            comparable(running_limits(response)?, &new)
        }
    };
    let changes = LimitChange::between(&old, &new);
    let mut ended_overrides = Vec::new();
    if arguments.old.is_none() && !changes.is_empty() {
        let mut overrides: Vec<OverrideBody> = fetch_all(&target).await?;
        overrides.sort_by_key(|entry| entry.set_at_ms);
        let ended = overrides
            .into_iter()
            .filter(|entry| changes.iter().any(|change| change.may_end(entry)));
        ended_overrides.extend(ended.map(|entry| entry.id));
    }
    let loses_state = changes.iter().any(|change| change.loses_state);
    let removed_policies = &policies_of(&old) - &policies_of(&new);
    if arguments.json {
        output::json(&json!({
            "changes": changes,
            "ended_overrides": ended_overrides,
            "loses_state": loses_state,
            "removed_policies": removed_policies,
        }))?;
    } else if changes.is_empty() {
        output::line("no limit changes")?;
    } else {
        for change in &changes {
            output::line(printable(&change.to_string()))?;
        }
        for name in &removed_policies {
            output::line(printable(&format!(
                "{name}: the policy disappears, so its callers would go unchecked; to switch it off, keep a \
                 [[policy]] with only name = {name:?}"
            )))?;
        }
        if !ended_overrides.is_empty() {
            let first = Vec::from_iter(ended_overrides.iter().take(MAX_NAMED).map(String::as_str));
            output::line(printable(&format!(
                "overrides or blocks that may end: {}, such as {}; find them in `tollgate overrides list`, and set \
                 them again after the edit",
                ended_overrides.len(),
                first.join(", ")
            )))?;
        }
    }
    Ok(
        match loses_state || !removed_policies.is_empty() || !ended_overrides.is_empty() {
            true => Exit::Refused,
            false => Exit::Done,
        },
    )
}

/// Leaves out what a node of 0.11.0 describes in another form, and says so.
fn comparable(mut running: Vec<LimitOutline>, new: &[LimitOutline]) -> Vec<LimitOutline> {
    let mut is_partial = false;
    for old in &mut running {
        if let Some(new) = new.iter().find(|limit| limit.name == old.name) {
            is_partial |= old.complete_from(new);
        }
    }
    if is_partial {
        output::note(
            "warning: the node runs 0.11.0, so edits within conditions, templates, bans and [attributes] are not \
             shown; compare the two files instead",
        );
    }
    running
}

/// Every policy has a limit, since one that is switched off has an exemption.
fn policies_of(limits: &[LimitOutline]) -> BTreeSet<&str> {
    let names = limits.iter().filter_map(|it| it.name.split_once('/'));
    names.map(|(policy, _)| policy).collect()
}

fn limits_in(path: &Path) -> Result<Vec<LimitOutline>, Failure> {
    let file = PolicyFile::load(path, &HashKey::new([0; 16]))?;
    Ok(LimitOutline::all_of(&file.policies))
}

/// The limits in a response to `GET /v1/policies`.
pub(in crate::command) fn running_limits(response: Answer) -> Result<Vec<LimitOutline>, Failure> {
    let loaded: PoliciesBody = parse(&require_success(response)?)?;
    Ok(loaded.limits.into_iter().map(|it| it.outline).collect())
}
