//! Finds and kills a hook's whole process tree.
//!
//! Where a v2 cgroup is available, no process escapes. Otherwise membership follows from the session, the parent or a
//! marker in the environment, and only a process that sheds all three escapes.
//!
//! Invariant: [`Tree::kill`] returns `Ok` only after a scan of all processes has found no member.

use std::collections::BTreeSet;
use std::fs::{
    File, {self},
};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_os::proc::ProcessStat;
use leaseward_os::spawn_blocking;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::limits::TREE_KILL_WAIT;
use crate::os::clock::BootInstant;
use crate::os::process::{ProcessId, is_gone, is_hidden, processes};
use crate::os::{cgroup, stall};

/// Identifies a program and all the processes that it started.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Tree {
    /// The program's first process, which leads its own session.
    pub(crate) leader: Option<ProcessId>,
    cgroup: Option<PathBuf>,
    mark: String,
    /// Whether a kill has failed, so that the leader's exit proves nothing about the other processes.
    #[serde(default)]
    survived_kill: bool,
}

impl Tree {
    /// Returns the tree of a program that does not run yet.
    pub(crate) fn create(mark: &str) -> Self {
        Self { leader: None, cgroup: cgroup::make_for_hook().ok(), mark: mark.to_owned(), survived_kill: false }
    }

    /// Opens the file through which the leader enters the cgroup.
    pub(super) fn cgroup_procs(&self) -> Option<OwnedFd> {
        let procs = self.cgroup.as_ref()?.join("cgroup.procs");
        File::options().write(true).open(procs).ok().map(Into::into)
    }

    /// Removes the tree's cgroup, unless a process is still running in it.
    pub(super) fn remove_cgroup(&self) {
        self.cgroup.iter().for_each(|path| drop(fs::remove_dir(path)));
    }

    /// Kills every process of the tree. After a failure, `record` makes the next caller try again.
    ///
    /// # Errors
    /// The processes that remain after the timeout, because they are uninterruptible or may not be signalled.
    pub(super) async fn kill(&self, record: &Path) -> Result<(), String> {
        let tree = self.clone();
        let killed = spawn_blocking(move || tree.kill_now()).await;
        killed.unwrap_or_else(|error| Err(error.to_string())).inspect_err(|_| {
            let _ = files::write(record, &Self { survived_kill: true, ..self.clone() });
        })
    }

    /// Kills every process of the tree, and blocks until they have exited.
    ///
    /// # Errors
    /// As [`Self::kill`].
    pub(super) fn kill_now(&self) -> Result<(), String> {
        let until = BootInstant::now() + TREE_KILL_WAIT;
        loop {
            if let Some(cgroup) = &self.cgroup {
                let _ = fs::write(cgroup.join("cgroup.kill"), "1");
            }
            let live_members =
                self.live_members().map_err(|error| format!("may still run: cannot list its processes: {error}"))?;
            if live_members.is_empty() {
                return Ok(());
            }

            for process in &live_members {
                if let Ok(Some(process)) = process.open() {
                    process.kill();
                }
            }
            if BootInstant::now() > until {
                let pids: Vec<_> = live_members.iter().map(|process| process.pid.to_string()).collect();
                return Err(format!("may still run: timed out killing processes {}", pids.join(", ")));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Returns whether the program may still be running. That is assumed if its leader is not recorded. Once the leader
    /// has exited, the program has ended, even if it left a daemon on purpose.
    pub(super) fn may_run(&self) -> bool {
        self.survived_kill
            || self
                .leader
                .is_none_or(|leader| leader.open().map_or(true, |pidfd| pidfd.is_some_and(|fd| !fd.has_exited())))
    }

    /// Returns the processes that remain after the leader has exited, as far as they can be found.
    pub(super) fn leftovers(&self) -> Vec<u32> {
        self.remove_cgroup();

        self.live_members().unwrap_or_default().iter().map(|process| process.pid).collect()
    }

    /// Scans all processes, and returns the live members of the tree.
    fn live_members(&self) -> io::Result<Vec<ProcessId>> {
        let in_cgroup = self.cgroup.as_deref().map(cgroup::members).transpose()?.unwrap_or_default();
        // A session's ID is not reused while the session has a member.
        let session = match self.leader {
            Some(leader) => leader.open()?.map(|_| leader),
            None => None,
        };
        let mut members = BTreeSet::new();
        let mut stats = read_each(processes()?, |pid| Ok((pid, ProcessStat::read(pid)?)))?;
        stats.retain(|(_, process)| process.is_alive);

        // A child may be listed before its parent, so repeat until no member is added.
        loop {
            let before = members.len();
            for &(pid, ref process) in &stats {
                let member = in_cgroup.contains(&pid)
                    || session.is_some_and(|leader| process.session == leader.pid || process.parent == leader.pid)
                    || members.contains(&process.parent)
                    || is_marked(pid, &self.mark);
                if member && pid != std::process::id() {
                    members.insert(pid);
                }
            }
            if members.len() == before {
                break;
            }
        }
        read_each(members, ProcessId::from_pid)
    }
}

/// Kills what an earlier agent left running under this record, if its leader is still alive.
///
/// # Errors
/// The processes that cannot be killed. The record stays.
pub(crate) async fn kill_leftovers(record: PathBuf) -> Result<(), String> {
    let tree = match files::read::<Tree>(&record) {
        Ok(tree) => tree,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(format!("may still run: cannot read {}: {error}", record.display())),
    };
    if tree.may_run() {
        tree.kill(&record).await?;
    }
    tree.remove_cgroup();
    for _ in 0..50 {
        // Wait while the killed processes are being reaped.
        if !tree
            .cgroup
            .as_ref()
            .is_some_and(|path| path.exists() && cgroup::members(path).is_ok_and(|pids| pids.is_empty()))
        {
            break;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
        tree.remove_cgroup();
    }
    let _ = stall::remove_file(&record);
    Ok(())
}

/// Applies `read` to each process that still exists.
fn read_each<T>(pids: impl IntoIterator<Item = u32>, read: fn(u32) -> io::Result<T>) -> io::Result<Vec<T>> {
    pids.into_iter()
        .map(read)
        .filter(|read| !read.as_ref().is_err_and(|error| is_gone(error) || is_hidden(error)))
        .collect()
}

fn is_marked(pid: u32, mark: &str) -> bool {
    let environ = fs::read(Path::new("/proc").join(pid.to_string()).join("environ")).unwrap_or_default();
    environ.split(|byte| *byte == 0).any(|line| line == mark.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn process_with_a_non_utf8_name_is_killed() {
        let value = std::process::id().to_string();
        let mut command = Command::new("sh");
        command.args(["-c", r"printf 'caf\351' >/proc/self/comm; echo; read line"]).env("TREE_TEST", &value);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        Tree { leader: None, cgroup: None, mark: format!("TREE_TEST={value}"), survived_kill: false }
            .kill_now()
            .unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGKILL));
    }

    #[tokio::test]
    async fn unreadable_record_does_not_prove_that_a_hook_ended() {
        let dir = tempfile::tempdir().unwrap();
        let record = dir.path().join("db.hook");
        assert_eq!(kill_leftovers(record.clone()).await, Ok(()));
        fs::write(&record, "{").unwrap();
        assert!(kill_leftovers(record).await.unwrap_err().contains("may still run"));
    }
}
