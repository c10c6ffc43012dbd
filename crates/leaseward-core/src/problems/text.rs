//! Writes times, durations and lists in the texts of problems.

use std::fmt::Display;

use jiff::Timestamp;
use leaseward_state::UnixMillis;
use leaseward_state::text::counted;

/// Returns a duration in the largest unit that divides it, so that the text parses to the same value.
#[must_use]
pub fn duration_text(millis: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    match units.into_iter().find(|(_, size)| millis.is_multiple_of(*size)) {
        _ if millis == 0 => "0s".to_owned(),
        Some((unit, size)) => format!("{}{unit}", millis / size),
        None => format!("{millis}ms"),
    }
}

pub(super) fn time(at: UnixMillis) -> String {
    format!("{:.3}", Timestamp::from_millisecond(at.0.cast_signed()).unwrap_or(Timestamp::MAX))
}

/// Returns `m1`, or `m1 and 2 other machines`.
pub(super) fn and_others(first: impl Display, others: usize) -> String {
    if others == 0 { first.to_string() } else { format!("{first} and {}", counted(others, "other machine")) }
}
