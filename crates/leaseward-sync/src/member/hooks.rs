//! Runs a set's hooks: the check before a version is live, and the reload afterwards.
//!
//! Invariants:
//! - A hook that times out is killed with its process group before the failure is reported.
//! - The error includes the end of the hook's output, unless the set is encrypted.
//! - A check runs in a private mount namespace, where the set's path shows the new tree. Without that privilege the
//!   command must use `{tree}`, or it would check the old version.
//! - In that namespace an overlay discards the check's writes, because unchanged files share inodes with the live tree.
//! - If the agent crashes, the next agent kills the orphaned hook.

pub(crate) mod orphan;
mod overlay;
mod survivors;

use std::collections::BTreeMap;
use std::os::unix::fs::fchown;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use leaseward_os::{Account, Tail, clean_command, exits_within, kill_group, one_line};
use leaseward_state::Failure;
use leaseward_state::server::Hook;
use leaseward_state::text::program_name;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rustix::process::Pid;

pub(crate) use orphan::kill_orphaned_hook;

use crate::fs::kernel;
use crate::limits::{CHECK_CANCEL_INTERVAL, HOOK_OUTPUT_TIMEOUT, OUTPUT_BYTES_MAX};
use crate::member::servers::{Reloaded, ServerReload, Servers};

/// The placeholder for the new tree's path in a command.
const TREE: &str = "{tree}";

/// One invocation of a hook.
pub(crate) struct Run<'a> {
    pub(crate) hook: &'a Hook,
    pub(crate) environment: BTreeMap<&'static str, String>,
    /// The set's directory.
    pub(crate) target: &'a Path,
    /// The tree that the hook acts on: the target for a reload, the staged tree for a check.
    pub(crate) tree: &'a Path,
    /// The set's state directory, where the running hook is recorded.
    pub(crate) state_dir: &'a Path,
    /// Whether the set is encrypted. Its hook output is then withheld, because programs quote the lines that they
    /// reject and reports are not secret.
    pub(crate) is_secret: bool,
}

