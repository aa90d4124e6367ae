//! Spools events on disk, and posts them in batches that are signed as the Standard Webhooks specification says.
//!
//! A rotated file of the spool is deleted once all its events have had a 2xx response. A restart repeats it from its start.

use std::{
    collections::VecDeque,
    fs, io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use http::{
    StatusCode,
    header::{AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER},
};
use parking_lot::Mutex;
use reqwest::Client;
use serde::de::IgnoredAny;
use thiserror::Error;
use tokio::{
    sync::{Notify, oneshot},
    time::{sleep, timeout},
};
use tollgate_config::{ClientTls, TlsFailure, WebhookSettings, client_builder, root_cause};
use tollgate_node::Clock as _;
use tollgate_tls::{digest, hmac};
use tracing::warn;

use super::{
    Events,
    outbox::{Destination, WriteError},
    rotating_file::{RotatingFile, if_present},
    status::DropReason,
};

/// Keeps each file of the spool under 512 KiB.
pub(super) const SPOOL_FILE_BYTES: u64 = (512 << 10) - 1;
const MAX_BODY_BYTES: usize = (64 << 10) - 1;
/// A receiver that responds with 413 to an event of this size is misconfigured, so the event is kept.
const SMALL_EVENT_BYTES: usize = 4 << 10;
const TIMEOUT: Duration = Duration::from_secs(15);
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);
/// How long a stopping node waits for one response, and how long it tries in all to empty its spool.
const LAST_RESPONSE: Duration = Duration::from_secs(2);
const LAST_DELIVERY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Webhook {
    settings: WebhookSettings,
    client: Client,
    spool: Mutex<RotatingFile>,
    max_spool_bytes: u64,
    has_events: Notify,
}

/// The progress through the spool's oldest file.
#[derive(Debug)]
struct Delivery {
    unsent: VecDeque<String>,
    /// Halved by each 413.
    max_body_bytes: usize,
    is_gone: bool,
}

/// A failed attempt. Its events stay in the spool.
#[derive(Debug, Error)]
enum DeliveryError {
    #[error("the spool failed: {0}")]
    Spool(#[from] io::Error),
    #[error("{0}")]
    Request(String, Option<TlsFailure>),
    #[error("it responded with {0}")]
    Status(StatusCode, Option<Duration>),
}

impl Webhook {
    pub(super) fn new(
        settings: &WebhookSettings,
        spool: RotatingFile,
        max_spool_bytes: u64,
    ) -> io::Result<Self> {
        Ok(Self {
            client: Self::client(settings)?,
            settings: settings.clone(),
            spool: Mutex::new(spool),
            max_spool_bytes,
            has_events: Notify::new(),
        })
    }

    pub(super) fn client(settings: &WebhookSettings) -> io::Result<Client> {
        let tls = ClientTls {
            extra_roots: settings.authorities.clone(),
            ..ClientTls::default()
        };
        let client = client_builder(&settings.url, || tls.or_public_roots())
            .map_err(io::Error::other)?
            .user_agent(concat!("tollgate/", env!("CARGO_PKG_VERSION")));
        client.build().map_err(io::Error::other)
    }

    /// Delivers events as they arrive, and for a short time after `stop`.
    pub(super) async fn run(&self, events: &Events, mut stop: oneshot::Receiver<()>) {
        let mut delivery = Delivery {
            unsent: VecDeque::new(),
            max_body_bytes: MAX_BODY_BYTES,
            is_gone: false,
        };
        tokio::select! {
            _ = &mut stop => {}
            // The node stops if this task ends.
            () = self.deliver_until_gone(events, &mut delivery) => drop(stop.await),
        }
        if delivery.is_gone {
            return;
        }
        let last = async {
            while matches!(
                timeout(LAST_RESPONSE, self.deliver(events, &mut delivery)).await,
                Ok(Ok(true))
            ) {}
        };
        let _elapsed = timeout(LAST_DELIVERY, last).await;
        let bytes = self.spool.lock().bytes();
        if bytes > 0 {
            warn!(
                bytes,
                "undelivered events stay in the spool until the next start; keep data_dir, and \
                 start the node again"
            );
        }
    }

    /// Cancelling it loses nothing.
    async fn deliver_until_gone(&self, events: &Events, delivery: &mut Delivery) {
        let mut failures = 0;
        while !delivery.is_gone {
            let result = self.deliver(events, delivery).await;
            let problem = result
                .as_ref()
                .err()
                .map(|error| format!("{error}; {}", error.advice()));
            events
                .status
                .record_attempt("post to events.webhook", problem);
            failures = if result.is_ok() { 0 } else { failures + 1 };
            // The jitter keeps nodes from retrying in step.
            let jitter = Duration::from_micros(events.clock.now().as_nanos() % 250_000);
            match result {
                Ok(true) => {}
                Ok(false) => self.has_events.notified().await,
                Err(DeliveryError::Status(StatusCode::GONE, _)) => delivery.is_gone = true,
                Err(DeliveryError::Status(_, retry_after)) => {
                    sleep(pause(failures, retry_after) + jitter).await;
                }
                Err(_) => sleep(pause(failures, None) + jitter).await,
            }
        }
    }

