//! The feeder's decisions: when to arm, feed and disarm the watchdog.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::protocol::{self, Device, HeldInstance, HeldInstances, Release, Reply, Request, Setting};
use crate::files::{self, Files, LiveRecord};
use crate::limits::{WATCHDOG_GRACE, WATCHDOG_PETS, WATCHDOG_RECHECK};
use crate::os::clock::BootInstant;
use crate::os::watchdog::{self, AUTO, NOT_A_DEVICE, Watchdog};
use crate::resources;
use crate::shim::unfenced;

/// The watchdog of one run directory, and the instances that it guards.
pub(super) struct Feeder {
    run_dir: PathBuf,
    /// The inode of the feeder's socket. While it is unchanged, the run directory has not been wiped.
    socket_inode: Option<u64>,
    setting: Option<Setting>,
    holdings: HeldInstances,
    armed: Option<Watchdog>,
    /// The result of the last attempt to choose a device.
    device: Result<Device, String>,
    next_keepalive: BootInstant,
    overdue: Option<String>,
}

impl Feeder {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self {
            run_dir: run_dir.to_owned(),
            socket_inode: socket_inode(run_dir),
            setting: None,
            holdings: HeldInstances::new(),
            armed: None,
            device: Err("no watchdog is configured".to_owned()),
            next_keepalive: BootInstant(0),
            overdue: None,
        }
    }

    /// Applies a request. `is_first` says that it is the first of its agent, whose setting must be checked.
    pub(super) fn update(&mut self, Request { setting, mut holdings }: Request, is_first: bool) -> Reply {
        if setting.is_none() {
            holdings.retain(|server, _| self.holdings.contains_key(server));
        }
        // A new agent does not know the deadline of an instance whose shim has exited.
        for (server, holding) in &mut holdings {
            if let Some(known) = self.holdings.get(server).filter(|known| known.token == holding.token) {
                holding.deadline = holding.deadline.max(known.deadline);
            }
        }
        (self.setting, self.holdings) = (setting, holdings);

        self.tend();
        if is_first && self.armed.is_none() {
            self.preview();
        }
        Reply { device: self.device.clone(), is_armed: self.armed.is_some(), overdue: self.overdue.clone() }
    }

    /// Forgets the instances that are over. Call it only without an agent, which could still set one of them up.
    pub(super) fn forget_released(&mut self) {
        let mut holdings = std::mem::take(&mut self.holdings);
        holdings.retain(|server, holding| !(is_due(holding) && self.is_released(server, holding)));
        self.holdings = holdings;
    }

    /// Arms, feeds or disarms the watchdog, as the instances require.
    pub(super) fn tend(&mut self) {
        let mut due = self.holdings.iter().filter(|(_, holding)| is_due(holding));
        let overdue = due.find(|(server, holding)| !self.is_released(server, holding)).map(|(name, _)| name.clone());
        if self.overdue != overdue {
            self.overdue = overdue;
            self.log_overdue();
        }
        if self.overdue.is_some() {
            return;
        }

        if self.holdings.is_empty() {
            self.armed.take_if(|armed| armed.can_disarm()).into_iter().for_each(Watchdog::disarm);
        } else if self.armed.is_none() {
            self.arm();
        }

        let now = BootInstant::now();
        if let Some(armed) = self.armed.as_mut().filter(|_| self.next_keepalive <= now)
            && armed.feed().is_ok()
        {
            self.next_keepalive = now + armed.timeout() / WATCHDOG_PETS;
        }
    }

    /// Returns how long [`Self::tend`] can wait, or `None` if only a request can give it work.
    pub(super) fn pause(&self) -> Option<Duration> {
        let until_keepalive = self.next_keepalive.saturating_since(BootInstant::now());
        match (&self.armed, self.holdings.is_empty()) {
            (None, true) => None,
            (Some(_), _) if !until_keepalive.is_zero() => Some(until_keepalive),
            _ => Some(WATCHDOG_RECHECK),
        }
    }

    /// Returns whether the feeder may exit, if it has no agent.
    pub(super) fn is_done(&self) -> bool {
        // systemd waits for the last processes, and then takes the watchdog over.
        let is_shutdown = || std::fs::read("/proc/1/comm").is_ok_and(|name| name.starts_with(b"systemd-shutdow"));
        // The reset is long overdue, so the device is a file or does not work.
        let is_futile = |armed: &Watchdog| self.next_keepalive + armed.timeout() * 3 < BootInstant::now();
        match self.overdue {
            Some(_) => self.armed.as_ref().is_none_or(is_futile),
            None => self.holdings.is_empty() && (self.armed.is_none() || is_shutdown()),
        }
    }

    fn arm(&mut self) {
        let Some(setting) = &self.setting else { return };
        let opened = watchdog::choose(&setting.device, |path| open(setting, path));
        self.device = opened.as_ref().map(describe).map_err(String::clone);
        self.armed = opened.ok();
    }

    /// Finds out which device a later start will arm, and with which timeout.
    fn preview(&mut self) {
        let Some(setting) = &self.setting else { return };
        if self.overdue.is_some() {
            // The supervisor checks these assumptions before it starts an instance.
            let weakness = setting.device.is_file().then(|| NOT_A_DEVICE.to_owned());
            self.device = Ok(Device { path: setting.device.clone(), timeout: setting.timeout, weakness });
            return;
        }

        self.device = watchdog::choose(&setting.device, |path| {
            if let Some(timeout) = watchdog::timeout_without_arming(path, setting.timeout)? {
                return Ok(Device { path: path.to_owned(), timeout, weakness: None });
            }
            let opened = open(setting, path)?;
            let device = describe(&opened);
            match opened.can_disarm() {
                true => opened.disarm(),
                false => self.armed = Some(opened),
            }
            Ok(device)
        });
    }

    /// Returns whether the run directory proves that nothing of an instance remains.
    fn is_released(&self, server: &str, holding: &HeldInstance) -> bool {
        let files = Files::new(&self.run_dir, server);
        let has_exited = match files::read::<LiveRecord>(&files.live()) {
            Ok(live) => live.init.open().is_ok_and(|init| init.is_none_or(|init| init.has_exited())),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let is_torn_down = match resources::record(&files) {
            Ok(None) => holding.release != Release::Report,
            Ok(Some(record)) => holding.release == Release::Exit && record.has_unit_ended(),
            Err(_) => false,
        };
        // Last, because a missing record proves nothing after a wipe.
        let has_records = || self.socket_inode.is_some() && self.socket_inode == socket_inode(&self.run_dir);
        has_exited && is_torn_down && !unfenced::may_run(&files) && has_records()
    }

    /// Explains a coming reset in the kernel's log, which needs neither an agent nor a disk.
    fn log_overdue(&self) {
        let Some(armed) = self.armed.as_ref().filter(|armed| armed.weakness().is_none()) else { return };
        let line = match &self.overdue {
            Some(server) => format!(
                "<2>leaseward: server {server} is not released after its lease; the watchdog resets this machine \
                 within {:?}\n",
                armed.timeout()
            ),
            None => "<5>leaseward: no server is past its lease; feeding the watchdog again\n".to_owned(),
        };
        let log = std::fs::File::options().write(true).open("/dev/kmsg");
        let _ = log.and_then(|mut log| log.write_all(line.as_bytes()));
    }
}

fn is_due(holding: &HeldInstance) -> bool {
    BootInstant::now().saturating_since(holding.deadline) > WATCHDOG_GRACE
}

fn socket_inode(run_dir: &Path) -> Option<u64> {
    Some(protocol::socket(run_dir).metadata().ok()?.ino())
}

/// Opens a device. An automatic choice passes over one that does not earn fence level F4.
fn open(setting: &Setting, path: &Path) -> io::Result<Watchdog> {
    let opened = Watchdog::open(path, setting.timeout)?;
    match opened.weakness().filter(|_| setting.device == Path::new(AUTO)) {
        Some(weakness) => {
            opened.disarm();
            Err(io::Error::other(weakness))
        }
        None => Ok(opened),
    }
}

fn describe(opened: &Watchdog) -> Device {
    Device { path: opened.path().to_owned(), timeout: opened.timeout(), weakness: opened.weakness().map(str::to_owned) }
}
