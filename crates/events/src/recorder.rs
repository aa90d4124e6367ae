//! Turns the meter and the member list into batches, and saves them in the journal before the outboxes get them.
//!
//! Invariant: a process numbers its usage records and checkpoints from 1, without gaps.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use tollgate_config::EventType;
use tollgate_disk::OpenError;

use crate::{
    Events, JOURNAL_FOLDER,
    batch::{Batch, Checkpoint, Head, Incidents, State},
    journal::Journal,
    members::{ListedMembers, Names},
};

/// How often usage is saved.
const SAVE_INTERVAL_MS: u64 = 1_000;
/// An interval that is closed within this time of its end counts as having ended on time.
const PUNCTUAL_MS: u64 = 5_000;
/// A smaller step of the wall clock misplaces no more usage than a late end of an interval does.
const MIN_CLOCK_STEP_MS: u64 = 1_000;
/// Keeps a checkpoint under 4 KiB.
const MEMBERS_PER_CHECKPOINT: usize = 32;

/// All times are Unix milliseconds.
#[derive(Debug)]
pub struct Recorder {
    events: Arc<Events>,
    journal: Journal,
    /// The head of the interval that the meter is filling.
    open: Head,
    last_serial: u64,
    phase: Phase,
    members: ListedMembers,
    unsaved: Vec<Arc<Batch>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The process has no metered limit, and writes nothing.
    Idle,
    /// An interval is open.
    Metering,
    /// The last interval has ended.
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ends the interval if it is due.
    Save,
    /// Ends the interval now.
    Flush,
    /// Ends the last interval.
    Stop,
}

impl Recorder {
    /// The first step passes on what earlier processes have left in `data_dir`.
    pub fn open(events: Arc<Events>, data_dir: &Path, interval_ms: u64) -> Result<Self, OpenError> {
        let (journal, recovered) = Journal::open(&data_dir.join(JOURNAL_FOLDER))?;
        let now = events.process.started;
        let open = Head {
            process: events.process.clone(),
            previous: recovered.last_boot,
            serial: 0,
            first_number: 1,
            interval_ms,
            since: now,
            until: now,
            incidents: Incidents::default(),
        };
        Ok(Self {
            unsaved: recovered.into_batches(&events.meter, State::Crashed, now),
            events,
            journal,
            open,
            last_serial: 0,
            phase: Phase::Idle,
            members: ListedMembers::new(now),
        })
    }

    /// The time until the next step is due.
    pub(crate) fn pause_ms(&self, now: u64) -> u64 {
        (self.open.interval_ms - now % self.open.interval_ms).min(SAVE_INTERVAL_MS)
    }

    pub fn step(&mut self, now: u64, step: Step) {
        if self.phase == Phase::Idle {
            // A node that has metered before keeps up its checkpoints, which then prove that it had no usage.
            let is_metering =
                self.events.is_metering.load(Ordering::Relaxed) || self.open.previous.is_some();
            if !is_metering {
                self.open.since = now;
                self.events.members.lock().take_seen();
                self.collect_incidents(now);
                self.open.incidents = Incidents::default();
                return;
            }
            self.phase = Phase::Metering;
            self.announce(Checkpoint::new(State::Started, now));
        }
        if self.phase == Phase::Metering {
            self.announce_members(now);
            self.advance(now, step);
        }
        self.save();
    }

    /// Updates the journal, which forgets the batches that have been written, and passes new ones to the outboxes.
    pub(crate) fn save(&mut self) {
        if self.phase == Phase::Idle {
            return;
        }
        let Events {
            meter,
            status,
            outboxes,
            process,
            ..
        } = &*self.events;
        let open = (self.phase == Phase::Metering).then_some(&self.open);
        let saved = self.journal.save(&self.unsaved, open, meter, process.boot);
        if saved.is_ok() {
            (self.events.saved_until).store(self.open.until, Ordering::Release);
        }
        status.record_attempt("save usage in data_dir", saved.err());
        for batch in self.unsaved.drain(..) {
            for outbox in outboxes
                .iter()
                .filter(|outbox| outbox.takes(EventType::Usage))
            {
                outbox.push_batch(&batch, status);
            }
            status
                .created
                .fetch_add(batch.len() as u64, Ordering::Relaxed);
        }
    }

