//! The local checks of `leaseward doctor`: tries each facility that a server needs once.
//!
//! The checks need no cluster and make no lasting change. Real-time priority is tested in a child that exits at once.
//! Other machines are not checked, and the fence is measured by [`crate::doctor::attack`].

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_state::server::FenceLevel;
use nix::sys::signal::{SigEvent, SigevNotify};
use nix::sys::time::TimeValLike;
use nix::sys::timer::Timer;
use nix::time::{ClockId, clock_gettime};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::{Resource, getrlimit};

use crate::doctor::attack::{self, Cgroup};
pub use crate::doctor::finding::{Finding, State, bad, ok};
use crate::doctor::host;
use crate::fence::{self, Privileges};
use crate::limits::{
    CHECK_FILES_LOW, CHECK_FILES_MIN, CHECK_SPACE_LOW, CHECK_SPACE_MIN, CHECK_SYNC_SLOW, CHECK_SYNC_TIME, CHECK_SYNCS,
};
use crate::os::clock::BootInstant;
use crate::os::watchdog::{self, WatchdogInfo};

/// Checks this machine. Blocks for at most a few seconds on a slow disk. Writes a few files in `data`, and removes
/// them. `watchdog` is the device that an agent would use.
#[must_use]
pub fn inspect(data: &Path, watchdog: Option<&Path>) -> Vec<Finding> {
    let privileges = fence::privileges(true);
    let mut findings = vec![clocks(), host::clock_sync(), host::system_calls(true)];
    findings.extend(disk(data));
    findings.extend([namespaces(privileges), real_time(privileges), memory(privileges), cgroup(), open_files()]);
    let network = network_fence();
    let watchdog_finding = watchdog_at(watchdog);
    let level = max_level(privileges.level(), &network, watchdog.map(|_| &watchdog_finding));
    findings.extend([network, watchdog_finding]);
    findings.push(ok("fence", format!("this user can reach {level} at most; --fence measures up to F3")));
    findings
}

/// Checks the clocks and timers that deadlines rely on.
#[must_use]
pub fn clocks() -> Finding {
    const NAME: &str = "clocks";
    let read = || -> Result<(i64, i64), nix::errno::Errno> {
        let boot = clock_gettime(ClockId::CLOCK_BOOTTIME)?.num_nanoseconds();
        Ok((boot, clock_gettime(ClockId::CLOCK_MONOTONIC_RAW)?.num_nanoseconds()))
    };
    // A clock may be readable, and yet have no timers.
    let timer = || Timer::new(ClockId::CLOCK_BOOTTIME, SigEvent::new(SigevNotify::SigevNone)).map(drop);
    let measured = (|| {
        timer()?;
        let before = read()?;
        std::thread::sleep(Duration::from_millis(2));
        Ok::<_, nix::errno::Errno>((before, read()?))
    })();

    match measured {
        Ok(((boot, raw), (later_boot, later_raw))) if later_boot > boot && later_raw > raw => {
            ok(NAME, "BOOTTIME and MONOTONIC_RAW advance; BOOTTIME supports timers")
        }
        Ok(_) => bad(
            NAME,
            State::Failed,
            "a clock does not advance",
            "do not run servers here: deadlines would never expire",
        ),
        Err(errno) => {
            bad(NAME, State::Failed, errno.desc(), "use Linux 5.10 or later, and allow the timer system calls")
        }
    }
}

/// A temporary directory in the data directory; removed when dropped.
pub(super) struct ScratchDir(pub(super) PathBuf);

