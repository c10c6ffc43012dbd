//! Handles schedules that other cron implementations or other machines would read differently.
//!
//! Invariant: nothing here changes when a stored timer is due.

use jiff::tz::TimeZoneDatabase;
use leaseward_state::Refusal;
use leaseward_state::timer::Schedule;

/// The last value of each field, from seconds to weekdays.
const LAST: [u8; 6] = [59, 59, 23, 31, 12, 6];

/// Rewrites each `N/STEP` as `N-LAST/STEP`. Any other expression keeps its exact text.
pub(super) fn expand_steps(expression: &str) -> String {
    let fields: Vec<_> = expression.split_whitespace().collect();
    let Some(omitted @ 0..=1) = LAST.len().checked_sub(fields.len()) else { return expression.to_owned() };
    let expand = |item: &str, last: u8| match item.split_once('/') {
        Some((sunday @ ("7" | "+7"), step)) if last == 6 => format!("{}-6/{step}", sunday.replace('7', "0")),
        Some((start, step)) if !start.is_empty() && !start.contains(['*', '?', '-']) => {
            format!("{start}-{last}/{step}")
        }
        _ => item.to_owned(),
    };
    let expanded: Vec<_> = fields
        .iter()
        .zip(&LAST[omitted..])
        .map(|(field, last)| field.split(',').map(|item| expand(item, *last)).collect::<Vec<_>>().join(","))
        .collect();
    if expanded == fields { expression.to_owned() } else { expanded.join(" ") }
}

/// Rewrites a schedule to the form that the library of every release stores. Programs of different releases thus
/// declare the same spec, and an upgrade changes no timer.
pub fn make_portable(schedule: &mut Schedule) {
    if let Schedule::Cron { expression, .. } = schedule {
        *expression = expand_steps(expression);
    }
}

/// Returns the schedule's zone if each machine defines it for itself.
fn local_zone(schedule: &Schedule) -> Option<&str> {
    let Schedule::Cron { time_zone, .. } = schedule else { return None };
    let is_link = ["localtime", "posixrules"].iter().any(|link| time_zone.eq_ignore_ascii_case(link));
    (is_link || TimeZoneDatabase::bundled().get(time_zone).is_err()).then_some(time_zone.as_str())
}

fn zone_advice(zone: &str) -> String {
    format!("`time_zone` {zone:?} can differ by machine: use an IANA name such as Europe/Berlin or UTC")
}

/// Checks that a schedule's zone means the same on every machine. A `stored` timer may keep its zone.
///
/// # Errors
/// [`Refusal::Invalid`] with the fix.
pub fn check_zone(schedule: &Schedule, stored: Option<&Schedule>) -> Result<(), Refusal> {
    let added = local_zone(schedule).filter(|zone| stored.and_then(local_zone) != Some(*zone));
    added.map_or(Ok(()), |zone| Err(Refusal::Invalid(zone_advice(zone))))
}

/// Returns the reasons why a valid schedule may not mean what its author expects.
#[must_use]
pub fn schedule_warnings(schedule: &Schedule) -> Vec<String> {
    let mut warnings = Vec::from_iter(local_zone(schedule).map(zone_advice));
    let Schedule::Cron { expression, .. } = schedule else { return warnings };
    let fields: Vec<_> = expression.split_whitespace().collect();
    let [.., day, _, weekday] = fields[..] else { return warnings };

    let is_restricted = |field: &str| !matches!(field.split(',').next(), Some("*" | "?"));
    let matches_either = is_restricted(day) && is_restricted(weekday) && !weekday.starts_with('+');
    if matches_either && (day.starts_with("*/") || weekday.starts_with("*/")) {
        warnings.push(format!(
            "`cron` {expression:?} runs when the day or the weekday matches, but Vixie cron and cronie require both \
             if one begins with `*`: write the weekday as `+{weekday}` to require both, or replace that `*` with a range"
        ));
    }

    // The numbers after `/` and `#` are not weekdays, and Quartz has no weekday 0.
    let values = weekday.split(',').filter_map(|item| item.split(['/', '#']).next());
    let numbers = values.flat_map(|value| value.split(|c: char| !c.is_ascii_digit()));
    let lowest = numbers.filter_map(|number| number.parse::<u8>().ok()).min();
    let resembles_quartz = fields.len() == LAST.len() || day == "?" || weekday.contains(['#', 'L', 'l']);
    if resembles_quartz && lowest > Some(0) {
        warnings.push(format!(
            "`cron` {expression:?} has weekday numbers, and 1 is Monday here but Sunday in Quartz: use names such as MON"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn cron(expression: &str, zone: &str) -> Schedule {
        Schedule::Cron { expression: expression.into(), time_zone: zone.into() }
    }

    #[test]
    fn step_from_a_value_ends_with_its_field() {
        assert_eq!(expand_steps("1/2 0,5/15 3/6 2/9 FEB/3 1/2"), "1-59/2 0,5-59/15 3-23/6 2-31/9 FEB-12/3 1-6/2");
        assert_eq!(expand_steps("7/15 7/6 * * 7/2"), "7-59/15 7-23/6 * * 0-6/2");
        for same in ["*/5  1-9/2 ?/2 * *", "@daily", "/5 * * * *", "1/2 *", "1/2 * * * * * *"] {
            assert_eq!(expand_steps(same), same);
        }
    }

    #[test]
    fn only_ambiguous_expressions_get_a_warning() {
        for (dialect, expressions) in [
            ("Vixie", ["0 3 1-7 * */7", "0 3 */2 * 1", "0 0 3 */2 * MON", "0 3 */2 * */2"]),
            ("Quartz", ["0 0 3 ? * 2-6", "0 0 3 * * 1", "0 3 * * 6#3", "0 3 * * 6L"]),
        ] {
            for expression in expressions {
                let warnings = schedule_warnings(&cron(expression, "UTC"));
                assert_matches!(&warnings[..], [one] if one.contains(dialect), "{expression}: {warnings:?}");
            }
        }
        for clear in ["0 3 */2 * *", "0 3 1 * 1-5", "0 3 1-7 * +*/7", "0 0 3 ? * FRI#3", "0 0 3 * * 0,6", "@daily"] {
            assert!(schedule_warnings(&cron(clear, "Europe/Berlin")).is_empty(), "{clear}");
        }
    }

    #[test]
    fn only_a_stored_timer_keeps_a_zone_that_differs_by_machine() {
        for zone in ["localtime", "LocalTime", "posixrules", "Site/Office"] {
            let local = cron("@daily", zone);
            assert!(check_zone(&local, None).is_err() && check_zone(&local, Some(&cron("@daily", "UTC"))).is_err());
            assert_eq!(check_zone(&local, Some(&cron("@hourly", zone))), Ok(()));
            assert_eq!(schedule_warnings(&local).len(), 1);
        }
        for zone in ["utc", "US/Eastern", "Etc/GMT+5", "CET"] {
            assert_eq!(check_zone(&cron("@daily", zone), None), Ok(()));
        }
    }
}
