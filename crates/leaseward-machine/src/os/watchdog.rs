//! The watchdog device, which resets the machine unless it receives keepalives (fence level F4).
//!
//! Opening a device arms it and counts as a keepalive, and so does a close without the byte that disarms it. The
//! feeder (`crate::feeder`) decides when to do which.
//!
//! Invariant: a watchdog qualifies for F4 only if it stays armed when its feeder is killed.

mod auto;

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use libc::c_int;
use rustix::fs::{Access, AtFlags, CWD, accessat};

pub(crate) use self::auto::choose;
use crate::os::kernel;

/// Stands for a device, and selects a hardware watchdog or else `softdog`.
pub const AUTO: &str = "auto";

/// The weakness of a file that stands in for a device.
pub(crate) const NOT_A_DEVICE: &str = "the path is not a device, so it cannot reset the machine";

/// Written before the device is closed, this disarms the watchdog.
const DISARM: &[u8] = b"V";

/// Any other byte is a keepalive.
const KEEPALIVE: &[u8] = b"\0";

/// `WDIOF_MAGICCLOSE`: the driver keeps counting after a close without [`DISARM`].
const MAGIC_CLOSE: u32 = 0x100;

/// The major and minor number of `/dev/watchdog`, the legacy name of the first watchdog.
const LEGACY_DEVICE: (u32, u32) = (10, 130);

/// An open watchdog.
#[derive(Debug)]
pub(crate) struct Watchdog {
    device: File,
    path: PathBuf,
    timeout: Duration,
    weakness: Option<&'static str>,
    can_disarm: bool,
}

/// Properties of a watchdog that can be read without opening the device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchdogInfo {
    /// Whether the path is a device, and not a file that stands in for one.
    pub is_device: bool,
    /// The current timeout, if the kernel reports it.
    pub timeout: Option<Duration>,
    /// The driver's name for the device, or empty if the kernel does not report it.
    pub identity: String,
    /// Whether another process has the device open, so that an agent cannot use it.
    pub is_taken: bool,
}

/// Inspects a watchdog without opening it. Opening arms a watchdog, and many can never be disarmed again. So this reads
/// only the device's permissions and its attributes in `sysfs`.
///
/// # Errors
/// Why an agent run by this user could not use it; [`io::ErrorKind::InvalidInput`] if it is no watchdog.
pub fn inspect(path: &Path) -> io::Result<WatchdogInfo> {
    if path == Path::new(AUTO) { auto::inspect() } else { inspect_device(path) }
}

fn inspect_device(path: &Path) -> io::Result<WatchdogInfo> {
    let metadata = std::fs::metadata(path)?;
    if !metadata.file_type().is_char_device() {
        OpenOptions::new().append(true).open(path)?;
        return Ok(WatchdogInfo { is_device: false, timeout: None, identity: String::new(), is_taken: false });
    }

    accessat(CWD, path, Access::WRITE_OK, AtFlags::EACCESS)?;
    let (identity, timeout) = (attribute(path, "identity"), seconds(path, "timeout"));
    let number = (rustix::fs::major(metadata.rdev()), rustix::fs::minor(metadata.rdev()));
    if number != LEGACY_DEVICE && identity.is_none() && timeout.is_none() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the device is not a watchdog"));
    }
    let is_taken = attribute(path, "state").as_deref() == Some("active");
    Ok(WatchdogInfo { is_device: true, timeout, identity: identity.unwrap_or_default(), is_taken })
}

/// Returns the timeout that a watchdog will have, if it is not armed and could never be disarmed again.
///
/// # Errors
/// As [`inspect`].
pub(crate) fn timeout_without_arming(path: &Path, wanted: Duration) -> io::Result<Option<Duration>> {
    if attribute(path, "nowayout").as_deref() != Some("1") || may_be_counting(path) {
        return Ok(None);
    }
    inspect_device(path)?;
    Ok(Some(wanted.max(seconds(path, "min_timeout").unwrap_or_default())))
}

/// Returns whether a watchdog may be counting. An unknown state counts.
fn may_be_counting(path: &Path) -> bool {
    !path.is_file() && attribute(path, "state").as_deref() != Some("inactive")
}

/// Reads a sysfs attribute of a device.
fn attribute(device: &Path, name: &str) -> Option<String> {
    let number = std::fs::metadata(device).ok()?.rdev();
    let path = match (rustix::fs::major(number), rustix::fs::minor(number)) {
        // If a driver such as IPMI's has taken the legacy device, the kernel creates no `watchdog0`.
        LEGACY_DEVICE => format!("/sys/class/watchdog/watchdog0/{name}"),
        (major, minor) => format!("/sys/dev/char/{major}:{minor}/{name}"),
    };
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
}

