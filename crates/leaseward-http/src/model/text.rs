//! Values that JSON represents as strings: durations, times and 64-bit integers.
//!
//! Invariant: every value round-trips through its text form.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::tz::Offset;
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

    /// Parses a time that a person typed or copied: an age such as `10m`, which counts from this machine's clock, or a
    /// date with an optional time. Without an offset, that is in UTC, like every time that Leaseward prints.
    ///
    /// # Errors
    /// A description of the accepted forms.
    pub fn parse_input(text: &str) -> Result<Self, String> {
        Self::parse_at(leaseward_raft::runtime::clock::wall_millis(), text.trim())
    }

    fn parse_at(now_ms: u64, text: &str) -> Result<Self, String> {
        if let Ok(age) = value::duration(text) {
            return Ok(Self::from_unix_millis(now_ms.saturating_sub(Duration::from(age).millis())));
        }
        // A civil time would ignore the name of a zone in brackets.
        let civil = text.strip_suffix("UTC").or(text.strip_suffix("utc")).unwrap_or(text).trim_end();
        let in_utc = || Offset::UTC.to_timestamp(civil.parse().ok().filter(|_| !text.contains('['))?).ok();
        let time = civil.parse::<Timestamp>().ok().or_else(in_utc);
        time.map(|time| Self(time.as_millisecond())).ok_or_else(|| {
            format!(
                "`{text}` is not a time: give an age such as 10m, a date such as 2026-11-21, or a time such as \
                 2026-11-21 14:02:00 UTC or 2026-11-21T15:02:00+01:00"
            )
        })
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
    fn input_may_be_an_age_or_any_time_that_is_printed() {
        for (text, time) in [
            ("1h", "1970-01-01T23:00:00.000Z"),
            ("9d", "1970-01-01T00:00:00.000Z"),
            ("2027-01-08", "2027-01-08T00:00:00.000Z"),
            ("2027-01-08 18:30", "2027-01-08T18:30:00.000Z"),
            ("2027-01-08 18:30:00 UTC", "2027-01-08T18:30:00.000Z"),
            ("2027-01-08T18:30:00.121Z", "2027-01-08T18:30:00.121Z"),
            ("2027-01-08T18:30Z", "2027-01-08T18:30:00.000Z"),
            ("2027-01-08 19:30:00+01:00", "2027-01-08T18:30:00.000Z"),
            ("20270108T183000Z", "2027-01-08T18:30:00.000Z"),
        ] {
            assert_eq!(Time::parse_at(86_400_000, text).unwrap().to_string(), time, "{text}");
        }
        for bad in ["", "10", "UTC", "yesterday", "2027-02-30", "2027-01-08 18:30 JST", "2027-01-08T18:30[Asia/Tokyo]"]
        {
            assert!(Time::parse_at(0, bad).unwrap_err().contains("such as 10m"), "{bad:?}");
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