impl Run<'_> {
    /// Returns whether the command contains `{tree}`.
    pub(crate) fn names_tree(&self) -> bool {
        self.hook.command.iter().any(|argument| argument.contains(TREE))
    }

    /// Returns the hook with `{tree}` expanded.
    fn expanded(&self) -> Hook {
        let tree = self.tree.display().to_string();
        let command = self.hook.command.iter().map(|argument| argument.replace(TREE, &tree)).collect();
        Hook { command, ..self.hook.clone() }
    }

    /// Runs a reload in the context of its server. Blocks, on a blocking thread of the runtime.
    pub(crate) fn reload_server(&self, servers: &dyn Servers, request: ServerReload) -> Result<Reloaded, Failure> {
        let hook = self.expanded();
        let paths = ["LEASEWARD_TREE", "LEASEWARD_TARGET"].map(|key| (key, self.target.display().to_string()));
        let variables = self.environment.clone().into_iter().chain(paths);
        let environment = variables.map(|(key, value)| (key.to_owned(), value)).collect();
        let name = hook.to_string();
        let reloading = servers.reload(ServerReload { hook: Some(hook), environment, ..request });
        tokio::runtime::Handle::current().block_on(reloading).map_err(|cause| self.failure(&name, &cause))
    }

    fn failure(&self, name: &str, cause: &Failure) -> Failure {
        let failure = cause.context(name);
        if self.is_secret && failure.output().is_some() {
            let withheld = |reason: &str| format!("{reason}; output not shown because the set is encrypted");
            return failure.without_output().map_reason(withheld);
        }
        failure
    }

    /// Runs the hook until it exits or times out. Blocks.
    ///
    /// # Errors
    /// The cause of the failure, with the end of the hook's output.
    pub(crate) fn run_to_end(&self) -> Result<(), Failure> {
        self.run_while(&|| true).map(drop)
    }

    /// Like [`Self::run_to_end`], but kills the hook and returns `false` once `is_awaited` returns `false`.
    pub(crate) fn run_while(&self, is_awaited: &dyn Fn() -> bool) -> Result<bool, Failure> {
        let tree = self.tree.display().to_string();
        let names_tree = self.names_tree();
        let Hook { command: argv, user, .. } = self.expanded();
        let program = program_name(&argv);
        let not_started = |reason: &dyn std::fmt::Display| format!("{program}: {reason}");

        let account = Account::lookup(user.as_deref()).map_err(|error| not_started(&error))?;
        let mut command = clean_command(&argv, &account).map_err(|error| not_started(&error))?;
        command.env("LEASEWARD_TREE", &tree).env("LEASEWARD_TARGET", self.target).envs(&self.environment);
        command.current_dir("/").process_group(0);

        let (output, write) = std::io::pipe().map_err(|error| not_started(&error))?;
        let errors = write.try_clone().map_err(|error| not_started(&error))?;
        if let Some(credentials) = account.credentials {
            // Opening /dev/stdout checks the owner of the pipe.
            fchown(&write, Some(credentials.uid.as_raw()), None).map_err(|error| not_started(&error))?;
            kernel::run_as(&mut command, credentials);
        }
        let mark = survivors::Mark::new(&mut command);
        command.stdout(write).stderr(errors);

        // Record the hook before it starts, so that an agent crash cannot leave an unknown process.
        let record = orphan::ProcessRecord::write(self.state_dir, &mut command);

        let is_check = self.tree != self.target;
        let mounts_at_target = is_check && !names_tree;
        // Before the first version, the target does not exist, so the check needs a temporary mount point.
        let mount_point = (mounts_at_target && !self.target.exists()).then(|| MountPoint::create(self.target));
        let mount_point = mount_point.transpose().map_err(|error| not_started(&error))?;
        let child = if is_check {
            self.spawn_isolated(&mut command, mounts_at_target)
        } else {
            command.spawn().map_err(|error| error.to_string())
        };

        // Close this process's write ends of the pipe, or the reader would never see the end of the output.
        drop(command);
        let output_tail = OutputTail::collect(output);
        let timeout = Duration::from_millis(self.hook.timeout_ms);
        let outcome = child.and_then(|child| wait(child, timeout, is_awaited, &record));
        drop(record);
        drop(mount_point);

        mark.warn_about_survivors(self.environment.get("LEASEWARD_SET").cloned().unwrap_or_default(), program.clone());
        let output_tail = match outcome {
            Ok(has_ended) => return Ok(has_ended),
            Err(_) => output_tail.last(),
        };
        outcome.map_err(|reason| self.failure(&program, &Failure::from(reason).with_output(&output_tail)))
    }

    /// Starts a check in a private mount namespace that discards its writes to the tree. With `mounts_at_target`,
    /// also mounts the new tree at the set's path. A temporary thread creates the namespace,
    /// and only the hook stays in it.
    fn spawn_isolated(&self, command: &mut Command, mounts_at_target: bool) -> Result<Child, String> {
        const NONE: Option<&str> = None;
        std::thread::scope(|scope| {
            let spawned = scope.spawn(|| {
                let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
                let unshared = unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_FS)
                    .and_then(|()| mount(NONE, "/", NONE, private, NONE));
                match unshared {
                    Ok(()) => {
                        if let Err(error) = overlay::mount_over(self.state_dir, self.tree) {
                            tracing::info!(target = %self.target.display(), %error,
                                "cannot mount an overlay for the check; its writes could change live files");
                        }
                    }
                    Err(error) if mounts_at_target => {
                        return Err(format!(
                            "cannot mount the new version at {} for the check ({error}): run the agent as root, or \
                             use {TREE} in the check command",
                            self.target.display()
                        ));
                    }
                    Err(_) => {}
                }

                // Bind the tree after the overlay is on it, so that writes through the set's path are discarded too.
                if mounts_at_target {
                    mount(Some(self.tree), self.target, NONE, MsFlags::MS_BIND, NONE)
                        .map_err(|error| format!("cannot mount the new version at the set's path: {error}"))?;
                }
                command.spawn().map_err(|error| error.to_string())
            });
            spawned.join().unwrap_or_else(|_| Err("the thread starting the hook panicked".to_owned()))
        })
    }
}

