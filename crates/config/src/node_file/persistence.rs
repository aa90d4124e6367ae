//! The `persistence` setting of `node.toml`: a table, or `false`.

use std::{fmt, ops::RangeInclusive, time::Duration};

use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};
use tollgate_node::Persistence;
use tollgate_store::MIN_REPLICATED_WINDOW;
use toml::Spanned;

use crate::{
    error::ConfigError,
    raw::{Span, Whole},
    source::Source,
};

const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(60);
const DISK_MB: RangeInclusive<u64> = 64..=1 << 20;
const DEFAULT_DISK_MB: u64 = 4_096;

/// How a node saves its counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PersistenceSettings {
    /// The longest that a change waits for its write.
    pub interval: Duration,
    /// Counters with shorter windows are not saved.
    pub min_window: Duration,
    /// The cap on disk use.
    pub max_disk_bytes: u64,
}

impl Default for PersistenceSettings {
    fn default() -> Self {
        Self {
            interval: Persistence::INTERVAL,
            min_window: Persistence::MIN_WINDOW,
            max_disk_bytes: DEFAULT_DISK_MB << 20,
        }
    }
}

/// `None` if the file turns persistence off.
#[derive(Debug)]
pub(super) struct RawPersistence(Option<RawTable>);

impl RawPersistence {
    pub(super) fn validate(
        &self,
        source: &Source,
    ) -> Result<Option<PersistenceSettings>, ConfigError> {
        self.0.as_ref().map(|it| it.validate(source)).transpose()
    }
}

impl<'de> Deserialize<'de> for RawPersistence {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TableOrBoolean)
    }
}

struct TableOrBoolean;

impl<'de> Visitor<'de> for TableOrBoolean {
    type Value = RawPersistence;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table, or false")
    }

    fn visit_bool<E: de::Error>(self, is_on: bool) -> Result<Self::Value, E> {
        Ok(RawPersistence(is_on.then(RawTable::default)))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        let table = RawTable::deserialize(MapAccessDeserializer::new(map))?;
        Ok(RawPersistence(Some(table)))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawTable {
    interval: Option<Spanned<Span>>,
    min_window: Option<Spanned<Span>>,
    max_disk_mb: Option<Spanned<Whole>>,
}

impl RawTable {
    fn validate(&self, source: &Source) -> Result<PersistenceSettings, ConfigError> {
        let out_of_range = |span, field: &str, expected: &str| {
            source.mistake(
                &span,
                field,
                "the value is out of range".to_owned(),
                format!("expected {expected}"),
            )
        };
        let mut settings = PersistenceSettings::default();
        if let Some(raw) = &self.interval {
            settings.interval = raw.get_ref().0.into();
            if !INTERVALS.contains(&settings.interval) {
                return Err(out_of_range(
                    raw.span(),
                    "persistence.interval",
                    "500ms to 1m",
                ));
            }
        }
        if let Some(raw) = &self.min_window {
            settings.min_window = raw.get_ref().0.into();
            if raw.get_ref().0 < MIN_REPLICATED_WINDOW {
                return Err(out_of_range(
                    raw.span(),
                    "persistence.min_window",
                    "at least 2s",
                ));
            }
        }
        if let Some(raw) = &self.max_disk_mb {
            if !DISK_MB.contains(&raw.get_ref().0) {
                let expected = format!("{} to {}", DISK_MB.start(), DISK_MB.end());
                return Err(out_of_range(
                    raw.span(),
                    "persistence.max_disk_mb",
                    &expected,
                ));
            }
            settings.max_disk_bytes = raw.get_ref().0 << 20;
        }
        Ok(settings)
    }
}
