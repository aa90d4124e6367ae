//! Spools events on disk, and posts them in batches that are signed as the Standard Webhooks specification says.
//!
//! A batch is one rotated file of the spool. It is deleted after a 2xx response, and retried unchanged until then.

use std::{fs, io, path::Path, sync::atomic::Ordering, time::Duration};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use parking_lot::Mutex;
use reqwest::Client;
use ring::{digest, hmac};
use serde::de::IgnoredAny;
use tokio::{sync::Notify, time::sleep};
use tollgate_config::{WebhookSettings, client_builder, root_cause};
use tollgate_node::Clock as _;

use super::{
    Events,
    rotating_file::{RotatingFile, if_present},
    status::DropReason,
};

/// Leaves room for the array's bracket in a body of 512 KiB.
const MAX_BATCH_BYTES: u64 = (512 << 10) - 1;
const TIMEOUT: Duration = Duration::from_secs(15);
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Webhook {
    settings: WebhookSettings,
    client: Client,
    pub(super) spool: Mutex<RotatingFile>,
    max_spool_bytes: u64,
    has_events: Notify,
}

/// A failed attempt. Its batch stays in the spool.
#[derive(Debug)]
pub(super) struct DeliveryError {
    cause: String,
    retry_after: Option<Duration>,
}

impl Webhook {
    pub(super) fn open(
        settings: &WebhookSettings,
        data_dir: &Path,
        max_spool_bytes: u64,
    ) -> Result<Self, String> {
        let path = data_dir.join("spool/events.jsonl");
        let spool = RotatingFile::open(&path, MAX_BATCH_BYTES);
        let spool = spool.map_err(|error| format!("cannot open {}: {error}", path.display()))?;
        let agent = concat!("tollgate/", env!("CARGO_PKG_VERSION"));
        let client = client_builder(&settings.url).user_agent(agent).build();
        Ok(Self {
            client: client.map_err(|error| format!("events.webhook: {}", root_cause(&error)))?,
            settings: settings.clone(),
            spool: Mutex::new(spool),
            max_spool_bytes,
            has_events: Notify::new(),
        })
    }

    /// Adds `count` events to the spool. A full spool keeps its older events.
    pub(super) fn enqueue(&self, events: &Events, lines: &str, count: u64) {
        let (status, mut spool) = (&events.status, self.spool.lock());
        if spool.bytes() + lines.len() as u64 > self.max_spool_bytes {
            return status.count_dropped(DropReason::SpoolCap, count);
        }
        let error = spool.append(lines, events.unix_ms()).err();
        if error.is_some() {
            status.count_dropped(DropReason::SpoolError, count);
        }
        status.record_attempt("write the webhook's spool", error);
        status.spool_bytes.store(spool.bytes(), Ordering::Relaxed);
        self.has_events.notify_one();
    }

    /// Delivers events as they arrive, and never returns. Cancelling it loses nothing.
    pub(super) async fn run(&self, events: &Events) {
        let mut failures = 0;
        loop {
            let result = self.deliver_batch(events).await;
            let advice = |it: &DeliveryError| {
                format!(
                    "{}; check the receiver, for which events wait on disk",
                    it.cause
                )
            };
            let error = result.as_ref().err().map(advice);
            events
                .status
                .record_attempt("post to events.webhook", error);
            failures = if result.is_ok() { 0 } else { failures + 1 };
            match result {
                Ok(true) => {}
                Ok(false) => self.has_events.notified().await,
                Err(error) => {
                    // The jitter keeps nodes from retrying in step.
                    let jitter = Duration::from_micros(events.clock.now().as_nanos() % 250_000);
                    sleep(pause(failures, error.retry_after) + jitter).await;
                }
            }
        }
    }

    /// Posts the oldest batch. Returns false if there is none.
    pub(super) async fn deliver_batch(&self, events: &Events) -> Result<bool, DeliveryError> {
        let Some(bytes) = self.read_batch(events)? else {
            return Ok(false);
        };
        let text = String::from_utf8_lossy(&bytes);
        let is_whole = |line: &&str| serde_json::from_str::<IgnoredAny>(line).is_ok();
        let (whole, damaged): (Vec<_>, Vec<_>) = text.lines().partition(is_whole);
        if !whole.is_empty() {
            self.post(format!("[{}]", whole.join(",")), events.unix_ms() / 1000)
                .await?;
        }
        self.spool.lock().remove_oldest()?;
        events
            .status
            .count_dropped(DropReason::SpoolError, damaged.len() as u64);
        Ok(true)
    }

    fn read_batch(&self, events: &Events) -> io::Result<Option<Vec<u8>>> {
        let (status, mut spool) = (&events.status, self.spool.lock());
        status.spool_bytes.store(spool.bytes(), Ordering::Relaxed);
        if spool.oldest().is_none() {
            spool.rotate(events.unix_ms())?;
        }
        spool
            .oldest()
            .map(|it| if_present(fs::read(it)))
            .transpose()
    }

    async fn post(&self, body: String, unix_seconds: u64) -> Result<(), DeliveryError> {
        let hash = digest::digest(&digest::SHA256, body.as_bytes());
        let id = format!("msg_{}", URL_SAFE_NO_PAD.encode(&hash.as_ref()[..18]));
        let signed = format!("{id}.{unix_seconds}.{body}");
        let sign = |key| format!("v1,{}", STANDARD.encode(hmac::sign(key, signed.as_bytes())));
        let signatures = Vec::from_iter(self.settings.keys.iter().map(sign));
        let request = (self.client.post(self.settings.url.clone()))
            .header(CONTENT_TYPE, "application/cloudevents-batch+json")
            .header("webhook-id", id)
            .header("webhook-timestamp", unix_seconds)
            .header("webhook-signature", signatures.join(" "))
            .timeout(TIMEOUT)
            .body(body);
        let response = request.send().await.map_err(|error| DeliveryError {
            // The URL may hold a credential.
            cause: root_cause(&error.without_url()),
            retry_after: None,
        })?;
        if response.status().is_success() {
            return Ok(());
        }
        let seconds = response.headers().get(RETRY_AFTER);
        let seconds = seconds.and_then(|it| it.to_str().ok()?.parse().ok());
        Err(DeliveryError {
            cause: format!("it responded with {}", response.status()),
            retry_after: seconds.map(Duration::from_secs),
        })
    }
}

impl From<io::Error> for DeliveryError {
    fn from(error: io::Error) -> Self {
        Self {
            cause: format!("the spool failed: {error}"),
            retry_after: None,
        }
    }
}

/// The pause after this many failures in a row.
fn pause(failures: u32, retry_after: Option<Duration>) -> Duration {
    let backoff = FIRST_PAUSE * 2_u32.saturating_pow(failures.saturating_sub(1));
    let requested = retry_after.unwrap_or_default().min(MAX_RETRY_AFTER);
    backoff.min(MAX_PAUSE).max(requested)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_minute_unless_the_receiver_asks_for_more() {
        let own = [1, 2, 3, 7, 100_000].map(|failures| pause(failures, None).as_secs());
        assert_eq!(own, [1, 2, 4, 60, 60]);
        let asked = [0, 90, u64::MAX].map(|it| pause(1, Some(Duration::from_secs(it))).as_secs());
        assert_eq!(asked, [1, 90, 600]);
    }
}
