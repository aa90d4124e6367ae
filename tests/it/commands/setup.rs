//! Nodes started from flags and a secret, and the commands that operate them.

pub(super) mod cluster;
mod defaults;
mod guards;
mod mistakes;
mod namespaces;
mod operator;
mod preflight;
mod restart;
mod secrets;
mod single;

use crate::harness::{
    Process,
    host::{Host, PATIENCE, POLICIES, succeeded},
    text,
};
