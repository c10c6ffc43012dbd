//! Every voter takes scheduled backups, with the production code.
//!
//! Invariant: each file with a backup's name can be restored, and their number stays within the limit.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use leaseward_core::internal::backup::{Backup, BackupSchedule, back_up, verify};
use leaseward_raft::Replica;
use leaseward_state::UnixMillis;
use tokio::sync::mpsc;

use crate::checker::Checker;
use crate::clocks::WorldTime;
use crate::host::Host;

const KEEP: usize = 2;

pub(crate) fn start(host: &Host, replica: &Replica) {
    let schedule = BackupSchedule {
        is_enabled: true,
        every: Duration::from_secs(2),
        dir: host.data().join("backups"),
        creates_dir: true,
        keep: Some(KEEP),
        max_bytes: None,
        free_bytes_min: 0,
        copy: Vec::new(),
        copy_timeout: Duration::ZERO,
        seal_ca: None,
    };
    let cluster = replica.cluster();
    tokio::spawn(schedule.run_with(replica.clone(), move |state: Arc<_>| {
        let (file, (send, pieces)) = (Path::new("stream.lwb"), mpsc::channel(1));
        send.try_send(back_up(cluster, &state, Path::new("."), file).and_then(|()| std::fs::read(file))).ok();
        Backup { revision: state.revision(), pieces }
    }));
}

fn files(host: &Host) -> impl Iterator<Item = PathBuf> {
    let paths = std::fs::read_dir(host.data().join("backups")).into_iter().flatten().flatten().map(|it| it.path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "lwb"))
}

/// Returns a host's intact backups with their times, oldest first.
pub(crate) fn intact_backups(host: &Host) -> Vec<(UnixMillis, PathBuf)> {
    let mut backups: Vec<_> = files(host).filter_map(|path| Some((verify(&path).ok()?.head.at, path))).collect();
    backups.sort();
    backups
}

pub(crate) fn check(host: &Host, checker: &Checker, now: WorldTime) {
    let (total, intact) = (files(host).count(), intact_backups(host).len());
    if total <= KEEP {
        host.reset_disk_crashes();
    }
    // A new backup must be durable before an old one is removed, so each crash between the two steps leaves one more.
    if total != intact || total > KEEP + host.disk_crashes() {
        checker.violated(now, &format!("{} has {total} backups, of which {intact} are intact", host.name()));
    }
}