    /// Makes at most one request. Returns false if the spool is empty.
    async fn deliver(
        &self,
        events: &Events,
        delivery: &mut Delivery,
    ) -> Result<bool, DeliveryError> {
        if delivery.unsent.is_empty() {
            let Some(lines) = self.read_oldest(events)? else {
                return Ok(false);
            };
            delivery.unsent = lines;
        }
        if let Some((count, body)) = delivery.next_body(self.settings.is_batched) {
            let bytes = body.len();
            match self.post(body, events.unix_ms() / 1000).await {
                Err(error @ DeliveryError::Status(StatusCode::PAYLOAD_TOO_LARGE, _)) => {
                    if count > 1 {
                        delivery.max_body_bytes = bytes / 2;
                        return Ok(true);
                    }
                    if bytes <= SMALL_EVENT_BYTES {
                        delivery.max_body_bytes = MAX_BODY_BYTES;
                        return Err(error);
                    }
                    events.status.count_dropped(DropReason::TooLarge, 1);
                }
                result => result?,
            }
            delivery.unsent.drain(..count);
        }
        if delivery.unsent.is_empty() {
            self.spool.lock().remove_oldest()?;
        }
        Ok(true)
    }

    /// The whole events of the oldest file.
    fn read_oldest(&self, events: &Events) -> io::Result<Option<VecDeque<String>>> {
        let mut spool = self.spool.lock();
        events
            .status
            .spool_bytes
            .store(spool.bytes(), Ordering::Relaxed);
        if spool.oldest().is_none() {
            spool.rotate(events.unix_ms())?;
        }
        let Some(path) = spool.oldest() else {
            return Ok(None);
        };
        drop(spool);
        let bytes = if_present(fs::read(path))?;
        let text = String::from_utf8_lossy(&bytes);
        let is_whole = |line: &String| serde_json::from_str::<IgnoredAny>(line).is_ok();
        let (whole, damaged): (VecDeque<_>, _) =
            text.lines().map(str::to_owned).partition(is_whole);
        events
            .status
            .count_dropped(DropReason::SpoolError, damaged.len() as u64);
        Ok(Some(whole))
    }

    async fn post(&self, body: String, unix_seconds: u64) -> Result<(), DeliveryError> {
        let hash = digest::digest(&digest::SHA256, body.as_bytes());
        let id = format!("msg_{}", URL_SAFE_NO_PAD.encode(&hash.as_ref()[..18]));
        let signed = format!("{id}.{unix_seconds}.{body}");
        let sign = |key| format!("v1,{}", STANDARD.encode(hmac::sign(key, signed.as_bytes())));
        let signatures = Vec::from_iter(self.settings.keys.iter().map(sign));
        let content_type = match self.settings.is_batched {
            true => "application/cloudevents-batch+json",
            false => "application/cloudevents+json",
        };
        let authorization = self
            .settings
            .authorization
            .iter()
            .map(|value| (AUTHORIZATION, value.clone()));
        let request = (self.client.post(self.settings.url.clone()))
            .headers(authorization.collect())
            .header(CONTENT_TYPE, content_type)
            .header("webhook-id", id)
            .header("webhook-timestamp", unix_seconds)
            .header("webhook-signature", signatures.join(" "))
            .timeout(TIMEOUT)
            .body(body);
        // The URL may hold a credential.
        let response = request.send().await.map_err(|error| {
            let failure = TlsFailure::of(&error);
            DeliveryError::Request(root_cause(&error.without_url()), failure)
        })?;
        if response.status().is_success() {
            return Ok(());
        }
        let seconds = response.headers().get(RETRY_AFTER);
        let seconds = seconds.and_then(|value| value.to_str().ok()?.parse().ok());
        Err(DeliveryError::Status(
            response.status(),
            seconds.map(Duration::from_secs),
        ))
    }
}

impl Destination for Arc<Webhook> {
    fn append(&mut self, events: &Events, lines: &str) -> Result<(), WriteError> {
        let mut spool = self.spool.lock();
        if spool.bytes() + lines.len() as u64 > self.max_spool_bytes {
            return Err(WriteError::SpoolFull);
        }
        spool.append(lines, events.unix_ms())?;
        events
            .status
            .spool_bytes
            .store(spool.bytes(), Ordering::Relaxed);
        self.has_events.notify_one();
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.spool.lock().sync()
    }

    fn maintain(&mut self, events: &Events) {
        let advice = "the webhook's spool is above 75% of events.max_disk_mb; fix the receiver, or raise the cap";
        events
            .status
            .record_fill(advice, self.spool.lock().bytes(), self.max_spool_bytes);
    }
}

impl Delivery {
    /// The number of events in the next request, and its body.
    fn next_body(&self, is_batched: bool) -> Option<(usize, String)> {
        let first = self.unsent.front()?;
        if !is_batched {
            return Some((1, first.clone()));
        }
        let mut body = format!("[{first}");
        let mut count = 1;
        while let Some(line) = self.unsent.get(count)
            && body.len() + line.len() + ",]".len() <= self.max_body_bytes
        {
            body.extend([",", line]);
            count += 1;
        }
        Some((count, body + "]"))
    }
}

impl DeliveryError {
    fn advice(&self) -> &'static str {
        match self {
            Self::Status(StatusCode::GONE, _) => {
                "events wait on disk, and the node posts no more until it restarts"
            }
            Self::Request(_, Some(TlsFailure::UnknownIssuer)) => {
                "to trust the receiver's CA, set events.webhook_ca_file; events wait on disk"
            }
            Self::Request(_, Some(TlsFailure::CaAsServer)) => {
                "the receiver presents a CA's certificate; create it with `-addext basicConstraints=CA:FALSE`"
            }
            Self::Spool(_) | Self::Request(..) | Self::Status(..) => {
                "check the receiver, for which events wait on disk"
            }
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