    /// Extends the open interval to `now`. Ends it if it is due, if the meter is filling up, or if `step` says so.
    fn advance(&mut self, now: u64, step: Step) {
        self.collect_incidents(now);
        let events = &self.events;
        self.open.until = now;
        let start = now - now % self.open.interval_ms;
        let has_ended = now / self.open.interval_ms != self.open.since / self.open.interval_ms;
        if step == Step::Save && !has_ended && !events.meter.is_high() {
            return;
        }
        if has_ended && now - start < PUNCTUAL_MS {
            self.open.until = start;
        }
        let mut state = State::Running;
        if step == Step::Stop {
            state = State::Stopped;
            self.phase = Phase::Stopped;
            self.open.incidents.unrecorded += events
                .pending_corrections
                .load(Ordering::Relaxed)
                .unsigned_abs();
        }
        self.push(Batch {
            head: self.open.clone(),
            checkpoint: Checkpoint::new(state, now),
            usage: events.meter.take(),
        });
        self.last_serial += 1;
        self.open.serial = self.last_serial;
        self.open.since = self.open.until;
        self.open.incidents = Incidents::default();
        self.events
            .interval_start
            .store(self.open.since, Ordering::Relaxed);
    }

    fn collect_incidents(&mut self, now: u64) {
        let events = &self.events;
        let incidents = &mut self.open.incidents;
        incidents.unrecorded += events.unrecorded.swap(0, Ordering::Relaxed);
        incidents.unchecked += events.unchecked.swap(0, Ordering::Relaxed);
        incidents.unmetered += events.unmetered.swap(0, Ordering::Relaxed);
        incidents.undelivered += events.undelivered.swap(0, Ordering::Relaxed);
        let excursion = events.clock.take_excursion();
        if excursion.behind_ms + excursion.ahead_ms > MIN_CLOCK_STEP_MS {
            // The clock was stepped at some time since this last ran.
            let first = now.saturating_sub(excursion.behind_ms + SAVE_INTERVAL_MS);
            let last = now + excursion.ahead_ms;
            let [earliest, latest] = incidents.clock_step.unwrap_or([first, last]);
            incidents.clock_step = Some([earliest.min(first), latest.max(last)]);
        }
    }

    fn announce_members(&mut self, now: u64) {
        let changes = self.members.update(now, &mut self.events.members.lock());
        for members in in_parts(changes.present) {
            self.announce(Checkpoint {
                members,
                ..Checkpoint::new(State::Running, now)
            });
        }
        for left in in_parts(changes.left) {
            self.announce(Checkpoint {
                left,
                ..Checkpoint::new(State::Running, now)
            });
        }
    }

    /// Adds a checkpoint that leaves the interval open.
    fn announce(&mut self, checkpoint: Checkpoint) {
        self.last_serial += 1;
        let head = Head {
            serial: self.last_serial,
            until: self.open.since,
            incidents: Incidents::default(),
            ..self.open.clone()
        };
        self.push(Batch {
            head,
            checkpoint,
            usage: self.events.meter.close(Vec::new()),
        });
    }

    fn push(&mut self, batch: Batch) {
        self.open.first_number += batch.len() as u64;
        self.unsaved.push(Arc::new(batch));
    }
}

fn in_parts(members: Names) -> impl Iterator<Item = BTreeMap<String, String>> {
    let mut named = members
        .into_iter()
        .map(|(boot, name)| (format!("{boot:016x}"), name));
    let parts = std::iter::repeat_with(move || {
        BTreeMap::from_iter(named.by_ref().take(MEMBERS_PER_CHECKPOINT))
    });
    parts.take_while(|part| !part.is_empty())
}
