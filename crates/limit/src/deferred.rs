//! A result that needs a future only if another node is involved.

use std::{fmt, pin::Pin};

/// A value, or its future.
pub enum NowOrLater<T> {
    Now(T),
    /// Waits for another node, and completes within the check deadline.
    Later(Pin<Box<dyn Future<Output = T> + Send>>),
}

impl<T: 'static> NowOrLater<T> {
    /// Waits for the value, if necessary.
    pub async fn resolve(self) -> T {
        match self {
            Self::Now(value) => value,
            Self::Later(value) => value.await,
        }
    }

    /// Changes or inspects the value as soon as it exists.
    #[must_use]
    pub fn when_ready(self, visit: impl FnOnce(&mut T) + Send + 'static) -> Self {
        let visited = |mut value| {
            visit(&mut value);
            value
        };
        match self {
            Self::Now(value) => Self::Now(visited(value)),
            Self::Later(value) => Self::Later(Box::pin(async { visited(value.await) })),
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for NowOrLater<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Now(value) => f.debug_tuple("Now").field(value).finish(),
            Self::Later(_) => f.write_str("Later"),
        }
    }
}
