//! Runs a hook: an operator's program for one step of a server's lifecycle. See `docs/reference/hooks.md`.
//!
//! Hooks run in the agent's namespaces, and by default as its user, because they need to mount file systems and signal
//! processes.
//!
//! Invariants:
//! - The outcome depends only on the exit code, the step and the hook's success codes.
//! - A hook that times out is killed with its whole process tree before the timeout is reported. A hook with a guard is
//!   killed even if the agent has died.
//! - A hook left running by a previous agent is killed before the server's next hook starts.
//! - Processes left by a hook that exits on its own keep running, because a mount may need a daemon. They are
//!   reported.

pub mod fence;
pub(crate) mod guard;
pub(crate) mod outcome;
mod output;
mod time;
pub(crate) mod tree;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use leaseward_os::{Account, clean_command, spawn_blocking};
use leaseward_state::Failure;
use leaseward_state::server::{Hook, HookStep};
use leaseward_state::text::program_name;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tracing::warn;

use crate::files;
use crate::limits::{BLOCKED_SPAWNS_MAX, HOOK_LEFTOVER_DELAY, LOG_BYTES_MAX};
use crate::os::clock::BootInstant;
use crate::os::process::ProcessId;
use crate::os::spawn::spawn;
use crate::os::{env_file, kernel, log_pipe, stall};
use crate::shim::{DEFAULT_PATH, launch};
use guard::Guard;
use time::HookDeadline;

pub use outcome::HookOutcome;

pub(crate) use guard::{HOOK_GUARD_ROLE, serve as guard};
pub(crate) use tree::{Tree, kill_leftovers};

/// The variable that marks everything that a hook starts.
const MARK: &str = "LEASEWARD_HOOK_RUN";

/// The number of spawns in progress, by record path. On hung storage each blocks indefinitely, so they are limited.
static SPAWNING: Mutex<BTreeMap<PathBuf, usize>> = Mutex::new(BTreeMap::new());

/// Held while a hook is being spawned, to limit the number of blocked spawns.
struct SpawnPermit(PathBuf);

impl SpawnPermit {
    fn try_acquire(record: &Path) -> Option<Self> {
        let mut spawning = SPAWNING.lock().expect("lock is not poisoned");
        let count = spawning.entry(record.to_owned()).or_default();
        (*count < BLOCKED_SPAWNS_MAX).then(|| {
            *count += 1;
            Self(record.to_owned())
        })
    }
}

impl Drop for SpawnPermit {
    fn drop(&mut self) {
        let mut spawning = SPAWNING.lock().expect("lock is not poisoned");
        if let Some(count) = spawning.get_mut(&self.0) {
            *count -= 1;
            if *count == 0 {
                spawning.remove(&self.0);
            }
        }
    }
}

/// A program that is about to be run.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) step: HookStep,
    /// The program's name in error messages.
    pub(crate) label: String,
    pub(crate) argv: Vec<String>,
    /// The exit codes that mean success. `None` selects the defaults.
    pub(crate) success_codes: Option<Vec<u8>>,
    pub(crate) environment: BTreeMap<String, String>,
    pub(crate) directory: String,
    /// The user to run as. `None` is the agent's user.
    pub(crate) user: Option<String>,
    /// The server's `env_file` and `user`. The file overrides `environment`, except for Leaseward's own variables.
    pub(crate) env_file: Option<(String, Option<String>)>,
    /// False for a built-in step, whose leftovers, such as a FUSE daemon, end with the teardown.
    pub(crate) reports_leftovers: bool,
    pub(crate) timeout: Duration,
    /// The server's log, which gets its output.
    pub(crate) log: PathBuf,
    /// The file that records the program while it runs.
    pub(crate) record: PathBuf,
    /// The executable of the timeout guard, if the program has one.
    pub(crate) guard: Option<launch::Program>,
}

/// A hook that is not tied to a run of its server: `prepare` or `fence`.
pub(crate) struct StandaloneHook<'a> {
    pub(crate) step: HookStep,
    pub(crate) hook: &'a Hook,
    pub(crate) environment: BTreeMap<String, String>,
    pub(crate) log: PathBuf,
    pub(crate) record: PathBuf,
}

