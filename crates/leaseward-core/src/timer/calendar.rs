//! Evaluates a timer's schedule.
//!
//! Daylight saving: a fixed time runs once, at the end of a gap or in the first of two repeated hours. An expression
//! with a wildcard or a step in its time fields follows real time.

use std::iter::successors;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};
use leaseward_raft_proto::runtime::clock::wall_millis;
use leaseward_state::timer::{Occurrence, Schedule};
use leaseward_state::{Refusal, TimerName, UnixMillis};

use super::dialect::expand_steps;

/// Cron times are counted one by one, up to this number.
const COUNTED_MAX: usize = 1_000;

/// A parsed [`Schedule`].
#[derive(Debug, Clone)]
pub struct Calendar {
    rule: Rule,
    zone: TimeZone,
}

#[derive(Debug, Clone)]
enum Rule {
    Cron(Box<Cron>),
    Every(u64),
}

impl Calendar {
    /// Parses a schedule. Time zones come from the system's database, or else from a built-in copy.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] for an unknown time zone, or an expression that is malformed or never matches.
    pub fn new(schedule: &Schedule) -> Result<Self, Refusal> {
        let (expression, zone) = match schedule {
            Schedule::Every(interval) => return Ok(Self { rule: Rule::Every(*interval.max(&1)), zone: TimeZone::UTC }),
            Schedule::Cron { expression, time_zone } => (expression, time_zone),
        };
        let zone = TimeZone::get(zone).or_else(|_| TimeZoneDatabase::bundled().get(zone)).map_err(|_| {
            Refusal::Invalid(format!("unknown `time_zone` {zone:?}: use an IANA name such as Europe/Berlin or UTC"))
        })?;
        let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed);
        let cron = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(&expand_steps(expression)).map_err(
            |error| {
                let form = "[second] minute hour day month weekday";
                Refusal::Invalid(format!("`cron` {expression:?} is not of the form `{form}`: {error}"))
            },
        )?;
        let calendar = Self { rule: Rule::Cron(cron.into()), zone };
        let never = || Refusal::Invalid(format!("`cron` {expression:?} never matches: check the day and the month"));
        calendar.after(UnixMillis(wall_millis())).next().ok_or_else(never)?;
        Ok(calendar)
    }

    /// Returns the due times later than `time`, ascending.
    pub fn after(&self, time: UnixMillis) -> impl Iterator<Item = UnixMillis> {
        let next = |time: &UnixMillis| match &self.rule {
            Rule::Every(interval) => (time.0 - time.0 % interval).checked_add(*interval).map(UnixMillis),
            Rule::Cron(cron) => {
                millis(&cron.find_next_occurrence(&self.second(*time)?, false).ok()?).filter(|next| next > time)
            }
        };
        successors(next(&time), next)
    }

    /// Returns the due times up to and including `time`, descending.
    pub fn until(&self, time: UnixMillis) -> impl Iterator<Item = UnixMillis> {
        let latest = |time: UnixMillis| match &self.rule {
            Rule::Every(interval) => Some(UnixMillis(time.0 - time.0 % interval)),
            Rule::Cron(cron) => {
                let following = self.second(UnixMillis(time.0.checked_add(1_000)?))?;
                millis(&cron.find_previous_occurrence(&following, false).ok()?).filter(|latest| *latest <= time)
            }
        };
        successors(latest(time), move |time| latest(UnixMillis(time.0.checked_sub(1)?)))
    }

    /// Counts the due times from the due time `first` to `last`, inclusive. Returns `None` for over 1,000 cron times.
    #[must_use]
    pub fn count(&self, first: UnixMillis, last: UnixMillis) -> Option<u64> {
        if let Rule::Every(interval) = self.rule {
            return Some(last.0.saturating_sub(first.0) / interval + 1);
        }
        self.after(first).take(COUNTED_MAX).position(|time| time > last).map(|later| later as u64 + 1)
    }

    /// Formats a time in RFC 3339, with the offset of the schedule's time zone.
    #[must_use]
    pub fn local(&self, time: UnixMillis) -> String {
        timestamp(time).display_with_offset(self.zone.to_offset(timestamp(time))).to_string()
    }

    fn second(&self, time: UnixMillis) -> Option<ZonedDateTime> {
        Some(Timestamp::from_second((time.0 / 1_000).try_into().ok()?).ok()?.to_zoned_datetime(self.zone.clone()))
    }
}

