//! Takes the steps of [`Startup::new`](super::Startup::new) that can fail, beside a running node and without an effect.

use tollgate_config::{DataDir, Listener, ListenerTls, NodeSettings};
use tollgate_limit::{DEFAULT_POLICY, RECIPE_POLICY};
use tollgate_node::TokioClock;

use super::{
    credentials, events, protocols::Protocols, saved_state, seed, sockets, unsaved_id,
    with_data_dir,
};
use crate::{
    StartError, reload::TlsListeners, service::MeterObstacle, warnings::certificate_invalidity,
};

/// What an operator should know before a node restarts with some settings.
#[derive(Debug)]
pub struct Preflight {
    /// What stops a start, in the order in which a start meets it. Then come the files that a node would replace with their
    /// last good versions, and the certificates that callers would refuse.
    pub problems: Vec<StartError>,
    /// The changelog's upgrade steps whose conditions are in the files.
    pub upgrade_steps: Vec<String>,
}

impl Preflight {
    pub fn new(mut file: NodeSettings) -> Self {
        let quic = &file.quic;
        let family = sockets::check_address_family(quic.listen, quic.advertise, &file.seeds);
        let saved_id = with_data_dir(&mut file, DataDir::inspect);
        let known_id = saved_id.as_ref().ok().cloned().flatten().flatten();
        let node = file.node_id.clone().or(known_id);
        let node = node.map_or_else(|| unsaved_id(seed()?), Ok);
        let has_data_dir = saved_id.is_ok();
        let in_data_dir = |check: fn(&NodeSettings) -> Result<(), StartError>| match has_data_dir {
            true => check(&file),
            false => Ok(()),
        };
        let steps = [
            family,
            saved_id.map(drop),
            MeterObstacle::of(&file)
                .check(&file.policies)
                .map_err(StartError::from),
            node.and_then(|node| credentials(&file, &node)).map(drop),
            in_data_dir(events::check),
            Protocols::load(&file).map(drop),
            TlsListeners::load(&file)
                .map(drop)
                .map_err(StartError::from),
            in_data_dir(saved_state::check),
            sockets::check_addresses(&file),
        ];
        let rejected = file.policies.settings.rejected_at_startup.iter();
        let rejected = rejected.map(|rejected| rejected.error.clone().into());
        Self {
            problems: steps
                .into_iter()
                .filter_map(Result::err)
                .chain(rejected)
                .chain(invalid_certificates(&file))
                .collect(),
            upgrade_steps: upgrade_steps(&file),
        }
    }
}

/// A running node keeps its previous certificate, so callers would meet these only after the restart.
fn invalid_certificates(file: &NodeSettings) -> impl Iterator<Item = StartError> {
    Listener::ALL.into_iter().filter_map(|listener| {
        let lifetime = ListenerTls::of(file, listener)?
            .read()
            .ok()?
            .lifetime()
            .ok()?;
        let problem = certificate_invalidity(lifetime, TokioClock::system_unix_seconds())?;
        Some(StartError::Invalid(format!(
            "{}.certificate {problem}",
            listener.table()
        )))
    })
}

fn upgrade_steps(file: &NodeSettings) -> Vec<String> {
    let of_policies = file.policies.settings.upgrade_steps.iter();
    let mut steps = Vec::from_iter(of_policies.map(ToString::to_string));
    let policies = &file.policies.policies;
    if policies.policy(RECIPE_POLICY).is_some() {
        steps.push(format!(
            "the proxy recipes now check the policy {DEFAULT_POLICY:?}; when you merge a new recipe, keep \
             {RECIPE_POLICY:?} in its URL"
        ));
    }
    let options = &file.front_ends;
    let mut tokens = options.http_tokens.files.iter();
    let has_token = tokens.any(|it| !it.tokens.is_empty());
    if (!options.require_token || options.open_on_loopback) && !has_token {
        steps.push(
            "the node has no token file, and a caller without a token may only check, reserve, acquire and use its \
             decision IDs; if a program reads /v1, refunds without an ID or calls pause, give it a token and write \
             http.service_token_file = \"FILE\""
                .to_owned(),
        );
    }
    for listener in Listener::ALL {
        let texts = ListenerTls::of(file, listener).and_then(|tls| tls.read().ok());
        if texts.is_some_and(|texts| texts.is_self_signed()) {
            steps.push(format!(
                "{}.certificate is self-signed, so every caller needs a change when you renew it; before it expires, \
                 follow \"Move to a new CA\" in the security guide",
                listener.table()
            ));
        }
    }
    steps
}
