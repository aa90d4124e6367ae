//! How old connections get: a certificate that was replaced must go out of use, on both sides.
//!
//! Whoever dialled makes the next connection before the last one ends, so that nothing is lost between them. It does
//! so by itself when its own time is up, and when the accepting side asks for it: by a stream in one direction that
//! says nothing. Invariant: no accepted connection lives longer than its maximum age and [`GRACE`].

use std::time::Duration;

use quinn::Connection;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::timeout;

use super::close::CloseCode;

/// How long a dialler that was asked for another connection has for it.
const GRACE: Duration = Duration::from_secs(10);
/// Time is up after this part of the maximum age at the earliest, so that not all connect at once.
const EARLIEST: f64 = 0.75;
/// Its multiples, as parts of 2^64, lie evenly between 0 and 1, however many there are.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// How long a dialler uses its next connection.
pub(crate) fn of_dialler(most: Duration, random: &mut StdRng) -> Duration {
    most.mul_f64(random.random_range(EARLIEST..1.0))
}

/// How long the accepting side lets its connection of that number live.
pub(super) fn of_accepted(most: Duration, number: u64) -> Duration {
    let [part, ..] = number.wrapping_mul(GOLDEN_RATIO).to_be_bytes();
    let part = f64::from(part) / 256.0;
    most.mul_f64(EARLIEST + (1.0 - EARLIEST) * part)
}

/// Waits until a dialled connection is to be replaced: it has reached that age, or the other side asks for it.
pub(crate) async fn outlived(connection: &Connection, age: Duration) {
    let asked = async {
        if connection.accept_uni().await.is_err() {
            // One that is closed needs no replacing: whoever reads it notices.
            std::future::pending::<()>().await;
        }
    };
    // It makes no difference which of the two it was.
    drop(timeout(age, asked).await);
}

/// Asks the dialler of an accepted connection for another one when it has reached that age, and ends it then.
pub(super) async fn limit(connection: Connection, age: Duration) {
    if timeout(age, connection.closed()).await.is_ok() {
        return;
    }
    let replaced = async {
        let mut asked = connection.open_uni().await;
        // Without its end the stream would not be seen.
        if let Ok(stream) = &mut asked {
            drop(stream.finish());
        }
        connection.closed().await
    };
    if timeout(GRACE, replaced).await.is_err() {
        tracing::debug!(remote = %connection.remote_address(), "a connection has outlived its time");
        CloseCode::Replaced.close(&connection);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::of_accepted;

    #[test]
    fn connections_that_were_accepted_together_end_one_after_the_other() {
        let most = Duration::from_secs(400);
        let mut ages: Vec<_> = (1..=100).map(|number| of_accepted(most, number)).collect();
        ages.sort_unstable();
        assert!(ages.iter().all(|age| (most * 3 / 4..most).contains(age)));
        let gaps = ages.windows(2).map(|pair| pair[1] - pair[0]);
        assert!(gaps.max().unwrap() < Duration::from_secs(4), "{ages:?}");
    }
}
