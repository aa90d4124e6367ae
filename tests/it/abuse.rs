//! Bans of guessers and scanners, and limits on crawlers.

mod bans;
mod crawlers;
pub(crate) mod public_site;
pub(crate) mod statuses;