impl StandaloneHook<'_> {
    /// Runs the hook until it exits or times out. If the call is cancelled, the hook keeps running and stays recorded.
    pub(crate) async fn run(self) -> Result<(), Failure> {
        self.run_until(None).await
    }

    async fn run_until(self, until: Option<watch::Receiver<BootInstant>>) -> Result<(), Failure> {
        let Self { step, hook, mut environment, log, record } = self;
        let mut argv = hook.command.clone();
        argv.push(step.name().to_owned());
        environment.entry("PATH".to_owned()).or_insert_with(|| DEFAULT_PATH.to_owned());
        let program = Program {
            step,
            label: program_name(&argv),
            argv,
            environment,
            directory: "/".to_owned(),
            timeout: Duration::from_millis(hook.timeout_ms),
            log,
            record,
            guard: None,
            user: hook.user.clone(),
            env_file: None,
            reports_leftovers: true,
            success_codes: hook.success_codes.clone(),
        };
        program.run(until).await.map_err(|failed| failed.why)
    }
}

/// The outcome and cause of a failed hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HookFailure {
    pub(crate) outcome: HookOutcome,
    pub(crate) why: Failure,
}

impl Program {
    /// Runs the program until it exits, times out, or `until` passes. `until` may move meanwhile. If the call is
    /// cancelled, the program keeps running and stays recorded.
    pub(crate) async fn run(mut self, until: Option<watch::Receiver<BootInstant>>) -> Result<(), HookFailure> {
        let fail = |outcome, cause: Failure| Err(HookFailure { outcome, why: cause.context(&self.label) });
        if let Err(reason) = kill_leftovers(self.record.clone()).await {
            return fail(HookOutcome::cut_short(self.step), reason.into());
        }
        let mut time = HookDeadline::new(self.timeout, until);
        if time.has_expired() {
            return fail(HookOutcome::cut_short(self.step), "timed out before starting".into());
        }
        let Some(permit) = SpawnPermit::try_acquire(&self.record) else {
            let reason = format!("not started: earlier hooks are blocked on their executable or on {}", self.directory);
            return fail(HookOutcome::cut_short(self.step), reason.into());
        };

        // A full disk must not block a teardown. The record matters only if this agent dies while the hook runs.
        let is_stop_side = self.step.is_stop_side();
        let (log, log_start) = match open_log(&self.log).await {
            Ok(opened) => opened,
            Err(error) => return fail(HookOutcome::Transient, format!("open /dev/null: {error}").into()),
        };
        let output = match output::connect(&log, self.guard.as_ref()) {
            Ok(output) => output,
            Err(error) => return fail(HookOutcome::Transient, format!("create a pipe for the output: {error}").into()),
        };

        // The mark is unique to this run, so that a late kill cannot hit the next one.
        let mark = format!("{}:{}:{}", self.record.display(), self.step.name(), BootInstant::now().0);
        let mut tree = Tree::create(&format!("{MARK}={mark}"));
        self.environment.insert(MARK.to_owned(), mark);
        // Record the hook before it starts, so that a successor of this agent can find it by its mark and cgroup.
        if let Err(error) = files::write(&self.record, &tree) {
            if !is_stop_side {
                tree.remove_cgroup();
                return fail(HookOutcome::Transient, format!("write {}: {error}", self.record.display()).into());
            }
            warn!(record = %self.record.display(), %error, "cannot record the hook; a restarted agent may miss it");
        }

        // Start the guard before the hook, so that the timeout holds even if this agent dies.
        if let Some(program) = &self.guard {
            match log.try_clone().and_then(|log| Guard::spawn_for(program, &tree, time.end(), log.into())) {
                Ok(guard) => time.guard = Some(guard),
                Err(error) if is_stop_side => {
                    warn!(step = self.step.name(), %error, "hook runs without a timeout guard");
                }
                Err(error) => {
                    tree.remove_cgroup();
                    let _ = stall::remove_file(&self.record);
                    return fail(HookOutcome::Transient, format!("start the hook's timeout guard: {error}").into());
                }
            }
        }

        // A spawn can block on hung storage, so the deadline also applies to it.
        let mut permit = Some(permit);
        let spawned = loop {
            let held = permit.take().or_else(|| SpawnPermit::try_acquire(&self.record));
            let log = output.try_clone();
            let end = time.end();
            let spawned = tokio::select! {
                spawned = async { self.spawn(held, log?, &tree, end).await } => Some(spawned),
                () = time.expired() => None,
            };
            match spawned {
                // The spawn blocked past the old deadline, which has since been extended, so retry.
                Some(Err(error)) if error.raw_os_error() == Some(libc::ETIME) && !time.has_expired() => {}
                spawned => break spawned,
            }
        };
        let mut child = match spawned.transpose() {
            Ok(child) => child,
            Err(error) => {
                time.kill_guard();
                tree.remove_cgroup();
                let _ = stall::remove_file(&self.record);
                let is_misconfigured =
                    matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::PermissionDenied);
                let outcome = if is_misconfigured { HookOutcome::WrongHere } else { HookOutcome::Transient };
                return fail(outcome, format!("run {}: {error}", program_name(&self.argv)).into());
            }
        };

