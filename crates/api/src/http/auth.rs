//! Authorizes each request by [`Endpoint::access`], before it reaches its handler.
//!
//! Invariant (P8): a protected endpoint requires a token with its role. Only a node without a configured operator token,
//! named tokens and `require_token` also trusts a request that arrives on a unix socket, or on a loopback listener with
//! a loopback `Host`. That excludes both the network and web pages that use DNS rebinding. It does not exclude a proxy
//! or another account on the host, so that trust covers only checks, reservations, permits and their decision IDs.

use std::sync::Arc;

use http::{HeaderMap, Request, StatusCode, Uri, header, uri::Authority};

use super::{
    HttpConfig, Shared,
    endpoint::{Access, Endpoint},
    request::has_header,
    response::problem::Problem,
    scope::Scope,
};
use crate::{
    front_end::{Origin, Reach},
    token::{Grant, Role, TokenSet, bearer},
};

/// The header with a proxy's token. In forward-auth, `Authorization` belongs to the proxy's client.
pub(super) const PROXY_TOKEN: &str = "tollgate-token";

/// The sender of an authorized request. Handlers get it as an `Extension`.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub(super) origin: Origin,
    /// `None` if the request needed no token.
    pub(super) grant: Option<Arc<Grant>>,
}

impl Caller {
    pub(super) fn scope(&self) -> Scope<'_> {
        Scope(self.grant.as_ref().and_then(|it| it.policies.as_ref()))
    }

    /// Refuses a local caller that has no token. Only a node of `tollgate dev` lets it do everything.
    pub(super) fn require_token(&self, config: &HttpConfig) -> Result<(), Problem> {
        if self.grant.is_some() || config.trusts_local_operators {
            return Ok(());
        }
        unauthorized(match config.token_hint {
            Some(_) => {
                "this call requires a token, such as the one in the file `token` of the node's data directory"
            }
            None => "this call requires a token; set `http.token_file`",
        })
    }
}

/// Identifies the caller, or returns a 401 or 403 problem.
pub(super) fn authorize<C, O, B>(
    shared: &Shared<C, O>,
    endpoint: Endpoint,
    origin: Origin,
    request: &Request<B>,
) -> Result<Caller, Problem> {
    let access = endpoint.access(request.method().is_safe());
    let mut caller = Caller {
        origin,
        grant: None,
    };
    match access.role() {
        None => {}
        Some(_) if endpoint == Endpoint::EnvoyJson && shared.config.grpc_token.is_some() => {
            require_grpc_token(shared, request)?;
        }
        Some(Role::Check) if !shared.config.closes_checks(origin) => {
            reject_rebinding(shared, origin, request)?;
        }
        Some(role) => {
            caller.grant = require_role(shared, role, origin, request)?;
            let is_open_to_locals = matches!(
                endpoint,
                Endpoint::Reserve | Endpoint::Settle | Endpoint::Acquire
            );
            if !is_open_to_locals {
                caller.require_token(&shared.config)?;
            }
        }
    }
    if matches!(access, Access::Unscoped(_)) {
        caller.scope().require_all("use this endpoint")?;
    }
    Ok(caller)
}

/// Authorizes forward-auth under `require_token`. Every refusal is a 401, because proxies take a 403 for a decision.
pub(super) fn authorize_proxy(
    tokens: &TokenSet,
    headers: &HeaderMap,
    policy: &str,
) -> Result<(), Problem> {
    // The last line is the nearest proxy's.
    let presented = headers.get_all(PROXY_TOKEN).into_iter().next_back();
    let Some(grant) = presented.and_then(|it| tokens.find(it.as_bytes())) else {
        return unauthorized("the proxy's `Tollgate-Token` header is missing or wrong");
    };
    let role = Endpoint::ForwardAuth.access(false).role();
    if role.is_none_or(|it| grant.role.includes(it))
        && Scope(grant.policies.as_ref()).contains(policy)
    {
        return Ok(());
    }
    unauthorized("the proxy's `Tollgate-Token` cannot check this policy")
}

/// Whether an authorized call of `/json` may refund.
pub(super) fn may_refund_envoy<C, O, B>(
    shared: &Shared<C, O>,
    origin: Origin,
    request: &Request<B>,
) -> bool {
    shared.config.grpc_token.is_some()
        || authorize_service(shared, origin, request).is_ok_and(|caller| {
            caller.require_token(&shared.config).is_ok() && caller.scope().is_all()
        })
}

/// Identifies a local caller or one with the role `service`, for a call that needs more than its endpoint's role.
pub(super) fn authorize_service<C, O, B>(
    shared: &Shared<C, O>,
    origin: Origin,
    request: &Request<B>,
) -> Result<Caller, Problem> {
    let grant = require_role(shared, Role::Service, origin, request)?;
    Ok(Caller { origin, grant })
}

