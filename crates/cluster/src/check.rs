//! The rules for a check's path between its entry node and the owners of its keys.
//!
//! The *receiving node* is any node that gets a forwarded check. `key_map` is the bounded map behind `credit`,
//! `negative_cache` and `last_answers`.
//!
//! | Module | Runs on | Decides |
//! | --- | --- | --- |
//! | `plan` | entry node | which node decides each limit |
//! | `credit` | entry node | whether a check is admitted before its owner is charged |
//! | `negative_cache` | entry node | whether a recent refusal is repeated without asking the owner |
//! | `peek_budget` | entry node | whether a refused check asks the owners of its other limits for their waits |
//! | `in_flight` | entry node | when a forwarded check times out |
//! | `retry` | entry node | whether to resend, ask the standby or fall back after a forward fails |
//! | `fallback_verdict` | entry node | the verdict when neither the owner nor its standby responds |
//! | `last_answers` | entry node | how much a key has used if its counter is out of reach |
//! | `combiner` | entry node | the overall result, and which charges to roll back |
//! | `disposition` | receiving node | whether to decide, wait, relay or reject |
//! | `dedup_ring` | receiving node | whether a request is a retry of one already decided |
//! | `provisional_charges` | receiving node | whether a refusal may be due to a charge that will be rolled back |

pub(crate) mod combiner;
pub(crate) mod credit;
pub(crate) mod dedup_ring;
pub(crate) mod disposition;
pub(crate) mod fallback_verdict;
pub(crate) mod in_flight;
mod key_map;
pub(crate) mod last_answers;
pub(crate) mod negative_cache;
pub(crate) mod peek_budget;
pub(crate) mod plan;
pub(crate) mod provisional_charges;
pub(crate) mod retry;
