//! Floods and bad input cannot exhaust or crash a node.

mod broken_frames;
mod broken_input;
mod hostile;
mod idle_connections;
mod key_flood;
pub(crate) mod request_budget;
mod small_nodes;
