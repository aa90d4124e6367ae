//! The wire form of a rule. Decoding validates it, so no peer or client can send numbers that the
//! algorithms cannot handle.

use serde::{Deserialize, Serialize};
use tollgate_limit::{
    Algorithm, Alignment, Ban, CalendarUnit, Concurrency, Enforcement, FixedWindow, LeakyBucket,
    Lease, MAX_ESCALATION, MAX_LOG_LIMIT, MAX_SLICES, MAX_UNITS, Nanos, PeriodStart, Rule,
    SlidingLog, SlidingWindow, TimeZone, TokenBucket, Window,
};

use crate::codec::CodecError;

/// The wire form of a [`Rule`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RawRule<'a> {
    #[serde(borrow)]
    algorithm: RawAlgorithm<'a>,
    set_aside: u64,
    shadow: bool,
    ban: Option<RawBan>,
}

/// The wire form of an [`Algorithm`], with a bucket's ceiling if that differs from its capacity. Only
/// append variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RawAlgorithm<'a> {
    SlidingWindow {
        limit: u64,
        window_nanos: u64,
        slices: u8,
        /// Has no effect, but is part of the stored format.
        hard: bool,
    },
    SlidingLog {
        limit: u64,
        window_nanos: u64,
    },
    FixedWindow {
        limit: u64,
        window_nanos: u64,
    },
    CalendarWindow {
        limit: u64,
        #[serde(with = "RawUnit")]
        unit: CalendarUnit,
        zone: &'a str,
    },
    TokenBucket {
        limit: u64,
        window_nanos: u64,
        burst: u64,
    },
    LeakyBucket {
        limit: u64,
        window_nanos: u64,
        queue: u64,
    },
    Concurrency {
        limit: u64,
        ttl_nanos: u64,
    },
    /// A token bucket shared with a tier that has a larger burst.
    TieredTokenBucket {
        limit: u64,
        window_nanos: u64,
        burst: u64,
        ceiling: u64,
    },
    /// A leaky bucket shared with a tier that has a longer queue.
    TieredLeakyBucket {
        limit: u64,
        window_nanos: u64,
        queue: u64,
        ceiling: u64,
    },
    /// A calendar window with a [`PeriodStart`]. Series never use it.
    BillingPeriod {
        limit: u64,
        #[serde(with = "RawUnit")]
        unit: CalendarUnit,
        zone: &'a str,
        start: [u8; 5],
    },
    /// A concurrency limit whose permit is a [`Lease`]. Since peer version 8; series never use it.
    Lease {
        limit: u64,
        ttl_nanos: u64,
        ends_at_ttl: bool,
    },
}

/// The number of variants of [`RawAlgorithm`].
pub(crate) const ALGORITHMS: u32 = 11;

/// The wire form of a [`CalendarUnit`]. Only append variants.
#[derive(Serialize, Deserialize)]
#[serde(remote = "CalendarUnit")]
pub(crate) enum RawUnit {
    Hour,
    Day,
    Week,
    Month,
    Year,
}

/// The wire form of a [`Ban`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RawBan {
    length_nanos: u64,
    escalation: u32,
    longest_nanos: u64,
}

impl RawRule<'_> {
    /// A window with an overdraft is sent as a window of 2^53 with its limit, plus one, set aside.
    ///
    /// No policy has these numbers: the smallest share is a millionth, more than 2^33.
    const fn overdraft(rule: &Rule) -> Self {
        Self {
            algorithm: RawAlgorithm::FixedWindow {
                limit: MAX_UNITS,
                window_nanos: rule.window().span().as_nanos(),
            },
            set_aside: rule.capacity().saturating_add(1),
            shadow: false,
            ban: None,
        }
    }

    /// The inverse of [`overdraft`](Self::overdraft).
    fn as_overdraft(&self) -> Option<Rule> {
        let RawAlgorithm::FixedWindow { window_nanos, .. } = self.algorithm else {
            return None;
        };
        let limit = u32::try_from(self.set_aside.checked_sub(1)?).ok()?;
        let rule = Rule::with_overdraft(limit, window(window_nanos).ok()?);
        (*self == Self::overdraft(&rule)).then_some(rule)
    }
}

impl From<&Rule> for RawRule<'static> {
    fn from(rule: &Rule) -> Self {
        if rule.has_overdraft() {
            return Self::overdraft(rule);
        }
        let tier_ceiling =
            Some(rule.algorithm.ceiling()).filter(|ceiling| *ceiling != rule.capacity());
        let algorithm = match rule.lease {
            Some(lease) => RawAlgorithm::Lease {
                limit: rule.capacity(),
                ttl_nanos: rule.window().span().as_nanos(),
                ends_at_ttl: lease == Lease::UntilTtl,
            },
            None => RawAlgorithm::of(&rule.algorithm, tier_ceiling),
        };
        Self {
            algorithm,
            set_aside: rule.set_aside,
            shadow: !rule.is_enforced(),
            ban: rule.ban.map(|ban| RawBan {
                length_nanos: ban.length.as_nanos(),
                escalation: ban.escalation,
                longest_nanos: ban.longest.as_nanos(),
            }),
        }
    }
}