impl ScratchDir {
    pub(super) fn create(data: &Path) -> io::Result<Self> {
        let path = data.join(format!(".leaseward-doctor-{}", crate::os::random_suffix()));
        fs::create_dir(&path)?;
        Ok(Self(path))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn disk(data: &Path) -> Vec<Finding> {
    let scratch = match ScratchDir::create(data) {
        Ok(scratch) => scratch,
        Err(error) => {
            let fact = format!("{}: {error}", data.display());
            return vec![bad("data", State::Failed, fact, "pass a writable directory with --data DIR")];
        }
    };
    vec![ok("data", format!("{} is writable", data.display())), sync(&scratch.0), space(data), exchange(&scratch.0)]
}

fn sync(scratch: &Path) -> Finding {
    const NAME: &str = "fdatasync";
    let measure = || -> io::Result<Vec<Duration>> {
        let file = File::create(scratch.join("sync"))?;
        let (started_at, mut times) = (BootInstant::now(), Vec::new());
        while times.len() < CHECK_SYNCS && BootInstant::now().saturating_since(started_at) < CHECK_SYNC_TIME {
            file.write_all_at(&[1; 4096], times.len() as u64 * 4096)?;
            let before = BootInstant::now();
            file.sync_data()?;
            times.push(BootInstant::now().saturating_since(before));
        }
        times.sort();
        Ok(times)
    };
    let times = match measure() {
        Ok(times) => times,
        Err(error) => return bad(NAME, State::Failed, error.to_string(), "repair or replace the disk"),
    };

    let percentile = |percent: usize| times[(times.len() * percent / 100).min(times.len() - 1)];
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let (median, p99) = (percentile(50), percentile(99));
    let fact = format!("median {:.2} ms, p99 {:.2} ms of {} writes of 4 KiB", ms(median), ms(p99), times.len());
    if p99 > CHECK_SYNC_SLOW {
        let advice = "every commit waits for fdatasync: use a faster or dedicated disk";
        return bad(NAME, State::Warning, fact, advice);
    }
    ok(NAME, fact)
}

pub(super) fn space(data: &Path) -> Finding {
    const NAME: &str = "space";
    let free = match rustix::fs::statvfs(data) {
        Ok(stats) if stats.f_files > 0 && stats.f_favail == 0 => {
            return bad(NAME, State::Failed, "no free inodes".to_owned(), "delete files to free inodes");
        }
        Ok(stats) => stats.f_bavail.saturating_mul(stats.f_frsize),
        Err(errno) => return bad(NAME, State::Failed, errno.to_string(), "repair or replace the disk"),
    };
    let fact = format!("{} MiB free", free >> 20);
    let advice = "free disk space: a voter cannot write its log to a full disk";
    match free {
        free if free < CHECK_SPACE_MIN => bad(NAME, State::Failed, fact, advice),
        free if free < CHECK_SPACE_LOW => bad(NAME, State::Warning, fact, advice),
        _ => ok(NAME, fact),
    }
}

pub(super) fn exchange(scratch: &Path) -> Finding {
    const NAME: &str = "exchange";
    let (a, b) = (scratch.join("a"), scratch.join("b"));
    let done = fs::create_dir(&a).and_then(|()| fs::create_dir(&b)).and_then(|()| {
        renameat_with(CWD, &a, CWD, &b, RenameFlags::EXCHANGE)?;
        renameat_with(CWD, &a, CWD, scratch.join("c"), RenameFlags::NOREPLACE)?;
        Ok(())
    });
    match done {
        Ok(()) => ok(NAME, "RENAME_EXCHANGE is supported"),
        Err(error) => bad(
            NAME,
            State::Failed,
            format!("RENAME_EXCHANGE: {error}"),
            "use ext4, xfs or btrfs: config sets need rename flags that NFS and ZFS before 2.2 lack",
        ),
    }
}

/// Checks whether servers get a PID namespace.
#[must_use]
pub fn namespace_support() -> Finding {
    namespaces(fence::privileges(false))
}

fn namespaces(privileges: Privileges) -> Finding {
    const NAME: &str = "namespaces";
    match privileges.level() {
        _ if privileges.by_privilege => ok(NAME, "privileged PID namespace"),
        FenceLevel::F0 => match fence::namespaces_forbidden() {
            Some(forbidden) => bad(NAME, State::Failed, format!("fence level F0: {}", forbidden.cause), forbidden.fix),
            None => bad(
                NAME,
                State::Failed,
                "cannot start a process in a PID namespace",
                "check the limits on processes and memory",
            ),
        },
        _ => bad(NAME, State::Warning, "PID namespace in a user namespace", "run as root for fence level F2"),
    }
}

fn real_time(privileges: Privileges) -> Finding {
    if privileges.scheduled {
        return ok("SCHED_FIFO", "allowed");
    }
    let advice = "run as root or with CAP_SYS_NICE, outside a cgroup that limits real-time";
    bad("SCHED_FIFO", State::Warning, "denied: under CPU load, servers may be killed late", advice)
}

fn memory(privileges: Privileges) -> Finding {
    if privileges.may_lock {
        return ok("mlock", "allowed");
    }
    let advice = "run as root or with CAP_IPC_LOCK";
    bad("mlock", State::Warning, "denied: under memory pressure, servers may be killed late", advice)
}

fn cgroup() -> Finding {
    match Cgroup::make() {
        Ok(_cgroup) => ok("cgroup", "v2, writable"),
        Err(reason) => bad("cgroup", State::Warning, reason, "run as root, or set Delegate=yes in the systemd unit"),
    }
}

fn network_fence() -> Finding {
    const NAME: &str = "network fence";
    match attack::test_network::try_fence() {
        Ok(()) => ok(NAME, "nft accepted the rules in a test namespace; --fence measures them"),
        Err(reason) => bad(NAME, State::Warning, reason, "run as root and install nftables for fence level F3"),
    }
}

/// Inspects a watchdog device without opening it.
#[must_use]
pub fn watchdog_at(device: Option<&Path>) -> Finding {
    const NAME: &str = "watchdog";
    let Some(device) = device else {
        return ok(NAME, "not measured: no device given (--watchdog DEVICE, or machine.watchdog in --config)");
    };
    let advice = "run as root with machine.watchdog = \"auto\", or name a device that is free; see LW0343";
    match watchdog::inspect(device) {
        Ok(info) if info.is_taken || !info.is_device => {
            bad(NAME, State::Warning, watchdog_words(device, &info), advice)
        }
        Ok(info) => ok(NAME, watchdog_words(device, &info)),
        Err(error) => bad(NAME, State::Failed, format!("{}: {error}", device.display()), advice),
    }
}

/// Returns what is known of a watchdog without opening it, and why it was not measured.
#[must_use]
pub fn watchdog_words(device: &Path, info: &WatchdogInfo) -> String {
    let device = device.display();
    if !info.is_device {
        return format!("{device} is a file, not a device, and cannot reset the machine; not measured");
    }
    let name = if info.identity.is_empty() { String::new() } else { format!(" ({})", info.identity) };
    if info.is_taken {
        return format!("{device}{name} is already armed: in use by another program, or by an agent with servers");
    }
    let timeout = info.timeout.map_or("timeout unknown".to_owned(), |time| format!("timeout {time:?}"));
    format!("{device}{name} is writable, {timeout}; not measured: opening arms it, which could reset this machine")
}

/// Returns the highest fence level that this user could reach, given its privileges and the other findings.
fn max_level(level: FenceLevel, network: &Finding, watchdog: Option<&Finding>) -> FenceLevel {
    match level {
        FenceLevel::F2 if watchdog.is_some_and(|watchdog_finding| watchdog_finding.state == State::Ok) => {
            FenceLevel::F4
        }
        FenceLevel::F2 if network.state == State::Ok => FenceLevel::F3,
        level => level,
    }
}

fn open_files() -> Finding {
    const NAME: &str = "open files";
    let limit = getrlimit(Resource::Nofile);
    let [soft, hard] = [limit.current, limit.maximum].map(|files| files.unwrap_or(u64::MAX));
    let fact = if hard == soft { format!("at most {soft}") } else { format!("at most {soft}, up to {hard} if raised") };
    let advice = "raise the limit: LimitNOFILE=65536 in the unit, or `ulimit -n 65536`";
    match soft {
        soft if soft < CHECK_FILES_MIN => bad(NAME, State::Failed, fact, advice),
        soft if soft < CHECK_FILES_LOW => bad(NAME, State::Warning, fact, advice),
        _ => ok(NAME, fact),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_directory_fails_and_checkup_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let findings = inspect(&dir.path().join("none"), None);
        let data = findings.iter().find(|finding| finding.name == "data").unwrap();
        assert!(data.state == State::Failed && data.advice.contains("--data"), "{data:?}");
        assert!(!findings.iter().any(|finding| finding.name == "fdatasync"));
        let findings = inspect(dir.path(), None);
        for name in [
            "clocks",
            "data",
            "fdatasync",
            "space",
            "exchange",
            "namespaces",
            "SCHED_FIFO",
            "mlock",
            "cgroup",
            "network fence",
            "watchdog",
        ] {
            assert!(findings.iter().any(|finding| finding.name == name), "{name}: {findings:?}");
        }
        assert!(
            findings.iter().all(|finding| (finding.state == State::Ok) == finding.advice.is_empty()),
            "{findings:?}"
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "something stayed");
    }

    #[test]
    fn named_watchdog_is_inspected_without_being_armed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("dog");
        fs::write(&file, b"").unwrap();
        let finding = watchdog_at(Some(&file));
        assert!(finding.state == State::Warning && finding.fact.contains("not measured"), "{finding:?}");
        assert_eq!(fs::read(&file).unwrap(), b"", "the watchdog received a keepalive");
        for none in [&dir.path().join("none"), Path::new("/dev/null")] {
            let finding = watchdog_at(Some(none));
            assert!(finding.state == State::Failed && finding.advice.contains("LW0343"), "{finding:?}");
        }
        assert!(watchdog_at(None).fact.starts_with("not measured"));
        let device = |is_taken| WatchdogInfo { is_device: true, timeout: None, identity: "Dog".into(), is_taken };
        assert!(watchdog_words(&file, &device(false)).contains("(Dog) is writable"));
        assert!(watchdog_words(&file, &device(true)).contains("in use by another program"));
    }

    #[test]
    fn watchdog_needs_f2_but_no_network_fence() {
        use FenceLevel::{F1, F2, F3, F4};
        let (good, poor) = (ok("x", "y"), bad("x", State::Warning, "y", "z"));
        assert_eq!((max_level(F2, &poor, None), max_level(F2, &poor, Some(&good))), (F2, F4));
        assert_eq!(
            (max_level(F2, &good, None), max_level(F2, &good, Some(&poor)), max_level(F2, &good, Some(&good))),
            (F3, F3, F4)
        );
        assert_eq!(max_level(F1, &good, Some(&good)), F1);
    }
}
