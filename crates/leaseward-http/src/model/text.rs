//! Values that JSON represents as strings: durations, times and 64-bit integers.
//!
//! Invariant: every value round-trips through its text form.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use leaseward_core::internal::problems::duration_text;
use leaseward_state::value;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

/// A duration, such as `250ms`, `3s`, `10m`, `1h30m` or `2d`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, ToSchema)]
#[schema(value_type = String, example = "3s")]
pub struct Duration(u64);

/// The error for text that is not a valid duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a duration: {forms}", forms = value::DURATION_FORMS)]
pub struct BadDuration(pub String);

impl Duration {
    /// Returns the duration of so many milliseconds.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Returns it in milliseconds.
    #[must_use]
    pub const fn millis(self) -> u64 {
        self.0
    }
}

impl From<std::time::Duration> for Duration {
    fn from(duration: std::time::Duration) -> Self {
        Self(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }
}

impl From<Duration> for std::time::Duration {
    fn from(duration: Duration) -> Self {
        Self::from_millis(duration.0)
    }
}

impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&duration_text(self.0))
    }
}

impl FromStr for Duration {
    type Err = BadDuration;

    fn from_str(text: &str) -> Result<Self, BadDuration> {
        // Rounds up, because zero often turns a feature off.
        let millis = value::duration(text).ok().and_then(|span| span.as_nanos().div_ceil(1_000_000).try_into().ok());
        let shown = if value::may_hold_password(text) { "..." } else { text };
        millis.map(Self).ok_or_else(|| BadDuration(shown.chars().take(64).collect()))
    }
}

impl Serialize for Duration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Duration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        super::number::text(deserializer)?.parse().map_err(Error::custom)
    }
}

/// An RFC 3339 timestamp in UTC, with milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, ToSchema)]
#[schema(value_type = String, format = DateTime, example = "2026-11-21T14:02:03.121Z")]
pub struct Time(i64);

impl Time {
    /// Returns the moment so many milliseconds after 1970.
    #[must_use]
    pub fn from_unix_millis(millis: u64) -> Self {
        Self(i64::try_from(millis).unwrap_or(i64::MAX))
    }

    /// Returns the milliseconds since 1970.
    #[must_use]
    pub fn unix_millis(self) -> i64 {
        self.0
    }
}

impl From<Time> for leaseward_state::UnixMillis {
    fn from(time: Time) -> Self {
        Self(u64::try_from(time.0).unwrap_or(0))
    }
}

impl From<leaseward_state::UnixMillis> for Time {
    fn from(millis: leaseward_state::UnixMillis) -> Self {
        Self::from_unix_millis(millis.0)
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3}", Timestamp::from_millisecond(self.0).unwrap_or(Timestamp::MAX))
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let time: Timestamp = text.parse().map_err(|_| Error::custom(format!("`{text}` is not an RFC 3339 time")))?;
        Ok(Self(time.as_millisecond()))
    }
}

/// A 64-bit integer as a JSON string, used for fencing tokens, revisions and session IDs. Requests may also use a JSON
/// number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, ToSchema)]
#[schema(as = Wide, value_type = String, example = "4711", pattern = "^[0-9]+$")]
pub struct StringU64(pub u64);

impl fmt::Display for StringU64 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for StringU64 {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

impl Serialize for StringU64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for StringU64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Read;

        impl Visitor<'_> for Read {
            type Value = StringU64;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a 64-bit number in a string")
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<StringU64, E> {
                Ok(StringU64(number))
            }

            fn visit_i64<E: Error>(self, number: i64) -> Result<StringU64, E> {
                u64::try_from(number).map(StringU64).map_err(E::custom)
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<StringU64, E> {
                text.parse().map_err(|_| E::custom(format!("`{text}` is not a 64-bit number")))
            }
        }

        deserializer.deserialize_any(Read)
    }
}

macro_rules! wide {
    ($($type:ident),*) => {
        $(impl From<leaseward_state::$type> for StringU64 {
            fn from(number: leaseward_state::$type) -> Self {
                Self(number.0)
            }
        }

        impl From<StringU64> for leaseward_state::$type {
            fn from(number: StringU64) -> Self {
                Self(number.0)
            }
        })*
    };
}

wide!(Revision, SessionId, FencingToken);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip() {
        for (text, millis, written) in [
            ("3s", 3_000, "3s"),
            ("250ms", 250, "250ms"),
            ("90s", 90_000, "90s"),
            ("1h30m", 5_400_000, "90m"),
            ("0s", 0, "0s"),
            ("2d", 172_800_000, "2d"),
        ] {
            let read: Duration = text.parse().unwrap();
            assert_eq!((read.millis(), read.to_string().as_str()), (millis, written));
        }
        for bad in ["", "3", "s", "-3s", "3x", "99999999999999999999s", "300000000000d"] {
            assert!(bad.parse::<Duration>().is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn times_are_rfc_3339_and_numbers_are_lossless() {
        let time = Time::from_unix_millis(1_795_269_723_121);
        assert_eq!(serde_json::to_string(&time).unwrap(), "\"2026-11-21T14:02:03.121Z\"");
        assert_eq!(serde_json::from_str::<Time>("\"2026-11-21T14:02:03.121Z\"").unwrap(), time);
        assert_eq!(serde_json::to_string(&StringU64(u64::MAX)).unwrap(), "\"18446744073709551615\"");
        assert_eq!(serde_json::from_str::<StringU64>("\"18446744073709551615\"").unwrap(), StringU64(u64::MAX));
        assert_eq!(serde_json::from_str::<StringU64>("7").unwrap(), StringU64(7));
        assert!(serde_json::from_str::<StringU64>("\"-7\"").is_err());
    }
}
