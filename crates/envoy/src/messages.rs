//! The messages of `envoy.service.ratelimit.v3`, limited to the fields that Tollgate uses.
//!
//! Request strings are decoded as bytes. Envoy copies header values into them, and rejecting invalid UTF-8
//! would let a client make Envoy fail open.

use std::fmt;

use bytes::Bytes;
use prost::{Enumeration, Message};
use prost_types::{Duration, Struct};

/// The full name of the gRPC service.
pub const SERVICE: &str = "envoy.service.ratelimit.v3.RateLimitService";
/// The path of its only method.
pub const SHOULD_RATE_LIMIT: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// `RateLimitRequest`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Request {
    /// Selects the configuration.
    #[prost(bytes = "bytes", tag = "1")]
    pub domain: Bytes,
    /// Each is matched and counted separately.
    #[prost(message, repeated, tag = "2")]
    pub descriptors: Vec<Descriptor>,
    /// The default cost of the descriptors; 0 means 1.
    #[prost(uint32, tag = "3")]
    pub hits_addend: u32,
}

/// `RateLimitDescriptor`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Descriptor {
    /// The path through the domain's rules.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
    /// Overrides the configured limit.
    #[prost(message, optional, tag = "2")]
    pub limit: Option<Rate>,
    /// Overrides the request's cost; 0 only reads the counter.
    #[prost(message, optional, tag = "3")]
    pub hits_addend: Option<u64>,
    /// Refunds the cost.
    #[prost(bool, tag = "4")]
    pub is_negative_hits: bool,
}

/// A descriptor entry, or a response header, which has the same encoding.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    /// The key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The value, which may be empty.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

impl Entry {
    /// Creates an entry.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [key, value] = [&self.key, &self.value].map(|text| String::from_utf8_lossy(text));
        write!(f, "{key}={value}")
    }
}

/// `RateLimitOverride` in a request, and `RateLimit` in a response.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Rate {
    /// Hits allowed per window.
    #[prost(uint32, tag = "1")]
    pub requests_per_unit: u32,
    /// The number of a [`Unit`]; 0 if unset.
    #[prost(int32, tag = "2")]
    pub unit: i32,
    /// The configured name, in responses only.
    #[prost(bytes = "bytes", tag = "3")]
    pub name: Bytes,
}

/// `RateLimitResponse`.
#[derive(Clone, PartialEq, Message)]
pub struct Response {
    /// The verdict that Envoy enforces.
    #[prost(enumeration = "Code", tag = "1")]
    pub overall_code: i32,
    /// One per descriptor, in request order.
    #[prost(message, repeated, tag = "2")]
    pub statuses: Vec<Status>,
    /// Headers for Envoy's client.
    #[prost(message, repeated, tag = "3")]
    pub response_headers_to_add: Vec<Entry>,
    /// Data for later filters and access logs.
    #[prost(message, optional, tag = "6")]
    pub dynamic_metadata: Option<Struct>,
}

/// `DescriptorStatus`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Status {
    /// This descriptor's verdict.
    #[prost(enumeration = "Code", tag = "1")]
    pub code: i32,
    /// The limit, if the descriptor was counted.
    #[prost(message, optional, tag = "2")]
    pub current_limit: Option<Rate>,
    /// Hits left in the window.
    #[prost(uint32, tag = "3")]
    pub limit_remaining: u32,
    /// Time until the window ends.
    #[prost(message, optional, tag = "4")]
    pub duration_until_reset: Option<Duration>,
}

/// A verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Code {
    /// Protobuf's default; never sent.
    Unknown = 0,
    /// Admitted.
    Ok = 1,
    /// Refused.
    OverLimit = 2,
}

/// The length of a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Enumeration)]
pub enum Unit {
    /// One second.
    Second = 1,
    /// 60 seconds.
    Minute = 2,
    /// 60 minutes.
    Hour = 3,
    /// 24 hours.
    Day = 4,
    /// 30 days.
    Month = 5,
    /// 365 days.
    Year = 6,
    /// 7 days.
    Week = 7,
}

impl Unit {
    /// The valid units, for error messages.
    pub const EXPECTED: &str = "second, minute, hour, day, week, month or year";

    /// Parses a name in any letter case.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        (1..)
            .map_while(|number| Self::try_from(number).ok())
            .find(|unit| unit.name().eq_ignore_ascii_case(name))
    }

    /// The protobuf name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Second => "SECOND",
            Self::Minute => "MINUTE",
            Self::Hour => "HOUR",
            Self::Day => "DAY",
            Self::Month => "MONTH",
            Self::Year => "YEAR",
            Self::Week => "WEEK",
        }
    }

    /// The length in seconds.
    #[must_use]
    pub const fn seconds(self) -> u64 {
        const DAY: u64 = 86_400;
        match self {
            Self::Second => 1,
            Self::Minute => 60,
            Self::Hour => 3600,
            Self::Day => DAY,
            Self::Month => 30 * DAY,
            Self::Year => 365 * DAY,
            Self::Week => 7 * DAY,
        }
    }
}