/// Returns `None` for a trusted local caller.
fn require_role<C, O, B>(
    shared: &Shared<C, O>,
    role: Role,
    origin: Origin,
    request: &Request<B>,
) -> Result<Option<Arc<Grant>>, Problem> {
    match grant_of(shared, request) {
        Some(grant) if grant.role.includes(role) => Ok(Some(grant)),
        Some(grant) if grant.is_service_token() => unauthorized(
            "the service token cannot use this endpoint; it requires the operator token",
        ),
        Some(grant) => {
            let (name, has, needs) = (&grant.name, grant.role.name(), role.name());
            let detail = format!(
                "the token `{name}` has the role `{has}`, but this call requires `{needs}`"
            );
            Err(Problem::new(StatusCode::FORBIDDEN, detail))
        }
        None if role == Role::Operator && shared.config.token_hint.is_some() => unauthorized(
            "this change requires the operator token, which is in the file `token` of the node's data directory",
        ),
        None => match why_untrusted(shared, origin, request) {
            None => Ok(None),
            Some(_) if role == Role::Service && shared.config.service_token.is_some() => {
                unauthorized(
                    "missing or wrong token; send the service or operator token as `Authorization: Bearer <token>`",
                )
            }
            Some(detail) => unauthorized(detail),
        },
    }
}

/// Why a request without a valid token is refused; `None` if it comes from a trusted local caller.
fn why_untrusted<C, O, B>(
    shared: &Shared<C, O>,
    origin: Origin,
    request: &Request<B>,
) -> Option<&'static str> {
    if shared.config.require_token || !shared.tokens.trusts_local_callers() {
        Some(match bearer(request.headers()) {
            Some(_) => "the token is wrong",
            None => {
                "this endpoint requires the node's token: `Authorization: Bearer <token>`, or TOLLGATE_TOKEN for a client library"
            }
        })
    } else if origin.reach != Reach::Loopback {
        Some("this endpoint requires a token on a listener beyond loopback")
    } else if !origin.is_unix_socket && !names_loopback(request.uri(), request.headers()) {
        Some("this endpoint requires a token for a `Host` other than loopback")
    } else {
        None
    }
}

fn require_grpc_token<C, O, B>(shared: &Shared<C, O>, request: &Request<B>) -> Result<(), Problem> {
    let tokens = shared
        .config
        .grpc_token
        .as_ref()
        .zip(bearer(request.headers()));
    let reloaded = shared.config.grpc_tokens.as_ref();
    if tokens.is_some_and(|(token, presented)| token.accepts(reloaded, presented))
        || grant_of(shared, request)
            .is_some_and(|it| it.role == Role::Operator && it.policies.is_none())
    {
        return Ok(());
    }
    unauthorized(
        "with `grpc.token_file` set, this endpoint requires that token or the operator token: \
         `Authorization: Bearer <token>`",
    )
}

/// Returns a 403 problem if a browser reached a loopback listener under another host name, as after DNS
/// rebinding. A page of another site knows no token, so a request with a valid one passes.
fn reject_rebinding<C, O, B>(
    shared: &Shared<C, O>,
    origin: Origin,
    request: &Request<B>,
) -> Result<(), Problem> {
    let headers = request.headers();
    if has_header(headers, &header::ORIGIN)
        && origin.reach == Reach::Loopback
        && !origin.is_unix_socket
        && !names_loopback(request.uri(), headers)
        && grant_of(shared, request).is_none()
    {
        let detail =
            "on a loopback listener, a request with `Origin` requires a loopback `Host` or a token";
        return Err(Problem::new(StatusCode::FORBIDDEN, detail));
    }
    Ok(())
}

fn grant_of<C, O, B>(shared: &Shared<C, O>, request: &Request<B>) -> Option<Arc<Grant>> {
    shared.tokens.find(bearer(request.headers())?)
}

fn unauthorized<T>(detail: &str) -> Result<T, Problem> {
    Err(Problem::new(StatusCode::UNAUTHORIZED, detail))
}

/// Whether the request names a host, and both its URI and its single `Host` header name only loopback.
fn names_loopback(uri: &Uri, headers: &HeaderMap) -> bool {
    let mut hosts = headers.get_all(header::HOST).iter();
    let from_header = match (hosts.next(), hosts.next()) {
        (None, _) => None,
        (Some(host), None) => match Authority::try_from(host.as_bytes()) {
            Ok(host) => Some(host),
            Err(_) => return false,
        },
        (Some(_), Some(_)) => return false,
    };
    let named = [uri.authority(), from_header.as_ref()];
    let mut named = named.into_iter().flatten().peekable();
    named.peek().is_some() && named.all(|authority| is_loopback(authority.host()))
}

fn is_loopback(host: &str) -> bool {
    let bare = host.strip_circumfix('[', ']');
    match bare.unwrap_or(host).parse::<std::net::IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}
