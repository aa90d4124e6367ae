//! Holds a request's permits until its response has ended.

use std::any::Any;

use axum::body::Body;
use http::Response;
use http_body_util::BodyExt as _;

use crate::{Client, Receipt};

/// Dropping it releases the permits, without waiting.
pub(super) struct HeldPermit {
    client: Client,
    id: Option<Receipt>,
}

impl HeldPermit {
    pub(super) fn new(client: &Client, id: &str) -> Self {
        Self {
            client: client.clone(),
            id: Some(id.to_owned().into()),
        }
    }

    /// Moves into the body if that is axum's, which may stream. Any other type has no room for it.
    pub(super) fn hold_during<B: 'static>(self, response: &mut Response<B>) {
        let body: &mut dyn Any = response.body_mut();
        if let Some(body) = body.downcast_mut::<Body>() {
            // Unlike `map_frame`, this keeps the body's length.
            *body = Body::new(std::mem::take(body).map_err(move |error| {
                let _held = &self;
                error
            }));
        }
    }
}

impl Drop for HeldPermit {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            self.client.release_in_background(id);
        }
    }
}
