//! `tollgate tap --request`: sends requests to the user's site, and compares them with the checks that arrive.
//!
//! The requests have a random `User-Agent`, which every recipe and middleware passes on, and which no rewrite changes.

use std::{collections::BTreeSet, slice};

use http::{HeaderMap, StatusCode, header};
use reqwest::Url;
use tokio::time::sleep;
use tollgate_api::TappedCheck;
use tollgate_config::{ClientTls, client_builder, root_cause};
use tollgate_limit::{AttributeRules, header_text};
use tollgate_logs::format::printable;

use super::{Exit, Failure, POLL_INTERVAL, Session, Target, print, random_id};
use crate::{arguments::TapArguments, http_client::CALL_TIMEOUT, output};

const REQUESTS: usize = 3;

pub(super) async fn test(
    url: &Url,
    arguments: &TapArguments,
    target: Target,
) -> Result<Exit, Failure> {
    let user_agent = format!("Tollgate-Tap/{}", random_id());
    let path = normalised(url.path());
    let parameters = [("user_agent", &*user_agent), ("path", &path)];
    let mut session = Session::open(arguments, &parameters, target).await?;
    let headers = HeaderMap::from_iter(arguments.headers.iter().cloned());
    let mut statuses = Vec::new();
    let mut checks = Vec::new();
    let mut unseen = BTreeSet::new();
    for round in 0..=REQUESTS {
        unseen.extend(session.missing.keys().cloned());
        match round {
            // A second check may follow the response.
            REQUESTS => sleep(POLL_INTERVAL).await,
            _ => statuses.push(get(url, headers.clone(), &user_agent).await?),
        }
        checks.extend(session.poll().await?);
    }
    unseen.extend(session.missing.into_keys());
    for check in &checks {
        print(check, arguments.json)?;
    }
    let Some(problem) = diagnose(&path, &headers, &statuses, &checks) else {
        if let Some(warning) = untrusted_proxy(&checks) {
            output::note(printable(&format!("warning: {warning}")));
        }
        output::note("ok: a limit applied once to each request");
        return Ok(Exit::Done);
    };
    problem
        .lines()
        .for_each(|line| output::note(printable(line)));
    if checks.len() < REQUESTS && !unseen.is_empty() {
        let members = Vec::from_iter(unseen).join(", ");
        output::note(printable(&format!(
            "the site may use {members}, which the tap could not see"
        )));
    }
    Ok(Exit::Refused)
}

async fn get(url: &Url, headers: HeaderMap, user_agent: &str) -> Result<StatusCode, Failure> {
    let failed = |error: &dyn std::error::Error| {
        let site = url.origin().ascii_serialization();
        Failure::Runtime(format!("{site}: request failed: {}", root_cause(error)))
    };
    let builder = client_builder(url, || ClientTls::default().or_public_roots());
    let client = builder
        .map_err(|error| failed(&error))?
        .timeout(CALL_TIMEOUT)
        .build();
    let request = client
        .map_err(|error| failed(&error))?
        .get(url.clone())
        .headers(headers);
    let response = request.header(header::USER_AGENT, user_agent).send().await;
    Ok(response.map_err(|error| failed(&error))?.status())
}

/// The `path` attribute of a request with this target.
fn normalised(target: &str) -> String {
    let field = |name: &str| (name == "path").then(|| target.into());
    let attributes = AttributeRules::default().extract(&[], field);
    attributes.value("path").unwrap_or(target).to_owned()
}

