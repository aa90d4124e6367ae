//! The switches of the cluster: `PUT /v1/switches/kill` and `PUT /v1/switches/shadow`.
//!
//! Both can lift every limit, so they are the operators'. Knows nothing of how the other nodes are told.

use std::{borrow::Cow, sync::Arc};

use axum::extract::State;
use http::{Request, Response, header};
use serde::de::{self, DeserializeSeed as _, IgnoredAny, MapAccess};

use crate::{
    fault::Fault,
    http::{
        Shared, auth,
        request::{
            self, Posted,
            field::{keep, not_an_object, set, truth, unknown},
            json::{Members, Object},
        },
        response::{self, JSON, Whole, problem::Problem},
    },
    limiter::Checker,
    operator::{Operator, Switch, json::SwitchesBody},
};

type Reply = Response<axum::body::Body>;
type Asked = Request<axum::body::Body>;

/// `PUT /v1/switches/kill`.
pub(super) async fn kill<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Asked,
) -> Reply {
    handle(&shared, Switch::Kill, request).await
}

/// `PUT /v1/switches/shadow`.
pub(super) async fn shadow<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Asked,
) -> Reply {
    handle(&shared, Switch::Shadow, request).await
}

async fn handle<C: Checker, O: Operator>(
    shared: &Shared<C, O>,
    switch: Switch,
    request: Asked,
) -> Reply {
    let answered = match auth::admit(shared, &request) {
        Ok(()) => done(shared, switch, Posted::new(request)).await,
        Err(problem) => Err(problem),
    };
    let response = answered.unwrap_or_else(Problem::into_response);
    response.map(axum::body::Body::new)
}

/// Reads how the switch is to stand, and sets it: how both stand then.
async fn done<C, O: Operator>(
    shared: &Shared<C, O>,
    switch: Switch,
    posted: Posted<axum::body::Body>,
) -> Result<Response<Whole>, Problem> {
    let body = request::json_body(&shared.config, posted, SWITCH_EXAMPLE).await?;
    let on = read_switch(&body);
    let on = on.map_err(|error| request::not_json(&body, &error, SWITCH_EXAMPLE))??;
    let switches = shared.operator.set_switch(switch, on);
    let json = response::to_json(&SwitchesBody::from(switches));
    let mut response = Response::new(Whole::new(json.into()));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    Ok(response)
}

/// A body that is right.
const SWITCH_EXAMPLE: &str = "a JSON object such as {\"on\": true}";

/// Reads a body. The outer error is serde's own: not JSON.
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

/// The members, as they come.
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
        let put = if name == "on" {
            set(&mut self.on, "on", truth("on", &map.next_value()?))
        } else {
            map.next_value::<IgnoredAny>()?;
            Err(unknown("", &name, "only `on`"))
        };
        keep(&mut self.fault, put);
        Ok(())
    }
}
