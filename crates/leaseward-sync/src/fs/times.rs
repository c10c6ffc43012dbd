//! Sets modification times, by which programs such as BIND and cron decide whether to read a file again.

use std::time::{SystemTime, UNIX_EPOCH};

use rustix::fs::{AtFlags, Timespec, Timestamps, UTIME_OMIT, utimensat};

use super::dir::Dir;

/// Seconds and nanoseconds since 1970.
pub(crate) type FileTime = (i64, i64);

/// The most seconds by which a burst of versions moves a file's time into the future.
const AHEAD_SECONDS_MAX: i64 = 2;

/// Returns the wall clock, by which the kernel stamps inodes.
#[expect(clippy::disallowed_methods, reason = "the kernel stamps inodes by the wall clock")]
pub(crate) fn now() -> FileTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    (since.as_secs() as i64, since.subsec_nanos().into())
}

/// Returns the time for a file that replaces one with the time `replaced`. It is in a later second where possible,
/// because some programs compare only seconds.
fn newer(replaced: FileTime, now: FileTime) -> FileTime {
    const MILLISECOND: i64 = 1_000_000;
    match replaced.0.saturating_sub(now.0) {
        ..0 => now,
        ahead if ahead < AHEAD_SECONDS_MAX || replaced.1 >= 999 * MILLISECOND => (replaced.0.saturating_add(1), 0),
        _ => (replaced.0, replaced.1 + MILLISECOND),
    }
}

/// Gives a file that is about to become live a newer time than the file that it replaces.
pub(crate) fn set_newer(dir: &Dir, name: &str, replaced: FileTime) {
    set_modified(dir, name, newer(replaced, now()));
}

/// Sets a file's modification time. A failure is only logged, because the content matters more.
pub(crate) fn set_modified(dir: &Dir, name: &str, (tv_sec, tv_nsec): FileTime) {
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec, tv_nsec },
    };
    if let Err(error) = utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW) {
        tracing::warn!(path = %dir.path().join(name).display(), %error, "cannot set the file's modification time");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_is_always_newer_and_stays_near_the_clock() {
        let now = (100, 500);
        assert_eq!([(99, 900), (100, 0), (101, 0)].map(|replaced| newer(replaced, now)), [now, (101, 0), (102, 0)]);

        let mut time = now;
        for _ in 0..500 {
            let next = newer(time, now);
            assert!(next > time && next.0 <= now.0 + AHEAD_SECONDS_MAX, "{time:?} {next:?}");
            time = next;
        }
        assert_eq!(newer((900, 999_999_999), now), (901, 0), "the replaced file is from the future");
    }
}
