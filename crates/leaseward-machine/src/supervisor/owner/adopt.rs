//! Takes over a run directory and classifies its servers as running, dying or exited.
//!
//! Invariants:
//! - Adoption starts no server.
//! - A record is deleted only with proof that its run has ended.
//! - An unresponsive shim is killed, because its deadline could not be extended.

use std::collections::BTreeSet;
use std::fs::{
    File, {self},
};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::{Durability, Replacement, spawn_blocking};
use leaseward_state::name::ServerName;
use leaseward_state::server::{Certificate, Exit, ServerSpec};
use serde::de::IgnoredAny;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use super::Owner;
use super::leftovers::gather_records;
use crate::error::{Error, io_error};
use crate::files::{
    ExitRecord, Files, LiveRecord, {self},
};
use crate::limits::{ADOPT_WAIT, DYING_AGENT_WAIT};
use crate::os::clock::{BootInstant, boot_id};
use crate::os::process::Pidfd;
use crate::os::{cgroup, stall};
use crate::shim::protocol::{Order, Work};
use crate::shim::{launch, unfenced};
use crate::supervisor::{Adopted, SupervisorConfig, SupervisorEvent, SupervisorEventKind};
use crate::{Result, fence, resources};

impl Owner {
    /// Takes over the run directory.
    pub(in crate::supervisor) async fn open(
        mut config: SupervisorConfig,
        events: mpsc::Sender<SupervisorEvent>,
    ) -> Result<(Self, Vec<Adopted>)> {
        config.run_dir = make_dir(&config.run_dir, 0o700)?;
        config.log_dir = make_dir(&config.log_dir, 0o750)?;
        let run_dir = config.run_dir.clone();
        if let Some(dir) = [&config.run_dir, &config.log_dir].into_iter().find(|dir| dir.to_str().is_none()) {
            return Err(Error::BadOrder { server: "*".to_owned(), why: format!("{} must be UTF-8", dir.display()) });
        }

        let forbidden = spawn_blocking(fence::namespaces_forbidden).await.map_err(|_| Error::Closed)?;
        if let Some(fence::NamespacesForbidden { cause, fix }) = forbidden {
            warn!(cause, fix, "fence level F0: only servers with requires_fence = \"F0\" can run on this machine");
        }

        // Everything below changes the run directory or acts on its servers, so it needs the lock.
        let lock = lock_with_retry(&run_dir).await?;
        cgroup::remove_orphaned();
        let boot_id = boot_id().map_err(io_error("read", "/proc/sys/kernel/random/boot_id"))?;
        if let Err(error) = stall::may_block(|| remove_torn_records(&run_dir, &boot_id)) {
            warn!(%error, "failed to clean up corrupt records from the previous boot");
        }

        // A full disk must not keep the agent from adopting its servers. The records still count where they are.
        if let Err(error) = stall::may_block(|| gather_records(&run_dir)) {
            warn!(%error, "cannot move the records of OCF resources to the data directory");
        }

        let mut owner = Self::new(config, boot_id, events, lock, forbidden.is_some());
        let mut adopted = Vec::new();
        for server in servers(&run_dir)? {
            adopted.extend(owner.take_over(&Files::new(&run_dir, &server), &server).await?);
        }

        // Sweep the addresses last, because only now is it known which servers are still here.
        owner.sweep_addresses().await;
        Ok((owner, adopted))
    }

    /// Adopts the addresses of the servers that run here, and removes the others.
    async fn sweep_addresses(&self) {
        let local_servers = self.entries.keys().cloned().collect();
        match self.addresses.sweep(&local_servers).await {
            Ok(removed) if removed.is_empty() => {}
            Ok(removed) => {
                info!(gone = ?removed, "removed the addresses of servers that no longer run on this machine");
            }
            Err(error) => error!(%error, "failed to remove addresses left by the previous agent"),
        }
        for (server, entry) in &self.entries {
            if entry.spec.addresses.is_empty() || entry.deadline == BootInstant(0) {
                continue;
            }
            if let Err(error) = self.addresses.extend(server, entry.deadline).await {
                warn!(%server, %error, "failed to extend the lifetime of the server's addresses");
            }
            self.addresses.announce(server);
        }
    }