/// An empty directory that serves as the mount point for one check. Removed on drop.
struct MountPoint<'a>(&'a Path);

impl<'a> MountPoint<'a> {
    fn create(target: &'a Path) -> Result<Self, String> {
        let created = std::fs::create_dir(target);
        created.map(|()| Self(target)).map_err(|error| format!("cannot create directory {}: {error}", target.display()))
    }
}

impl Drop for MountPoint<'_> {
    fn drop(&mut self) {
        // This fails if the directory has gained entries. The switch then refuses and reports it.
        let _ = std::fs::remove_dir(self.0);
    }
}

/// Waits for a hook. Returns `true` if it succeeded, and `false` if it was killed because its result is no longer
/// needed.
fn wait(
    mut child: Child,
    timeout: Duration,
    is_awaited: &dyn Fn() -> bool,
    record: &orphan::ProcessRecord,
) -> Result<bool, String> {
    record.set_pid(Pid::from_child(&child));

    let (mut remaining, mut in_time, mut is_cancelled) = (timeout, false, false);
    while !(remaining.is_zero() || in_time || is_cancelled) {
        let step = remaining.min(CHECK_CANCEL_INTERVAL);
        remaining -= step;
        in_time = exits_within(&mut child, step).map_err(|error| error.to_string())?;
        is_cancelled = !in_time && !is_awaited();
    }

    // Kill the whole group before reporting, so that no child of the hook outlives the failure.
    if !in_time {
        kill_group(child.id());
    }
    let status = child.wait().map_err(|error| error.to_string())?;
    match (in_time, status.code()) {
        _ if is_cancelled => Ok(false),
        (false, _) => Err(format!("timed out after {} ms and was killed", timeout.as_millis())),
        (true, Some(0)) => Ok(true),
        (true, Some(code)) => Err(format!("exited with {code}")),
        (true, None) => Err(format!("terminated by {status}")),
    }
}

/// The end of a hook's output. A thread collects it until the pipe closes.
struct OutputTail {
    tail: Arc<Mutex<Tail>>,
    /// Carries no message. It disconnects when the pipe closes.
    open: mpsc::Receiver<()>,
}

impl OutputTail {
    fn collect(mut output: impl std::io::Read + Send + 'static) -> Self {
        let tail = Arc::new(Mutex::new(Tail::new(OUTPUT_BYTES_MAX)));
        let (is_open, open) = mpsc::channel();
        let shared_tail = Arc::clone(&tail);
        std::thread::spawn(move || {
            let (_is_open, mut buffer) = (is_open, [0; 4096]);
            while let Ok(count @ 1..) = output.read(&mut buffer) {
                shared_tail.lock().unwrap_or_else(PoisonError::into_inner).push(&buffer[..count]);
            }
        });
        Self { tail, open }
    }

