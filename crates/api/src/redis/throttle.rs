//! The arguments and the reply of `CL.THROTTLE`.

use std::ops::RangeInclusive;

use tollgate_limit::{CounterOperation, CounterState, DirectCounter, MAX_UNITS, Nanos, Window};

use super::{
    reader::integer,
    reply::{CommandError, Quoted, Replies},
};

const MAX: i64 = MAX_UNITS.cast_signed();
const PERIOD_SECONDS: RangeInclusive<i64> = 1..=3660 * 86_400;

/// Parses `key max_burst count period [quantity]`. The caller has checked the number of arguments.
pub(super) fn parse<'a>(arguments: &[&'a [u8]]) -> Result<CounterOperation<'a>, CommandError> {
    let max_burst = number("max_burst", 0..=MAX - 1, arguments[1])?.unsigned_abs();
    let count = number("count", 1..=MAX, arguments[2])?.unsigned_abs();
    let seconds = number("period", PERIOD_SECONDS, arguments[3])?.unsigned_abs();
    let period = Window::new(Nanos::from_millis(seconds * 1000))
        .ok_or_else(|| invalid("period", PERIOD_SECONDS, arguments[3]))?;
    let quantity = match arguments.get(4) {
        Some(text) => number("quantity", -MAX..=MAX, text)?,
        None => 1,
    };
    let counter = DirectCounter::redis(arguments[0], max_burst + 1, count, period);
    Ok(match quantity {
        ..0 => counter.refund(quantity.unsigned_abs()),
        0.. => counter.charge(quantity.unsigned_abs()),
    })
}

#[inline]
fn number(
    name: &'static str,
    range: RangeInclusive<i64>,
    text: &[u8],
) -> Result<i64, CommandError> {
    let number = integer(text).filter(|number| range.contains(number));
    number.ok_or_else(|| invalid(name, range, text))
}

#[cold]
fn invalid(name: &'static str, range: RangeInclusive<i64>, text: &[u8]) -> CommandError {
    let got = Quoted::new(text);
    CommandError::Number { name, range, got }
}

/// Writes the five integers. Under the shadow switch, nothing is reported as limited.
pub(super) fn reply(state: &CounterState, is_shadow: bool, replies: &mut Replies) {
    let is_limited = state.is_over && !is_shadow;
    replies.array(5).integer(u8::from(is_limited));
    replies.integer(state.capacity).integer(state.remaining);
    match state.retry_after.filter(|_| is_limited) {
        Some(wait) => replies.integer(wait.ceil_seconds()),
        None => replies.integer(-1),
    };
    replies.integer(state.reset_after.ceil_seconds());
}