        // Add the hook's process to the record and the guard, then wait. `ended` stays `None` after a timeout.
        let mut ended = None;
        if let Some(child) = &mut child {
            tree.leader = child.id().and_then(|pid| ProcessId::from_pid(pid).ok());
            if let Err(error) = files::write(&self.record, &tree) {
                warn!(record = %self.record.display(), %error, "cannot record the hook; a restarted agent may miss it");
            }
            if let Some(guard) = &mut time.guard {
                guard.set_tree(&tree);
            }
            ended = tokio::select! {
                ended = child.wait() => Some(ended),
                () = time.expired() => None,
            };
        }

        // Report a timeout only once the hook's whole process tree is dead.
        let ended = match ended {
            Some(Ok(status)) if status.signal() == Some(libc::SIGKILL) => {
                // The guard may have killed the hook. Make sure that the rest of its tree is dead too.
                if let Err(reason) = tree.kill(&self.record).await {
                    return fail(HookOutcome::cut_short(self.step), reason.into());
                }
                (!time.has_expired()).then_some(Ok(status))
            }
            ended => ended,
        };
        let ended = match ended {
            Some(Ok(status)) => Ok(status),
            Some(Err(error)) => Err(error.to_string()),
            None => {
                if let Err(reason) = tree.kill(&self.record).await {
                    // The record stays, so that no caller reports the hook as ended.
                    return fail(HookOutcome::cut_short(self.step), reason.into());
                }
                match &mut child {
                    Some(child) => {
                        let _ = child.wait().await;
                        Err(time.kill_reason().to_owned())
                    }
                    None => Err(format!("timed out while starting; check that {} is accessible", self.directory)),
                }
            }
        };

        time.kill_guard();
        tree.remove_cgroup();
        let _ = stall::remove_file(&self.record);
        let _ = spawn_blocking(move || log_pipe::flush(&output)).await;
        if ended.is_ok() && self.reports_leftovers {
            leaseward_os::spawn(report_leftovers(tree, self.step, self.label.clone(), log));
        }

