//! Resolves the DNS names of seeds.
//!
//! The caller provides the resolver, so that the simulator can use its own.

use std::{future::Future, io, net::SocketAddr, pin::Pin, time::Duration};

/// How long a discovery round waits for a lookup. A later round uses the answer of a slower one.
pub const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The most addresses of one seed name that the program tries when it works out this host's own IP address.
pub const MAX_ADDRESSES: usize = 16;

/// A lookup in progress.
pub type LookUp<'a> = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'a>>;

/// Finds the addresses of a name.
pub trait Resolve: Send + Sync + std::fmt::Debug + 'static {
    /// The addresses of `host`, with `port`.
    fn look_up<'a>(&'a self, host: &'a str, port: u16) -> LookUp<'a>;
}

/// The system's resolver.
#[derive(Clone, Copy, Debug)]
pub struct SystemResolver;

impl Resolve for SystemResolver {
    fn look_up<'a>(&'a self, host: &'a str, port: u16) -> LookUp<'a> {
        Box::pin(async move { Ok(tokio::net::lookup_host((host, port)).await?.collect()) })
    }
}