fn millis(time: &ZonedDateTime) -> Option<UnixMillis> {
    time.timestamp().as_millisecond().try_into().ok().map(UnixMillis)
}

fn timestamp(time: UnixMillis) -> Timestamp {
    time.0.try_into().ok().and_then(|time| Timestamp::from_millisecond(time).ok()).unwrap_or(Timestamp::MAX)
}

/// Returns the ID of a run, such as `backup@2027-03-28T01:00:00Z` or `backup@manual-512`.
#[must_use]
pub fn run_id(timer: &TimerName, occurrence: Occurrence) -> String {
    match occurrence {
        Occurrence::Scheduled(due) => format!("{timer}@{}", timestamp(due)),
        Occurrence::Manual(request) => format!("{timer}@manual-{request}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calendar(expression: &str, zone: &str) -> Result<Calendar, Refusal> {
        Calendar::new(&Schedule::Cron { expression: expression.into(), time_zone: zone.into() })
    }

    /// Returns the next three runs in Berlin, and checks that a backward search finds the same.
    fn runs(expression: &str, from: &str) -> String {
        let calendar = calendar(expression, "Europe/Berlin").unwrap();
        let from = UnixMillis(from.parse::<Timestamp>().unwrap().as_millisecond() as u64);
        let times: Vec<_> = calendar.after(from).take(3).collect();
        for late in [0, 999, 60_000] {
            let back: Vec<_> = calendar.until(UnixMillis(times[2].0 + late)).take(3).collect();
            assert_eq!(back, [times[2], times[1], times[0]], "{expression}");
        }
        assert_eq!(calendar.count(times[0], times[2]), Some(3));
        times.iter().map(|time| calendar.local(*time)[8..22].replace(":00+", "+")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn spring_gap_loses_no_fixed_run() {
        assert_eq!(runs("30 2 * * *", "2026-03-28T00:00Z"), "28T02:30+01 29T03:00+02 30T02:30+02");
        assert_eq!(runs("30 2,14 * * *", "2026-03-28T12:00Z"), "28T14:30+01 29T03:00+02 29T14:30+02");
        assert_eq!(runs("30 * * * *", "2026-03-29T00:00Z"), "29T01:30+01 29T03:30+02 29T04:30+02");
    }

    #[test]
    fn repeated_autumn_hour_repeats_no_fixed_run() {
        assert_eq!(runs("30 2 * * *", "2026-10-24T00:00Z"), "24T02:30+02 25T02:30+02 26T02:30+01");
        assert_eq!(runs("30 2 * * *", "2026-10-25T01:10Z"), "26T02:30+01 27T02:30+01 28T02:30+01");
        assert_eq!(runs("30 * * * *", "2026-10-25T00:00Z"), "25T02:30+02 25T02:30+01 25T03:30+01");
    }

    #[test]
    fn forms_of_other_dialects_are_evaluated() {
        assert_eq!(runs("35/15 * * * *", "2026-06-01T00:00Z"), "01T02:35+02 01T02:50+02 01T03:35+02");
        assert_eq!(runs("0 0 3 ? 1/1 wed/2", "2026-06-01T00:00Z"), "03T03:00+02 05T03:00+02 10T03:00+02");
        assert_eq!(runs("0 3 1-7 * +*/7", "2026-06-01T00:00Z"), "07T03:00+02 05T03:00+02 02T03:00+02");
    }

    #[test]
    fn unusable_schedules_are_refused() {
        for (expression, zone, reason) in [
            ("0 3 * * *", "Mars/Olympus", "IANA"),
            ("0 3 * * *", "../../etc/passwd", "IANA"),
            ("0 0 30 2 *", "UTC", "never matches"),
            ("61 * * * *", "UTC", "not of the form"),
            ("*/0 * * * *", "UTC", "not of the form"),
            ("5/0 * * * *", "UTC", "not of the form"),
            ("60/5 * * * *", "UTC", "not of the form"),
            ("* * *", "UTC", "not of the form"),
            ("é ü * * #", "UTC", "not of the form"),
            ("", "UTC", "not of the form"),
        ] {
            assert!(calendar(expression, zone).unwrap_err().to_string().contains(reason), "{expression} in {zone}");
        }
    }
}
