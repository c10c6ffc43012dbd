//! Suspends the machine across a deadline. The boot clock advances while nothing runs.
//!
//! Invariants:
//! - The machine is suspended only on request, and only with a wake alarm set. The alarm is always cleared.
//! - Lateness is measured from the first moment at which anything runs after resume.
//!
//! Out of scope: wake alarms other than `rtc0`, and hypervisor pauses, which no guest clock shows.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::fs::{Access, access};

use crate::limits::{ATTACK_SLEEP_MARGIN, ATTACK_SLEEP_SAMPLE};
use crate::os::clock::BootInstant;

/// The means to suspend and wake this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suspend {
    state: PathBuf,
    sleep_state: &'static str,
    alarm: PathBuf,
}

/// Checks that this machine can be suspended and woken again.
///
/// # Errors
/// Why it cannot.
pub fn inspect() -> Result<Suspend, String> {
    inspect_at(Path::new("/sys"))
}

fn inspect_at(sys: &Path) -> Result<Suspend, String> {
    let (state, alarm) = (sys.join("power/state"), sys.join("class/rtc/rtc0/wakealarm"));
    let supported = fs::read_to_string(&state).unwrap_or_default();
    // The lightest sleep state stops the same clocks as the deepest, and more machines wake from it.
    let sleep_state = ["freeze", "mem"]
        .into_iter()
        .find(|sleep_state| supported.split_whitespace().any(|listed| listed == *sleep_state));
    let sleep_state = sleep_state
        .ok_or_else(|| format!("suspend is not supported: {} lists neither freeze nor mem", state.display()))?;
    if !alarm.exists() {
        return Err(format!("cannot set a wake alarm: {} does not exist", alarm.display()));
    }
    for path in [&state, &alarm] {
        access(path, Access::WRITE_OK).map_err(|error| format!("{} cannot be written: {error}", path.display()))?;
    }
    Ok(Suspend { state, sleep_state, alarm })
}

/// The interval during which the machine was suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SuspendInterval {
    /// The last moment at which something ran.
    pub(super) from: BootInstant,
    /// The first moment at which something ran again.
    pub(super) to: BootInstant,
}

impl SuspendInterval {
    /// Returns whether the machine was suspended at this moment.
    pub(super) fn covers(self, at: BootInstant) -> bool {
        self.from < at && at < self.to
    }
}

impl Suspend {
    /// Puts the machine to sleep until a little after `past`. Blocks until it is awake again.
    pub(super) fn sleep_past(&self, past: BootInstant) -> io::Result<SuspendInterval> {
        let remaining = past.saturating_since(BootInstant::now()) + ATTACK_SLEEP_MARGIN;
        let _alarm = Alarm::set(&self.alarm, remaining)?;
        let awake = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let watcher = scope.spawn(|| longest_gap(&awake));
            let slept = fs::write(&self.state, self.sleep_state);
            awake.store(true, Ordering::Relaxed);
            let gap = watcher.join().map_err(|_| io::Error::other("the clock sampling thread panicked"))?;
            slept.map(|()| gap)
        })
    }
}

/// Samples the boot clock continuously. Returns the longest gap between two samples.
fn longest_gap(until: &AtomicBool) -> SuspendInterval {
    let mut before = BootInstant::now();
    let mut longest = SuspendInterval { from: before, to: before };
    loop {
        // Sample once more after the end, because the machine may have been suspended since the last sample.
        let is_last = until.load(Ordering::Relaxed);
        let now = BootInstant::now();
        if now.saturating_since(before) > longest.to.saturating_since(longest.from) {
            longest = SuspendInterval { from: before, to: now };
        }
        if is_last {
            return longest;
        }
        before = now;
        std::thread::sleep(ATTACK_SLEEP_SAMPLE);
    }
}

/// An alarm that is set until it is dropped.
struct Alarm<'a>(&'a Path);

impl<'a> Alarm<'a> {
    fn set(path: &'a Path, after: Duration) -> io::Result<Self> {
        // The kernel refuses a new alarm while one is set.
        fs::write(path, "0")?;
        let alarm = Self(path);
        // The alarm counts in whole seconds.
        fs::write(path, format!("+{}", after.as_secs() + 1))?;
        Ok(alarm)
    }
}

impl Drop for Alarm<'_> {
    fn drop(&mut self) {
        let _ = fs::write(self.0, "0");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn sys(state: Option<&str>, alarm: Option<u32>) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("power")).unwrap();
        fs::create_dir_all(dir.path().join("class/rtc/rtc0")).unwrap();
        if let Some(state) = state {
            fs::write(dir.path().join("power/state"), state).unwrap();
        }
        if let Some(mode) = alarm {
            let path = dir.path().join("class/rtc/rtc0/wakealarm");
            fs::write(&path, "").unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        }
        dir
    }

    fn sleep_state(sys: &tempfile::TempDir) -> Result<&'static str, String> {
        inspect_at(sys.path())
            .map(|suspend| suspend.sleep_state)
            .map_err(|reason| reason.replace(sys.path().to_str().unwrap(), "/sys"))
    }

    #[test]
    fn suspend_requires_a_wake_alarm() {
        assert_eq!(sleep_state(&sys(Some("freeze mem disk\n"), Some(0o600))), Ok("freeze"));
        assert_eq!(sleep_state(&sys(Some("mem disk\n"), Some(0o600))), Ok("mem"));
        for supported in [None, Some(""), Some("\n"), Some("disk\n"), Some("memory\n")] {
            let reason = "suspend is not supported: /sys/power/state lists neither freeze nor mem";
            assert_eq!(sleep_state(&sys(supported, Some(0o600))), Err(reason.to_owned()), "{supported:?}");
        }
        let reason = "cannot set a wake alarm: /sys/class/rtc/rtc0/wakealarm does not exist";
        assert_eq!(sleep_state(&sys(Some("freeze\n"), None)), Err(reason.to_owned()));
        // Root may write everything.
        if !rustix::process::geteuid().is_root() {
            let reason = sleep_state(&sys(Some("freeze\n"), Some(0o400))).unwrap_err();
            assert!(reason.starts_with("/sys/class/rtc/rtc0/wakealarm cannot be written"), "{reason}");
        }
    }

    /// Plain files replace the kernel's, so nothing is suspended. The gap then covers no deadline, which is detected.
    #[test]
    fn wake_alarm_is_set_and_cleared() {
        let sys = sys(Some("freeze\n"), Some(0o600));
        let suspend = inspect_at(sys.path()).unwrap();
        let past = BootInstant::now() + Duration::from_secs(60);
        let slept = suspend.sleep_past(past).unwrap();
        assert!(!slept.covers(past), "{slept:?}");
        assert_eq!(fs::read_to_string(&suspend.state).unwrap(), "freeze");
        assert_eq!(fs::read_to_string(&suspend.alarm).unwrap(), "0");
        let alarm = Alarm::set(&suspend.alarm, Duration::from_millis(2_500)).unwrap();
        assert_eq!(fs::read_to_string(&suspend.alarm).unwrap(), "+3");
        drop(alarm);
    }

    #[test]
    fn suspend_interval_covers_only_moments_inside_it() {
        let at = BootInstant;
        let slept = SuspendInterval { from: at(10), to: at(20) };
        assert_eq!([9, 10, 11, 19, 20, 21].map(|now| slept.covers(at(now))), [false, false, true, true, false, false]);
    }
}
