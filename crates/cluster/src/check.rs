//! The rules for a *check* (a rate-limit request) between its *entry node*, which the client asked, and key owners.
//!
//! A key's *standby* keeps a replica of the owner's counter. The *receiving node* is any node that gets a forwarded
//! check. `key_map` is the bounded map behind `credit`, `negative_cache` and `fallback_verdict`.
//!
//! | Module | Runs on | Decides |
//! | --- | --- | --- |
//! | `group_by_owner` | entry node | which node decides each limit |
//! | `credit` | entry node | whether a check is admitted before its owner is charged |
//! | `negative_cache` | entry node | whether a recent refusal is repeated without asking the owner |
//! | `in_flight` | entry node | when a forwarded check times out |
//! | `retry_and_failover` | entry node | whether to resend, ask the standby or fall back after a forward fails |
//! | `fallback_verdict` | entry node | the verdict when neither the owner nor its standby responds |
//! | `combine_and_roll_back` | entry node | the overall result, and which charges to roll back |
//! | `decide_or_relay` | receiving node | whether to decide, wait, relay or reject |
//! | `verdict_ring` | receiving node | whether a request is a retry of one already decided |
//! | `provisional_charges` | receiving node | whether a refusal may be due to a charge that will be rolled back |

pub(crate) mod combine_and_roll_back;
pub(crate) mod credit;
pub(crate) mod decide_or_relay;
pub(crate) mod fallback_verdict;
pub(crate) mod group_by_owner;
pub(crate) mod in_flight;
mod key_map;
pub(crate) mod negative_cache;
pub(crate) mod provisional_charges;
pub(crate) mod retry_and_failover;
pub(crate) mod verdict_ring;
