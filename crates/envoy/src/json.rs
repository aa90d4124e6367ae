//! The proto3 JSON form of the [messages](crate::messages).

mod request;
mod response;

pub use self::{
    request::{JsonError, parse_request},
    response::render_response,
};