fn seconds(device: &Path, name: &str) -> Option<Duration> {
    attribute(device, name)?.parse().ok().map(Duration::from_secs)
}

fn driver_weakness(options: u32, nowayout: Option<&str>) -> Option<&'static str> {
    (options & MAGIC_CLOSE == 0 && nowayout != Some("1"))
        .then_some("the driver disarms when its feeder is killed: use machine.watchdog = \"auto\"")
}

/// Returns the timeout in force: the one that was set, or else the driver's own.
fn effective_timeout(device: &mut File, mut seconds: c_int, was_counting: bool) -> io::Result<c_int> {
    let set = kernel::set_watchdog_timeout(device, &mut seconds).map(|()| seconds);
    if let Ok(seconds @ 1..) = set.or_else(|_| kernel::watchdog_timeout(device)) {
        return Ok(seconds);
    }
    // Opening the device armed it, and no feeder will send keepalives.
    if !was_counting {
        device.write_all(DISARM)?;
    }
    Err(io::Error::new(io::ErrorKind::InvalidInput, "cannot set or read the watchdog timeout"))
}

impl Watchdog {
    /// Opens and so arms a watchdog, and sets its timeout in whole seconds, at least one. A driver that refuses the
    /// timeout keeps its own, and so does a device that is already counting with a shorter one.
    ///
    /// # Errors
    /// The device's I/O errors; [`io::ErrorKind::InvalidInput`] if it is no watchdog, or its timeout is unknown.
    pub(crate) fn open(path: &Path, timeout: Duration) -> io::Result<Self> {
        let was_counting = may_be_counting(path);
        let timeout = seconds(path, "timeout").filter(|_| was_counting).map_or(timeout, |current| current.min(timeout));
        let nowayout = attribute(path, "nowayout");
        let mut device = OpenOptions::new().append(true).open(path)?;

        let mut seconds = c_int::try_from(timeout.as_secs().max(1)).unwrap_or(c_int::MAX);
        let mut weakness = Some(NOT_A_DEVICE);
        let kind = device.metadata()?.file_type();
        if kind.is_char_device() || kind.is_block_device() {
            let options = kernel::watchdog_options(&device).map_err(|errno| {
                io::Error::new(io::ErrorKind::InvalidInput, format!("the device is not a watchdog: {errno}"))
            })?;
            weakness = driver_weakness(options, nowayout.as_deref());
            seconds = effective_timeout(&mut device, seconds, was_counting)?;
        }

        device.write_all(KEEPALIVE)?;
        let timeout = Duration::from_secs(u64::try_from(seconds).unwrap_or(1));
        let can_disarm = weakness.is_some() || nowayout.as_deref() == Some("0");
        Ok(Self { device, path: path.to_owned(), timeout, weakness, can_disarm })
    }

    /// Returns why the watchdog may fail to reset the machine, if so. It does not earn fence level F4 then.
    pub(crate) fn weakness(&self) -> Option<&'static str> {
        self.weakness
    }

    /// Returns the time without a keepalive after which the watchdog resets the machine, as the device reported it.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the path of the device.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Sends a keepalive.
    pub(crate) fn feed(&mut self) -> io::Result<()> {
        self.device.write_all(KEEPALIVE)
    }

    /// Returns whether [`Self::disarm`] is known to work. With `nowayout`, the kernel accepts it and goes on counting.
    pub(crate) fn can_disarm(&self) -> bool {
        self.can_disarm
    }

    /// Disarms the watchdog, so that the machine is not reset when the keepalives stop.
    pub(crate) fn disarm(mut self) {
        // Only a device that is gone refuses the write.
        let _ = self.device.write_all(DISARM);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_must_keep_counting_after_a_close() {
        assert!(driver_weakness(0x8080, Some("0")).is_some() && driver_weakness(0x8080, None).is_some());
        assert_eq!((driver_weakness(0x8180, None), driver_weakness(0x8080, Some("1"))), (None, None));
    }

    #[test]
    fn device_of_unknown_state_may_be_counting() {
        assert!(may_be_counting(Path::new("/dev/null")));
    }

    #[test]
    fn refused_timeout_disarms_only_a_watchdog_that_we_armed() {
        for (was_counting, written) in [(false, DISARM), (true, b"")] {
            // A file refuses both requests.
            let mut file = tempfile::NamedTempFile::new().unwrap();
            effective_timeout(file.as_file_mut(), 5, was_counting).unwrap_err();
            assert_eq!(std::fs::read(file.path()).unwrap(), written);
        }
    }
}