    async fn take_over(&mut self, files: &Files, server: &str) -> Result<Option<Adopted>> {
        self.stop_leftover(files, server).await;
        let running = launch::find(files, &self.boot_id).await;
        // Read after the attempt to connect, because the shim writes this record before it responds.
        let read = files::read::<LiveRecord>(&files.live());
        if let (Ok(running), Err(error)) = (&running, &read) {
            // Without the record, this live server cannot be identified or torn down, and would block a new start.
            error!(%server, %error, "cannot read the server's record (from another release?); killing the server");
            for process in [&running.shim, &running.init].into_iter().flatten() {
                process.kill();
            }
            let both = [running.init.clone(), running.shim.clone()];
            if !self.ended_in_time(&both).await? || unfenced::may_run(files) {
                let (token, attempt) = (running.status.token, running.status.attempt);
                // Only the resources are known, from their separate record.
                let spec = match resources::record(files).ok().flatten().map(|record| record.order.work) {
                    Some(Work::Server { spec, .. }) => *spec,
                    _ => ServerSpec::new([""]),
                };
                if let Ok(name) = ServerName::new(running.status.server.clone()) {
                    self.adopt_dying(&name, (token, attempt), &spec, running.status.init, &both);
                }
                return Ok(None);
            }
        }

        // Without a readable record, only a free lock proves that no shim is alive. Refuse to start rather than guess.
        if let (Err(_), Err(error)) = (&running, &read)
            && error.kind() != io::ErrorKind::NotFound
            && files.prove_unlocked().is_err()
        {
            return Err(unknown(
                files.live(),
                &format!("{error}; {server} may run until its deadline: start the agent after that"),
            ));
        }
        if read.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::NotFound) && unfenced::may_run(files) {
            return Err(unknown(files.live(), &unfenced::advice(files)));
        }

        // No process survives a reboot, and the recorded PIDs now belong to others.
        let live = read.ok().filter(|live| live.order.boot_id == self.boot_id);
        let Some(live) = live else {
            self.adopt_exit_record(files)?;
            return Ok(None);
        };
        let Work::Server { spec, .. } = &live.order.work else {
            return Ok(None);
        };
        let Ok(name) = ServerName::new(live.order.server.clone()) else {
            return Ok(None);
        };

        let is_invisible = [live.init, live.shim].iter().all(|process| matches!(process.open(), Ok(None)));
        if is_invisible && files.prove_unlocked().is_err() {
            let fix = "start the agent there, or after the server's deadline";
            return Err(unknown(files.live(), &format!("{server} runs in another PID namespace: {fix}")));
        }

        // Adopt the server only if the responding shim is the recorded one.
        match running {
            Ok(running) if running.status.init == live.init && running.status.token == live.order.token => {
                let status = &running.status;
                info!(%server, token = %status.token, deadline = %status.deadline, "server adopted");
                let mut adopted = Adopted {
                    server: name.clone(),
                    token: status.token,
                    pid: status.server_pid,
                    deadline: status.deadline,
                    attempt: status.attempt,
                    spec: (**spec).clone(),
                };
                self.adopt(&name, &live.order, (**spec).clone(), running);
                adopted.attempt = self.entries.get(&name).map_or(adopted.attempt, |entry| entry.attempt);
                return Ok(Some(adopted));
            }
            Ok(_) => {
                warn!(%server, "the responding shim does not match the record; killing the recorded shim");
            }
            Err(why) => info!(%server, why, "shim unreachable; killing any remaining server processes"),
        }

        // The deadline of this run cannot be extended, so kill it. Its record is deleted only after the proof of death.
        let init = unfenced::open_init(live.init, unfenced::may_run(files)).map_err(io_error("open", "/proc"))?;
        let shim = live.shim.open().map_err(io_error("open", "/proc"))?;
        let both = [init.map(Arc::new), shim.map(Arc::new)];
        both.iter().rev().flatten().for_each(|process| process.kill());
        if !self.ended_in_time(&both).await? || unfenced::may_run(files) {
            self.adopt_dying(&name, (live.order.token, live.order.attempt), spec, live.init, &both);
            return Ok(None);
        }

