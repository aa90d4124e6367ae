//! The node's log and its trace export.

mod log;
mod traces;

pub(crate) use self::{
    log::{Log, LogQueue},
    traces::Traces,
};
