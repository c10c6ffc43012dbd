//! Checks anti-affinity, standby checks, stray units and stray mounts against the instances that execute.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::Revision;

use super::Checker;
use crate::clocks::WorldTime;

#[derive(Default)]
pub(super) struct Standbys {
    /// The hosts on which the check fails.
    unfit: BTreeSet<usize>,
    /// The revision from which the leader has known that of each.
    known_since: BTreeMap<usize, Revision>,
    /// The host on which the unit runs without the lease, and the revision from which the leader has known that.
    stray: Option<(usize, Option<Revision>)>,
    /// The same for a mount of the shared disk.
    stray_mount: Option<(usize, Option<Revision>)>,
    /// The hosts whose port on the service network forwards nothing.
    blocked: BTreeSet<usize>,
}

impl Checker {
    pub(crate) fn set_fit(&self, host: usize, is_fit: bool) {
        let standbys = &mut self.lock().standbys;
        if is_fit {
            standbys.unfit.remove(&host);
            standbys.known_since.remove(&host);
        } else {
            standbys.unfit.insert(host);
        }
    }

    pub(crate) fn is_fit(&self, host: usize) -> bool {
        !self.lock().standbys.unfit.contains(&host)
    }

    pub(crate) fn block_port(&self, host: usize, is_blocked: bool) {
        let blocked = &mut self.lock().standbys.blocked;
        let _ = if is_blocked { blocked.insert(host) } else { blocked.remove(&host) };
    }

    pub(crate) fn is_port_blocked(&self, host: usize) -> bool {
        self.lock().standbys.blocked.contains(&host)
    }

    pub(crate) fn record_unfit(&self, host: usize, since: Revision) {
        self.count("unfit standbys");
        self.lock().standbys.known_since.entry(host).or_insert(since);
    }

    /// Checks that `server` was not assigned to a machine that was known to be unfit.
    pub(crate) fn check_standbys(&self, now: WorldTime, server: &str) {
        let inner = self.lock();
        let misplaced =
            inner.shims.values().filter(|it| it.server.as_str() == server).find(|it| {
                inner.standbys.known_since.get(&it.host.id()).is_some_and(|since| *since < it.token.revision())
            });
        let violation =
            misplaced.map(|it| format!("{server} starts on {}, which failed its standby check", it.host.name()));
        drop(inner);
        if let Some(violation) = violation {
            self.violated(now, &violation);
        }
    }

    pub(crate) fn start_stray(&self, host: usize) {
        self.lock().standbys.stray = Some((host, None));
    }

    pub(crate) fn has_stray(&self, host: usize) -> bool {
        self.lock().standbys.stray.is_some_and(|(at, _)| at == host)
    }

    pub(crate) fn record_stray(&self, since: Revision) {
        self.count("stray units");
        self.lock().standbys.stray.iter_mut().for_each(|(_, known)| _ = known.get_or_insert(since));
    }

    /// Checks that `server` was not started beside a known stray. A start on the stray's own machine adopts it.
    pub(crate) fn check_strays(&self, now: WorldTime, server: &str) {
        let mut inner = self.lock();
        let Some((stray, Some(since))) = inner.standbys.stray else { return };
        let started = inner.shims.values().find(|it| it.server.as_str() == server && since < it.token.revision());
        match started.map(|it| it.host.id()) {
            Some(host) if host == stray => inner.standbys.stray = None,
            Some(host) => {
                drop(inner);
                self.violated(now, &format!("{server} starts on host {host}, while its unit runs on host {stray}"));
            }
            None => {}
        }
    }

    /// Has an operator mount the shared disk on a host, or unmount it.
    pub(crate) fn mount_by_hand(&self, host: Option<usize>) {
        self.lock().standbys.stray_mount = host.map(|host| (host, None));
    }

    pub(crate) fn has_stray_mount(&self, host: usize) -> bool {
        self.lock().standbys.stray_mount.is_some_and(|(at, _)| at == host)
    }

    pub(crate) fn record_stray_mount(&self, since: Revision) {
        self.count("stray mounts");
        self.lock().standbys.stray_mount.iter_mut().for_each(|(_, known)| _ = known.get_or_insert(since));
    }

    /// Checks that `server` was not started while its disk was known to be mounted without the lease.
    pub(crate) fn check_stray_mount(&self, now: WorldTime, server: &str) {
        let inner = self.lock();
        let Some((stray, Some(since))) = inner.standbys.stray_mount else { return };
        let started = inner.shims.values().find(|it| it.server.as_str() == server && since < it.token.revision());
        let host = started.map(|it| it.host.id());
        drop(inner);
        if let Some(host) = host {
            self.violated(now, &format!("{server} starts on host {host}, while its disk is mounted on host {stray}"));
        }
    }

    pub(crate) fn check_anti_affinity(&self, now: WorldTime, pairs: &[(&str, &str)]) {
        for (first, other) in pairs {
            if let Some(host) = self.host_of(now, first).filter(|host| self.host_of(now, other) == Some(*host)) {
                self.violated(now, &format!("{first} and {other} must be apart, but both execute on host {host}"));
            }
        }
    }
}