        let exit = files.exit_of(live.init, &self.boot_id).map_or(Exit::Unseen, |record| record.exit);
        files.remove_live();
        let certificate = Certificate {
            token: live.order.token,
            boot_id: self.boot_id.clone(),
            proven_at_boottime_ns: BootInstant::now().0,
            exit,
        };
        self.adopt_end(&name, (**spec).clone(), live.order.attempt, certificate);
        Ok(None)
    }

    /// Returns whether killed processes exit soon. One in uninterruptible sleep may never, and must not block other
    /// servers.
    async fn ended_in_time(&self, killed: &[Option<Arc<Pidfd>>]) -> Result<bool> {
        for process in killed.iter().flatten() {
            match timeout(ADOPT_WAIT, process.ended()).await {
                Ok(ended) => ended.map_err(io_error("watch", "/proc"))?,
                Err(_) => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Adopts an exit record of this boot, or removes one of an earlier boot.
    fn adopt_exit_record(&mut self, files: &Files) -> Result<()> {
        files.remove_live();
        let ended = files::read::<ExitRecord>(&files.exit()).ok();
        // Without the record, this agent would report the server as gone while its disk may still be mounted.
        let setup_record = resources::record(files).map_err(|reason| {
            unknown(
                files.resources_record(),
                &format!("{reason}; release the server's mounts and addresses, then delete the file"),
            )
        })?;

        if let Some(setup_record) = setup_record {
            if setup_record.order.boot_id != self.boot_id {
                // A boot leaves no mount, no address and no process.
                for path in [files.resources_record(), files.hook()] {
                    let _ = stall::remove_file(path);
                }
            } else if !ended.as_ref().is_some_and(|ended| ended.order.is_same_run(&setup_record.order)) {
                // The agent was killed before the shim started the server. No shim starts one without a record, and
                // none can while the teardown holds the server's lock.
                self.adopt_unstarted(setup_record.order);
                return Ok(());
            }
        }

        let Some(ExitRecord { order, at, exit, .. }) = ended else {
            return Ok(());
        };
        if order.boot_id != self.boot_id {
            return stall::remove_file(files.exit()).map_err(io_error("remove", files.exit()));
        }
        let (Work::Server { spec, .. }, Ok(name)) = (order.work, ServerName::new(order.server)) else {
            return Ok(());
        };
        let (token, boot_id) = (order.token, order.boot_id);
        let certificate = Certificate { token, boot_id, proven_at_boottime_ns: at.0, exit };
        self.adopt_end(&name, *spec, order.attempt, certificate);
        Ok(())
    }

    /// Adopts a server that never ran, but whose resources may be set up.
    fn adopt_unstarted(&mut self, order: Order) {
        let (Work::Server { spec, .. }, Ok(name)) = (order.work, ServerName::new(order.server)) else {
            return;
        };
        let (token, boot_id, now) = (order.token, order.boot_id, BootInstant::now());
        let certificate = Certificate { token, boot_id, proven_at_boottime_ns: now.0, exit: Exit::Unseen };
        let never = SupervisorEventKind::NeverBegan { certificate: certificate.clone() };
        self.adopt_as(&name, *spec, order.attempt, certificate, never);
    }
}

/// Removes records that a power loss left unreadable; their servers ended with that boot. A readable record names its
/// own boot.
fn remove_torn_records(run_dir: &Path, boot_id: &str) -> io::Result<()> {
    let path = run_dir.join("boot");
    if fs::read(&path).is_ok_and(|known| known == boot_id.as_bytes()) {
        return Ok(());
    }
    let records = fs::read_dir(run_dir)?.chain(fs::read_dir(run_dir.join(files::ADDRESSES_DIR)).into_iter().flatten());
    for entry in records {
        let path = entry?.path();
        let is_record = path.extension().is_some_and(|suffix| files::RECORDS.iter().any(|known| suffix == *known));
        if is_record && fs::read(&path).is_ok_and(|text| serde_json::from_slice::<IgnoredAny>(&text).is_err()) {
            warn!(path = %path.display(), "deleting a corrupt record from the previous boot");
            stall::remove_file(&path)?;
        }
    }

    Replacement::new(&path, Durability::Atomic).temporary_path(path.with_extension("new")).write(boot_id.as_bytes())
}

/// Returns the error for a record without which the state of a server is unknown.
fn unknown(record: std::path::PathBuf, reason: &str) -> Error {
    io_error("adopt the server recorded in", record)(io::Error::other(reason))
}

fn make_dir(path: &Path, mode: u32) -> Result<std::path::PathBuf> {
    if !path.is_dir() {
        fs::DirBuilder::new().recursive(true).mode(mode).create(path).map_err(io_error("create", path))?;
    }
    fs::canonicalize(path).map_err(io_error("resolve", path))
}

/// Locks the directory, waiting for an agent that was just killed to release it.
async fn lock_with_retry(run_dir: &Path) -> Result<File> {
    let until = BootInstant::now() + DYING_AGENT_WAIT;
    loop {
        match lock(run_dir) {
            Err(Error::Busy { .. }) if BootInstant::now() < until => sleep(Duration::from_millis(10)).await,
            locked => return locked,
        }
    }
}

fn lock(run_dir: &Path) -> Result<File> {
    let path = run_dir.join("agent-lock");
    let file = files::open_lock(&path).map_err(io_error("open", &path))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::Busy { path: run_dir.to_owned() }),
        Err(error) => Err(io_error("lock", path)(error.into())),
    }
}

/// Returns the sorted file stems of all records.
fn servers(run_dir: &Path) -> Result<BTreeSet<String>> {
    let mut stems = BTreeSet::new();
    let is_ocf = |file: &io::Result<fs::DirEntry>| {
        file.as_ref().map_or(true, |file| file.path().extension().is_some_and(|suffix| suffix == "ocf"))
    };
    let link = run_dir.join(files::DURABLE_LINK);
    let durable = link.is_symlink().then(|| fs::read_dir(&link)).transpose().map_err(io_error("list", &link))?;
    let durable = durable.into_iter().flatten().filter(is_ocf);
    for file in fs::read_dir(run_dir).map_err(io_error("list", run_dir))?.chain(durable) {
        let path = file.map_err(io_error("list", run_dir))?.path();
        let is_record = path
            .extension()
            .is_some_and(|e| ["sock", "live", "exit", "around", "ocf"].iter().any(|suffix| e == *suffix));
        if let (true, Some(stem)) = (is_record, path.file_stem().and_then(|stem| stem.to_str())) {
            stems.insert(stem.to_owned());
        }
    }
    Ok(stems)
}
