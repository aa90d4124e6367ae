//! Limits the age of connections, so that both sides stop using a replaced certificate.
//!
//! The dialler opens the next connection before it closes the old one, so no request is lost. It does so when
//! its own timer expires, or when the accepting side opens an empty unidirectional stream.
//!
//! Invariant: no accepted connection outlives its maximum age by more than [`GRACE`].

use std::time::Duration;

use quinn::Connection;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::timeout;

use super::close::CloseCode;

/// How long the dialler has to replace a connection after the accepting side requests it.
const GRACE: Duration = Duration::from_secs(10);
/// Ages are spread between this fraction of the maximum and the maximum, so that reconnects do not coincide.
const EARLIEST: f64 = 0.75;
/// 2^64 divided by the golden ratio. Its multiples modulo 2^64 are evenly distributed.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// A random age for a dialled connection.
pub(crate) fn for_dialled(max_age: Duration, random: &mut StdRng) -> Duration {
    max_age.mul_f64(random.random_range(EARLIEST..1.0))
}

/// The age for the accepted connection with this sequence number. Consecutive numbers get ages that are far apart.
pub(super) fn for_accepted(max_age: Duration, number: u64) -> Duration {
    let [fraction, ..] = number.wrapping_mul(GOLDEN_RATIO).to_be_bytes();
    let fraction = f64::from(fraction) / 256.0;
    max_age.mul_f64(EARLIEST + (1.0 - EARLIEST) * fraction)
}

/// Waits until a dialled connection reaches `age`, or the accepting side requests its replacement.
pub(crate) async fn replacement_due(connection: &Connection, age: Duration) {
    let requested = async {
        if connection.accept_uni().await.is_err() {
            // A closed connection is not replaced here: its reader reports the failure.
            std::future::pending::<()>().await;
        }
    };
    drop(timeout(age, requested).await);
}

/// Asks the dialler to replace an accepted connection at `age`, and closes it if that takes longer than [`GRACE`].
pub(super) async fn enforce(connection: Connection, age: Duration) {
    if timeout(age, connection.closed()).await.is_ok() {
        return;
    }
    let replaced = async {
        let mut requested = connection.open_uni().await;
        // QUIC sends nothing for an empty stream until it is finished.
        if let Ok(stream) = &mut requested {
            drop(stream.finish());
        }
        connection.closed().await
    };
    if timeout(GRACE, replaced).await.is_err() {
        tracing::debug!(remote = %connection.remote_address(), "closing a connection that exceeded its maximum age");
        CloseCode::Replaced.close(&connection);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::for_accepted;

    #[test]
    fn connections_that_were_accepted_together_end_one_after_the_other() {
        let max_age = Duration::from_secs(400);
        let mut ages: Vec<_> = (1..=100)
            .map(|number| for_accepted(max_age, number))
            .collect();
        ages.sort_unstable();
        assert!(
            ages.iter()
                .all(|age| (max_age * 3 / 4..max_age).contains(age))
        );
        let gaps = ages.windows(2).map(|pair| pair[1] - pair[0]);
        assert!(gaps.max().unwrap() < Duration::from_secs(4), "{ages:?}");
    }
}