impl TryFrom<RawRule<'_>> for Rule {
    type Error = CodecError;

    fn try_from(raw: RawRule<'_>) -> Result<Self, CodecError> {
        if let Some(rule) = raw.as_overdraft() {
            return Ok(rule);
        }
        let ceiling = raw.algorithm.ceiling();
        let algorithm = Algorithm::try_from(raw.algorithm)?;
        let ceiling = at_most(ceiling.unwrap_or_else(|| algorithm.capacity()), MAX_UNITS)?;
        if ceiling < algorithm.capacity() {
            return Err(CodecError::Malformed);
        }
        if raw.set_aside > algorithm.capacity() {
            return Err(CodecError::Malformed);
        }
        let lease = raw.algorithm.lease();
        if lease.is_some() && !Lease::fits(algorithm.window()) {
            return Err(CodecError::Malformed);
        }
        Ok(Self {
            lease,
            algorithm: algorithm.with_ceiling(ceiling),
            set_aside: raw.set_aside,
            enforcement: if raw.shadow {
                Enforcement::Shadow
            } else {
                Enforcement::Enforced
            },
            ban: raw.ban.map(Ban::try_from).transpose()?,
        })
    }
}

impl RawAlgorithm<'_> {
    /// The ceiling, if this variant carries one.
    pub(crate) const fn ceiling(&self) -> Option<u64> {
        match self {
            Self::TieredTokenBucket { ceiling, .. } | Self::TieredLeakyBucket { ceiling, .. } => {
                Some(*ceiling)
            }
            Self::SlidingWindow { .. }
            | Self::SlidingLog { .. }
            | Self::FixedWindow { .. }
            | Self::CalendarWindow { .. }
            | Self::BillingPeriod { .. }
            | Self::TokenBucket { .. }
            | Self::LeakyBucket { .. }
            | Self::Concurrency { .. }
            | Self::Lease { .. } => None,
        }
    }

    const fn lease(&self) -> Option<Lease> {
        let Self::Lease { ends_at_ttl, .. } = self else {
            return None;
        };
        Some(if *ends_at_ttl {
            Lease::UntilTtl
        } else {
            Lease::Unbounded
        })
    }
}

impl RawAlgorithm<'static> {
    fn calendar(limit: u64, unit: CalendarUnit, zone: TimeZone) -> Self {
        let (start, zone) = (zone.period_start().map(PeriodStart::parts), zone.name());
        match start {
            Some(start) => Self::BillingPeriod {
                limit,
                unit,
                zone,
                start,
            },
            None => Self::CalendarWindow { limit, unit, zone },
        }
    }

    /// Encodes an algorithm. Only buckets carry `tier_ceiling`.
    pub(crate) fn of(algorithm: &Algorithm, tier_ceiling: Option<u64>) -> Self {
        let window_nanos = algorithm.window().span().as_nanos();
        match algorithm {
            Algorithm::SlidingWindow(rule) => Self::SlidingWindow {
                limit: rule.limit,
                window_nanos,
                slices: rule.slices,
                hard: !rule.is_classic(),
            },
            Algorithm::SlidingLog(rule) => Self::SlidingLog {
                limit: rule.limit,
                window_nanos,
            },
            Algorithm::FixedWindow(rule) => match rule.alignment {
                Alignment::Epoch(_) => Self::FixedWindow {
                    limit: rule.limit,
                    window_nanos,
                },
                Alignment::Calendar(unit, zone) => Self::calendar(rule.limit, unit, zone),
            },
            Algorithm::TokenBucket(rule) => match tier_ceiling {
                Some(ceiling) => Self::TieredTokenBucket {
                    limit: rule.limit,
                    window_nanos,
                    burst: rule.burst,
                    ceiling,
                },
                None => Self::TokenBucket {
                    limit: rule.limit,
                    window_nanos,
                    burst: rule.burst,
                },
            },
            Algorithm::LeakyBucket(rule) => match tier_ceiling {
                Some(ceiling) => Self::TieredLeakyBucket {
                    limit: rule.limit,
                    window_nanos,
                    queue: rule.queue,
                    ceiling,
                },
                None => Self::LeakyBucket {
                    limit: rule.limit,
                    window_nanos,
                    queue: rule.queue,
                },
            },
            Algorithm::Concurrency(rule) => Self::Concurrency {
                limit: rule.limit,
                ttl_nanos: window_nanos,
            },
        }
    }
}

