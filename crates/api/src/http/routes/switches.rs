//! The cluster-wide switches: `PUT /v1/switches/kill` and `PUT /v1/switches/shadow`.
//!
//! Either can lift every limit, so both require operator access.

use std::{borrow::Cow, sync::Arc};

use axum::{Extension, body::Body, extract::State};
use http::{Request, Response, StatusCode, header};
use serde::de::{self, DeserializeSeed as _, IgnoredAny, MapAccess};
use tollgate_cluster::Switch;

use crate::{
    fault::Fault,
    http::{
        Shared,
        audit::{self, Action, Change},
        auth::Caller,
        request::{
            self, IncomingBody,
            field::{boolean, keep_first_fault, not_an_object, set_once, unknown_field},
            json::{Members, Object},
        },
        response::{self, JSON, ResponseBody, problem::Problem},
    },
    limiter::Limiter,
    operator::{Operator, json::SwitchesBody},
};

/// `PUT /v1/switches/kill`.
pub(super) async fn kill<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    request: Request<Body>,
) -> Response<Body> {
    handle(&shared, &caller, Switch::Kill, request).await
}

/// `PUT /v1/switches/shadow`.
pub(super) async fn shadow<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    request: Request<Body>,
) -> Response<Body> {
    handle(&shared, &caller, Switch::Shadow, request).await
}

async fn handle<L: Limiter, O: Operator>(
    shared: &Shared<L, O>,
    caller: &Caller,
    switch: Switch,
    request: Request<Body>,
) -> Response<Body> {
    let result = apply(shared, caller, switch, IncomingBody::new(request)).await;
    let response = result.unwrap_or_else(Problem::into_response);
    response.map(Body::new)
}

/// Sets the switch from the request's body, and responds with the state of both switches.
async fn apply<L, O: Operator>(
    shared: &Shared<L, O>,
    caller: &Caller,
    switch: Switch,
    incoming: IncomingBody<Body>,
) -> Result<Response<ResponseBody>, Problem> {
    let body = request::json_body(shared.body_limits(), incoming, SWITCH_EXAMPLE).await?;
    let on = read_switch(&body);
    let on = on.map_err(|error| request::not_json(&body, &error, SWITCH_EXAMPLE))??;
    let before = shared.operator.cluster().status.switches;
    let mut switches = SwitchesBody::from(shared.operator.set_switch(switch, on));
    let (name, was_on) = match switch {
        Switch::Kill => ("kill", before.kill),
        Switch::Shadow => ("shadow", before.shadow),
    };
    let [old, new] = [was_on, on].map(|it| if it { "on" } else { "off" });
    let mut change = Change::new(Action::SetSwitch, old, new);
    change.id = Some(name.to_owned());
    audit::record(&*shared.operator, caller, &change);
    let saved = shared.operator.commit().await;
    saved.map_err(|error| Problem::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    let reach = shared.operator.reach_warning();
    switches.warnings.extend(reach.map(str::to_owned));
    let json = response::to_json(&switches);
    let mut response = Response::new(ResponseBody::new(json.into()));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    Ok(response)
}

const SWITCH_EXAMPLE: &str = "a JSON object such as {\"on\": true}";

/// Parses a body. The outer error is a syntax error.
fn read_switch(body: &[u8]) -> Result<Result<bool, Fault>, serde_json::Error> {
    let Ok(text) = std::str::from_utf8(body) else {
        return Err(de::Error::custom("not UTF-8"));
    };
    let mut switch = SwitchBody::default();
    let mut deserializer = serde_json::Deserializer::from_str(text);
    let shape = Object(&mut switch).deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok(match shape {
        Ok(()) => switch.finish(),
        Err(value) => Err(not_an_object("body", &value)),
    })
}

/// The fields of the body during parsing.
#[derive(Default)]
struct SwitchBody {
    on: Option<bool>,
    fault: Option<Box<Fault>>,
}

impl SwitchBody {
    fn finish(self) -> Result<bool, Fault> {
        if let Some(fault) = self.fault {
            return Err(*fault);
        }
        let missing = || Fault::new("on", "missing", "true or false");
        self.on.ok_or_else(missing)
    }
}

impl<'a> Members<'a> for SwitchBody {
    fn member<A: MapAccess<'a>>(
        &mut self,
        name: Cow<'a, str>,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let result = if name == "on" {
            set_once(&mut self.on, "on", boolean("on", &map.next_value()?))
        } else {
            map.next_value::<IgnoredAny>()?;
            Err(unknown_field("", &name, "only `on`"))
        };
        keep_first_fault(&mut self.fault, result);
        Ok(())
    }
}