    /// Returns the output as one line. Waits only briefly for the pipe to close, because a daemon that the hook started
    /// may hold it open.
    fn last(self) -> String {
        self.open.recv_timeout(HOOK_OUTPUT_TIMEOUT).ok();
        one_line(self.tail.lock().unwrap_or_else(PoisonError::into_inner).bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The timeout of a hook that must end by itself.
    const TIMEOUT_MS: u64 = 20_000;

    fn run(command: &[&str], timeout_ms: u64, target: &Path, tree: &Path) -> Result<(), String> {
        let hook = Hook::new(command.iter().map(|argument| (*argument).to_owned()).collect(), timeout_ms);
        let environment = BTreeMap::from([("LEASEWARD_SET", "app".to_owned())]);
        let state = tempfile::tempdir().unwrap();
        Run { hook: &hook, environment, target, tree, state_dir: state.path(), is_secret: false }
            .run_to_end()
            .map_err(|failure| failure.to_string())
    }

    #[test]
    fn hook_reports_its_failure_and_times_out() {
        let root = Path::new("/");
        assert_eq!(run(&["true"], TIMEOUT_MS, root, root), Ok(()));
        let reason =
            run(&["sh", "-c", "echo one; echo $LEASEWARD_SET two >&2; exit 3"], TIMEOUT_MS, root, root).unwrap_err();
        assert_eq!(reason, "sh: exited with 3; output: one | app two");
        let started = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).tv_sec;
        let reason = run(&["sh", "-c", "sleep 60 & sleep 60"], 200, root, root).unwrap_err();
        assert!(reason.contains("timed out after 200 ms"), "{reason}");
        let ended = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).tv_sec;
        assert!(ended - started < 20, "its child was waited for");
        assert!(run(&["/nonexistent"], 200, root, root).is_err());
        // The output of an encrypted set's hook is withheld.
        let argv = ["sh", "-c", "printf 'line %s: hunter2' 1; exit 1"];
        let hook = Hook::new(argv.map(str::to_owned).into(), TIMEOUT_MS);
        let state = tempfile::tempdir().unwrap();
        let state_dir = state.path();
        let secret =
            Run { hook: &hook, environment: BTreeMap::new(), target: root, tree: root, state_dir, is_secret: true };
        let reason = secret.run_to_end().unwrap_err().to_string();
        assert!(
            reason.contains("exited with 1") && reason.contains("not shown") && !reason.contains("line 1"),
            "{reason}"
        );
        // A daemon that holds the output is not waited for.
        assert_eq!(run(&["sh", "-c", "sleep 30 &"], TIMEOUT_MS, root, root), Ok(()));
        let reason = run(&["sh", "-c", "echo in $0; sleep 30 & exit 1", "use"], TIMEOUT_MS, root, root).unwrap_err();
        assert!(reason.ends_with("exited with 1; output: in use"), "{reason}");
    }

    #[test]
    fn writes_of_a_check_are_discarded() {
        if !rustix::process::geteuid().is_root() {
            leaseward_test_support::left_out!("a mount namespace needs root");
            return;
        }
        let temp = tempfile::tempdir().unwrap();
        let (live, next) = (temp.path().join("app"), temp.path().join("next: a,b"));
        for dir in [&live, &next] {
            std::fs::create_dir(dir).unwrap();
        }
        std::fs::write(live.join("f"), "as it was").unwrap();
        // An unchanged file is the same inode in both trees.
        std::fs::hard_link(live.join("f"), next.join("f")).unwrap();
        for path in ["{tree}", live.to_str().unwrap()] {
            let script = format!("cd '{path}' && echo x >> f && rm f && echo y > f && touch new && grep -q y f");
            assert_eq!(run(&["sh", "-c", &script], TIMEOUT_MS, &live, &next), Ok(()));
            for dir in [&live, &next] {
                assert_eq!(std::fs::read_to_string(dir.join("f")).unwrap(), "as it was", "{path}");
                assert!(!dir.join("new").exists(), "{path}");
            }
        }
    }

    #[test]
    fn only_the_check_sees_the_new_tree_at_the_live_path() {
        let temp = tempfile::tempdir().unwrap();
        let (live, next) = (temp.path().join("app"), temp.path().join("next"));
        for (dir, text) in [(&live, "old"), (&next, "new")] {
            std::fs::create_dir(dir).unwrap();
            std::fs::write(dir.join("f"), text).unwrap();
        }
        let script = format!("grep -q new {0}/f", live.display());
        let seen = run(&["sh", "-c", &script], TIMEOUT_MS, &live, &next);
        if rustix::process::geteuid().is_root() {
            assert_eq!(seen, Ok(()));
        } else {
            leaseward_test_support::left_out!("a mount namespace needs root");
            assert!(seen.unwrap_err().contains("{tree}"), "the error names the fix for an unprivileged user");
        }
        assert_eq!(run(&["grep", "-q", "new", "{tree}/f"], TIMEOUT_MS, &live, &next), Ok(()));
        assert_eq!(std::fs::read_to_string(live.join("f")).unwrap(), "old");
        // The check sees the first version at the target, although the target does not exist yet.
        std::fs::remove_dir_all(&live).unwrap();
        let seen = run(&["sh", "-c", &script], TIMEOUT_MS, &live, &next);
        assert_eq!(seen.is_ok(), rustix::process::geteuid().is_root(), "{seen:?}");
        assert!(!live.exists(), "something is left where the first version will be");
    }
}