impl TryFrom<RawAlgorithm<'_>> for Algorithm {
    type Error = CodecError;

    fn try_from(raw: RawAlgorithm<'_>) -> Result<Self, CodecError> {
        Ok(match raw {
            RawAlgorithm::SlidingWindow {
                limit,
                window_nanos,
                slices,
                hard,
            } => sliding_window((limit, window_nanos), slices, hard)?,
            RawAlgorithm::SlidingLog {
                limit,
                window_nanos,
            } => Self::SlidingLog(SlidingLog {
                limit: at_most(limit, MAX_LOG_LIMIT)?,
                window: window(window_nanos)?,
            }),
            RawAlgorithm::FixedWindow {
                limit,
                window_nanos,
            } => Self::FixedWindow(FixedWindow::new(
                at_most(limit, MAX_UNITS)?,
                Alignment::Epoch(window(window_nanos)?),
            )),
            RawAlgorithm::CalendarWindow { limit, unit, zone } => {
                calendar(limit, unit, zone, None)?
            }
            RawAlgorithm::BillingPeriod {
                limit,
                unit,
                zone,
                start,
            } => calendar(limit, unit, zone, Some(start))?,
            RawAlgorithm::TokenBucket {
                limit,
                window_nanos,
                burst,
            }
            | RawAlgorithm::TieredTokenBucket {
                limit,
                window_nanos,
                burst,
                ceiling: _,
            } => token_bucket((limit, window_nanos), burst)?,
            RawAlgorithm::LeakyBucket {
                limit,
                window_nanos,
                queue,
            }
            | RawAlgorithm::TieredLeakyBucket {
                limit,
                window_nanos,
                queue,
                ceiling: _,
            } => Self::LeakyBucket(LeakyBucket::new(
                at_most(limit, MAX_UNITS)?,
                window(window_nanos)?,
                at_most(queue, MAX_UNITS.saturating_sub(1))?,
            )),
            RawAlgorithm::Concurrency { limit, ttl_nanos }
            | RawAlgorithm::Lease {
                limit, ttl_nanos, ..
            } => Self::Concurrency(Concurrency {
                limit: at_most(limit, MAX_LOG_LIMIT)?,
                ttl: window(ttl_nanos)?,
            }),
        })
    }
}

impl TryFrom<RawBan> for Ban {
    type Error = CodecError;

    fn try_from(raw: RawBan) -> Result<Self, CodecError> {
        let (length, longest) = (window(raw.length_nanos)?, window(raw.longest_nanos)?);
        if longest < length || !(1000..=MAX_ESCALATION).contains(&raw.escalation) {
            return Err(CodecError::Malformed);
        }
        Ok(Self {
            length: length.span(),
            escalation: raw.escalation,
            longest: longest.span(),
        })
    }
}

fn sliding_window(
    (limit, window_nanos): (u64, u64),
    slices: u8,
    hard: bool,
) -> Result<Algorithm, CodecError> {
    if !(1..=MAX_SLICES).contains(&slices) || (hard && slices < 2) {
        return Err(CodecError::Malformed);
    }
    Ok(Algorithm::SlidingWindow(SlidingWindow {
        limit: at_most(limit, MAX_UNITS)?,
        window: window(window_nanos)?,
        slices,
    }))
}

fn calendar(
    limit: u64,
    unit: CalendarUnit,
    zone: &str,
    start: Option<[u8; 5]>,
) -> Result<Algorithm, CodecError> {
    let mut zone = TimeZone::named(zone).ok_or(CodecError::Malformed)?;
    if let Some(parts) = start {
        let start = PeriodStart::from_parts(unit, parts).ok_or(CodecError::Malformed)?;
        zone = zone.with_period_start(start);
        // The usual start has its own variant.
        zone.period_start().ok_or(CodecError::Malformed)?;
    }
    Ok(Algorithm::FixedWindow(FixedWindow::new(
        at_most(limit, MAX_UNITS)?,
        Alignment::Calendar(unit, zone),
    )))
}

fn token_bucket((limit, window_nanos): (u64, u64), burst: u64) -> Result<Algorithm, CodecError> {
    if (limit == 0) != (burst == 0) {
        return Err(CodecError::Malformed);
    }
    Ok(Algorithm::TokenBucket(TokenBucket::new(
        at_most(limit, MAX_UNITS)?,
        window(window_nanos)?,
        at_most(burst, MAX_UNITS)?,
    )))
}

fn at_most(number: u64, max: u64) -> Result<u64, CodecError> {
    if number > max {
        return Err(CodecError::Malformed);
    }
    Ok(number)
}

fn window(nanos: u64) -> Result<Window, CodecError> {
    Window::new(Nanos::new(nanos)).ok_or(CodecError::Malformed)
}