/// The likely cause, unless a limit applied once to each request.
fn diagnose(
    path: &str,
    headers: &HeaderMap,
    statuses: &[StatusCode],
    checks: &[TappedCheck],
) -> Option<String> {
    // This comes first, because it also causes rejected checks and limits that do not apply.
    if let Some(problem) = missing_headers(headers, checks) {
        return Some(problem);
    }
    if let Some(error) = checks.iter().find_map(|check| check.error.as_ref()) {
        return Some(format!("rejected check: {error}"));
    }
    let count = checks.len();
    match count {
        0 => return Some(no_check(statuses)),
        1..REQUESTS => {
            return Some(format!(
                "cached check: only {count} of {REQUESTS} requests reached the cluster. Turn the proxy's cache off \
                 for the check, and put the limit in front of any cache of pages."
            ));
        }
        REQUESTS => {}
        _ => {
            return Some(format!(
                "double check: {REQUESTS} requests caused {count} checks. Look for a second limiter on their way, or \
                 an internal redirect. If you have two on purpose, add policy=NAME."
            ));
        }
    }
    let is_same = |seen: &String| match seen.strip_suffix('…') {
        Some(start) => path.starts_with(start),
        None => normalised(seen) == path,
    };
    // Envoy's descriptors are selected by their path, but have no attributes.
    let paths = checks.iter().filter(|check| check.call != "envoy");
    let mut paths = paths.map(|check| check.attributes.get("path"));
    if let Some(seen) = paths.find(|seen| !seen.is_some_and(is_same)) {
        return Some(match seen {
            Some(seen) => format!(
                "rewritten path: limits see {seen} in place of {path}. Check the request before it is rewritten."
            ),
            None => "no path: the proxy must send the request's URI in X-Forwarded-Uri.".to_owned(),
        });
    }
    let is_limited = |check: &TappedCheck| check.limits.iter().any(|limit| limit.applies);
    let problem = "no limit applied: the checks arrived, and the lines under each say why.";
    (!checks.iter().all(is_limited)).then(|| problem.to_owned())
}

/// Names the headers and cookies that were sent, that the policy reads, and that did not arrive.
fn missing_headers(sent: &HeaderMap, checks: &[TappedCheck]) -> Option<String> {
    let mut missing = BTreeSet::new();
    for name in checks.iter().flat_map(|check| &check.absent_attributes) {
        let attributes = AttributeRules::default().extract(slice::from_ref(name), |field| {
            let lines = field.strip_prefix("header.").map(|name| sent.get_all(name));
            lines
                .into_iter()
                .flatten()
                .map(|line| header_text(line.as_bytes()))
        });
        if attributes.value(name).is_some() {
            missing.insert(name.clone());
        }
    }
    let has_underscore = |name: &String| name.starts_with("header.") && name.contains('_');
    let hint = match missing.iter().any(has_underscore) {
        true => " nginx drops names with `_` unless you set `underscores_in_headers on`.",
        false => "",
    };
    (!missing.is_empty()).then(|| {
        format!(
            "missing header: the policy reads {}, which the requests had and the checks lacked. Make the proxy or \
             the application pass it on with the check, as the current recipes and middleware do.{hint}",
            Vec::from_iter(missing).join(", ")
        )
    })
}

fn no_check(statuses: &[StatusCode]) -> String {
    let hint = match statuses.iter().any(StatusCode::is_redirection) {
        true => "Try the URL that it redirects to.",
        false => {
            "Likely causes:\n\
             - The limit is off for this URL, a cache or sign-on responds first, or the check is rewritten.\n\
             - The site cannot reach its node and fails open, or it uses another cluster.\n\
             - Your token's `policies` lack the site's policy.\n\
             - The check is rejected, or lacks the path and User-Agent. `tollgate tap` shows these."
        }
    };
    let statuses = Vec::from_iter(statuses.iter().map(StatusCode::as_str)).join(", ");
    format!(
        "no check: the site responded with {statuses}, but the cluster saw none of the requests. {hint}"
    )
}

fn untrusted_proxy(checks: &[TappedCheck]) -> Option<String> {
    let check = checks.iter().find(|it| it.untrusted_proxy.is_some())?;
    let proxy = check.untrusted_proxy.as_ref()?;
    Some(format!(
        "untrusted proxy: the forwarding headers of {proxy} are ignored, so all its clients share its address. Add \
         it to the middleware's trusted proxies."
    ))
}
