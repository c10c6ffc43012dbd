//! The watchdog device, which resets the machine unless it receives keepalives (fence level F4).
//!
//! Invariants:
//! - Keepalives are sent only while every server past its deadline is dead and its resources are released. If the
//!   kernel cannot finish that (uninterruptible sleep, a busy mount), the machine is reset.
//! - The watchdog is disarmed only when no server remains on this machine.
//! - The watchdog qualifies for F4 only if it stays armed when the agent is killed ([`Watchdog::weakness`]).

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use libc::c_int;
use rustix::fs::{Access, AtFlags, CWD, accessat};

use crate::os::kernel;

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
pub struct Watchdog {
    device: File,
    path: PathBuf,
    timeout: Duration,
    weakness: Option<&'static str>,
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

#[doc(hidden)]
pub use WatchdogInfo as Seen;

#[doc(hidden)]
pub use inspect as look;

/// Inspects a watchdog without opening it. Opening arms a watchdog, and many can never be disarmed again. So this reads
/// only the device's permissions and its attributes in `sysfs`.
///
/// # Errors
/// Why an agent run by this user could not use it; [`io::ErrorKind::InvalidInput`] if it is no watchdog.
pub fn inspect(path: &Path) -> io::Result<WatchdogInfo> {
    let metadata = std::fs::metadata(path)?;
    if !metadata.file_type().is_char_device() {
        OpenOptions::new().append(true).open(path)?;
        return Ok(WatchdogInfo { is_device: false, timeout: None, identity: String::new(), is_taken: false });
    }

    accessat(CWD, path, Access::WRITE_OK, AtFlags::EACCESS)?;
    let (major, minor) = (rustix::fs::major(metadata.rdev()), rustix::fs::minor(metadata.rdev()));
    let sysfs_dir = match (major, minor) {
        LEGACY_DEVICE => PathBuf::from("/sys/class/watchdog/watchdog0"),
        _ => PathBuf::from(format!("/sys/dev/char/{major}:{minor}")),
    };
    let read_attribute = |name: &str| std::fs::read_to_string(sysfs_dir.join(name)).map(|text| text.trim().to_owned());
    let is_watchdog =
        (major, minor) == LEGACY_DEVICE || read_attribute("identity").is_ok() || read_attribute("timeout").is_ok();
    if !is_watchdog {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the device is not a watchdog"));
    }

    let timeout = read_attribute("timeout").ok().and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs);
    let is_taken = read_attribute("state").is_ok_and(|state| state == "active");
    Ok(WatchdogInfo { is_device: true, timeout, identity: read_attribute("identity").unwrap_or_default(), is_taken })
}

/// Returns whether a watchdog may be counting, so that opening it would delay a reset. An unknown state counts.
#[must_use]
pub fn may_be_counting(path: &Path) -> bool {
    !path.is_file() && attribute(path, "state").as_deref() != Some("inactive")
}

/// Reads a sysfs attribute of exactly this device. `/dev/watchdog` has none: it may be IPMI's, which is not
/// `watchdog0`.
fn attribute(device: &Path, name: &str) -> Option<String> {
    let number = std::fs::metadata(device).ok()?.rdev();
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    Some(std::fs::read_to_string(format!("/sys/dev/char/{major}:{minor}/{name}")).ok()?.trim().to_owned())
}

fn driver_weakness(options: u32, nowayout: Option<&str>) -> Option<&'static str> {
    (options & MAGIC_CLOSE == 0 && nowayout != Some("1"))
        .then_some("the driver disarms when the agent is killed: load it with nowayout=1, and use /dev/watchdogN")
}

/// Returns the timeout in force: the one that was set, or else the driver's own.
fn effective_timeout(device: &mut File, mut seconds: c_int, was_counting: bool) -> io::Result<c_int> {
    let set = kernel::set_watchdog_timeout(device, &mut seconds).map(|()| seconds);
    if let Ok(seconds @ 1..) = set.or_else(|_| kernel::watchdog_timeout(device)) {
        return Ok(seconds);
    }
    // Opening the device armed it, and no agent will send keepalives.
    if !was_counting {
        device.write_all(DISARM)?;
    }
    Err(io::Error::new(io::ErrorKind::InvalidInput, "cannot set or read the watchdog timeout"))
}

impl Watchdog {
    /// Opens and so arms a watchdog, and sets its timeout in whole seconds, at least one. A driver that refuses the
    /// timeout keeps its own.
    ///
    /// # Errors
    /// The device's I/O errors; [`io::ErrorKind::InvalidInput`] if it is no watchdog, or its timeout is unknown.
    pub fn open(path: &Path, timeout: Duration) -> io::Result<Self> {
        let was_counting = may_be_counting(path);
        let mut device = OpenOptions::new().append(true).open(path)?;

        let mut seconds = c_int::try_from(timeout.as_secs().max(1)).unwrap_or(c_int::MAX);
        let mut weakness = Some("the path is not a device, so it cannot reset the machine");
        let kind = device.metadata()?.file_type();
        if kind.is_char_device() || kind.is_block_device() {
            let options = kernel::watchdog_options(&device).map_err(|errno| {
                io::Error::new(io::ErrorKind::InvalidInput, format!("the device is not a watchdog: {errno}"))
            })?;
            weakness = driver_weakness(options, attribute(path, "nowayout").as_deref());
            seconds = effective_timeout(&mut device, seconds, was_counting)?;
        }

        device.write_all(KEEPALIVE)?;
        let timeout = Duration::from_secs(u64::try_from(seconds).unwrap_or(1));
        Ok(Self { device, path: path.to_owned(), timeout, weakness })
    }

    /// Returns why the watchdog may fail to reset the machine, if so. It does not earn fence level F4 then.
    #[must_use]
    pub fn weakness(&self) -> Option<&'static str> {
        self.weakness
    }

    /// Returns the time without a keepalive after which the watchdog resets the machine, as the device reported it.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the path of the device.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sends a keepalive.
    pub(crate) fn feed(&mut self) -> io::Result<()> {
        self.device.write_all(KEEPALIVE)
    }

    /// Disarms the watchdog, so that the machine is not reset when the keepalives stop.
    pub(crate) fn disarm(mut self) -> io::Result<()> {
        self.device.write_all(DISARM)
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