        let (outcome, description) = match ended {
            Err(description) => (HookOutcome::cut_short(self.step), description),
            Ok(status) => {
                // Shells report death by a signal in the same way.
                let code = status.signal().map(|signal| 128 + signal);
                let code = code.or(status.code()).unwrap_or(1);
                match HookOutcome::from_exit(self.step, code, self.success_codes.as_deref()) {
                    HookOutcome::Done => return Ok(()),
                    // All failures on a standby have the same effect.
                    other if self.step == HookStep::Prepare => (other, format!("exit {code}")),
                    other => (other, format!("exit {code} ({other})")),
                }
            }
        };
        fail(outcome, files::with_log_tail(description, &self.log, log_start))
    }

    /// Starts the program, unless `until` passes while the spawn is blocked. Its guard may have exited by then.
    async fn spawn(
        &self,
        permit: Option<SpawnPermit>,
        log: File,
        tree: &Tree,
        until: BootInstant,
    ) -> std::io::Result<Child> {
        let (argv, environment) = (self.argv.clone(), self.environment.clone());
        let (directory, cgroup_procs) = (self.directory.clone(), tree.cgroup_procs());
        let (user, env_file) = (self.user.clone(), self.env_file.clone());
        let make = move || {
            let account = Account::lookup(user.as_deref())
                .map_err(|reason| std::io::Error::new(std::io::ErrorKind::NotFound, reason))?;
            let from_file = env_file.map(|(path, owner)| env_file::read_for_hook(&path, owner.as_deref(), &account));
            let from_file =
                from_file.and_then(|read| read.inspect_err(|why| _ = writeln!(&log, "leaseward: {why}")).ok());
            let mut from_file = from_file.unwrap_or_default();
            from_file.retain(|name, _| !(name.starts_with("LEASEWARD_") && environment.contains_key(name)));
            let mut command = Command::from(clean_command(&argv, &account)?);
            command.envs(environment).envs(from_file).stdout(log.try_clone()?).stderr(log);
            kernel::set_session_leader(&mut command, cgroup_procs, account.credentials, &directory)?;
            kernel::set_start_deadline(&mut command, until);
            Ok(command)
        };
        spawn(permit, make).await
    }
}

/// Warns, in the agent's log and the server's, about processes that outlive their hook.
async fn report_leftovers(tree: Tree, step: HookStep, label: String, mut log: File) {
    tokio::time::sleep(HOOK_LEFTOVER_DELAY).await;
    spawn_blocking(move || {
        let pids = tree.leftovers();
        if !pids.is_empty() {
            let warning = format!(
                "the {} hook ({label}) left processes {pids:?} outside the fence, where they outlive the lease; start \
                 daemons with `type = \"forking\"` or `ocf`",
                step.name()
            );
            warn!("{warning}");
            let _ = writeln!(log, "leaseward: {warning}");
        }
    });
}

async fn open_log(path: &Path) -> std::io::Result<(File, u64)> {
    let log = files::open_log_or_discard(path, LOG_BYTES_MAX).await?;
    let log_start = log.metadata()?.len();
    Ok((log, log_start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_map_to_documented_outcomes() {
        use HookOutcome::{Done, NeedsFence, Transient, TryLater, Unknown, WrongEverywhere, WrongHere};
        // The exit code, its outcome for a start step, and its outcome for a stop step.
        let rows = [
            (0, Done, Done),
            (1, Transient, Transient),
            (2, WrongHere, WrongHere),
            (3, WrongEverywhere, WrongEverywhere),
            (4, Done, Done),
            (5, NeedsFence, NeedsFence),
            (6, Unknown, Unknown),
            (7, Transient, Transient),
            (75, TryLater, TryLater),
            (127, Transient, Transient),
            (128, Transient, NeedsFence),
            (137, Transient, NeedsFence),
        ];
        for step in HookStep::ALL {
            let side = |start, stop| if step.is_stop_side() { stop } else { start };
            for (code, start, stop) in rows {
                let expected = if (step, code) == (HookStep::Fence, 4) { Transient } else { side(start, stop) };
                assert_eq!(HookOutcome::from_exit(step, code, None), expected, "{step:?} {code}");
            }
            assert_eq!(HookOutcome::cut_short(step), side(Transient, NeedsFence), "{step:?}");
        }
    }

    #[test]
    fn log_tail_excludes_earlier_output() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        std::fs::write(&path, "old\nnew\n\n  newer\n").unwrap();
        let tail = |from| files::with_log_tail(String::new(), &path, from).output().unwrap_or_default().to_owned();
        assert_eq!(tail(4), "new | newer");
        std::fs::write(&path, "x".repeat(10_000)).unwrap();
        assert_eq!(tail(0).len(), crate::limits::HOOK_TAIL_BYTES);
    }
}
