//! Tests that run external programs. They are ignored by default and fail if the program is missing.
//!
//! Run `.ci/install`, put its `bin` directory on `PATH`, then `cargo test --test it -- --ignored programs::`.

mod certificate_files;
mod chart;
mod clock;
mod envoy;
mod events;
mod http3;
mod interop;
pub(crate) mod page;
mod proxies;
mod proxy_pass;
mod redis;
mod security_guide;
mod stored_data;
mod systemd;
mod tls;
mod token_files;
mod top;

use std::{env, path::PathBuf};

/// Debian's libfaketime, for `LD_PRELOAD`. Its wrapper `faketime` forks, so that signals would miss the node, and fails if
/// a killed process with the same id has left its semaphore.
const FAKETIME_LIBRARY: &str = "/usr/$LIB/faketime/libfaketimeMT.so.1";

/// Finds a program on `PATH`, or fails the test.
pub(crate) fn program(name: &str) -> PathBuf {
    env::split_paths(&env::var_os("PATH").unwrap_or_default())
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
        .unwrap_or_else(|| panic!("{name} is not on PATH; see .ci/install"))
}
