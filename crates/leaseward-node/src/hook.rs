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
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Duration;

use leaseward_state::name::ServerName;
use leaseward_state::server::{Hook, HookStep};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tracing::warn;

use crate::files;
use crate::limits::{BEGINNING_MAX, HOOK_LEFTOVER_DELAY, LOG_BYTES_MAX};
use crate::os::account::Account;
use crate::os::clock::BootInstant;
use crate::os::env_file;
use crate::os::kernel;
use crate::os::log_pipe;
use crate::os::process::ProcessId;
use crate::os::spawn::spawn;
use crate::os::stall;
use crate::shim::{DEFAULT_PATH, launch};
use guard::Guard;
use time::HookDeadline;

pub use outcome::HookOutcome;

pub(crate) use guard::{GUARDS_A_HOOK, serve as guard};
pub(crate) use tree::{Tree, end_left_over};

/// The variable that marks everything that a hook starts.
const MARK: &str = "LEASEWARD_HOOK_RUN";

/// How many programs begin, by their records: on storage that does not answer each waits for ever, and no more are added.
static BEGINNING: Mutex<BTreeMap<PathBuf, usize>> = Mutex::new(BTreeMap::new());

/// Held while a hook is being spawned, to limit the number of blocked spawns.
struct SpawnPermit(PathBuf);

impl SpawnPermit {
    fn of(record: &Path) -> Option<Self> {
        let mut beginning = BEGINNING.lock().expect("lock is not poisoned");
        let count = beginning.entry(record.to_owned()).or_default();
        (*count < BEGINNING_MAX).then(|| {
            *count += 1;
            Self(record.to_owned())
        })
    }
}

impl Drop for SpawnPermit {
    fn drop(&mut self) {
        let mut beginning = BEGINNING.lock().expect("lock is not poisoned");
        if let Some(count) = beginning.get_mut(&self.0) {
            *count -= 1;
            if *count == 0 {
                beginning.remove(&self.0);
            }
        }
    }
}

/// A program that is about to be run.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) step: HookStep,
    /// What it is called in a reason.
    pub(crate) label: String,
    pub(crate) argv: Vec<String>,
    /// `None`: the default ones.
    pub(crate) success_codes: Option<Vec<u8>>,
    pub(crate) environment: BTreeMap<String, String>,
    pub(crate) directory: String,
    /// `None`: the agent's.
    pub(crate) user: Option<String>,
    /// Overrides `environment`, except for Leaseward's own variables.
    pub(crate) env_file: Option<String>,
    /// False for a built-in step, whose leftovers, such as a FUSE daemon, end with the teardown.
    pub(crate) reports_leftovers: bool,
    pub(crate) timeout: Duration,
    /// The server's log, which gets its output.
    pub(crate) log: PathBuf,
    /// Where it is on record while it runs.
    pub(crate) record: PathBuf,
    /// What its guard is, if it has one.
    pub(crate) guard: Option<launch::Program>,
}

/// Runs a server's fence hook, which is to see to it that a lost machine cannot run the server any more: by its power
/// supply, its switch, its storage. `dir` is where the node keeps its record and its output, as `<server>.hook` and
/// `<server>.fence`. Dropped half way it runs on, and is ended before the next one begins.
///
/// # Errors
/// Why nothing is proven: it failed, or took too long.
pub async fn run_fence(
    server: &ServerName,
    hook: &Hook,
    environment: BTreeMap<String, String>,
    dir: &Path,
) -> Result<(), String> {
    let (log, record) = (dir.join(format!("{server}.fence")), dir.join(format!("{server}.hook")));
    StandaloneHook { step: HookStep::Fence, hook, environment, log, record }.run().await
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
    /// Runs it to its end, or until its time is over. Dropped half way it runs on, on record.
    pub(crate) async fn run(self) -> Result<(), String> {
        let Self { step, hook, mut environment, log, record } = self;
        let mut argv = hook.argv().to_vec();
        argv.push(step.name().to_owned());
        environment.entry("PATH".to_owned()).or_insert_with(|| DEFAULT_PATH.to_owned());
        let program = Program {
            step,
            label: argv.first().cloned().unwrap_or_default(),
            argv,
            environment,
            directory: "/".to_owned(),
            timeout: Duration::from_millis(hook.timeout_ms),
            log,
            record,
            guard: None,
            user: hook.user().map(str::to_owned),
            env_file: None,
            reports_leftovers: true,
            success_codes: hook.success_codes(),
        };
        program.run(None).await.map_err(|failed| failed.why)
    }
}

/// The outcome and cause of a failed hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HookFailure {
    pub(crate) outcome: HookOutcome,
    pub(crate) why: String,
}

impl Program {
    /// Runs it to its end, or until its time is over, or `until` has passed (which may move while it runs). Dropped
    /// half way it runs on, on record.
    pub(crate) async fn run(mut self, until: Option<watch::Receiver<BootInstant>>) -> Result<(), HookFailure> {
        let fail = |outcome, why: String| Err(HookFailure { outcome, why: format!("{}: {why}", self.label) });
        if let Err(why) = end_left_over(self.record.clone()).await {
            return fail(HookOutcome::cut_short(self.step), why);
        }
        let mut time = HookDeadline::of(self.timeout, until);
        if time.is_over() {
            return fail(HookOutcome::cut_short(self.step), "timed out before starting".to_owned());
        }
        let Some(beginning) = SpawnPermit::of(&self.record) else {
            let why = format!("not started: earlier hooks are blocked on their executable or on {}", self.directory);
            return fail(HookOutcome::cut_short(self.step), why);
        };
        // On the way down a full disk is no reason to stay: what it cannot be told of, nobody misses while we live.
        let goes_on = self.step.is_stop_side();
        let (log, from) = match open_log(&self.log).await {
            Ok(opened) => opened,
            Err(error) => return fail(HookOutcome::Transient, format!("open /dev/null: {error}")),
        };
        let output = match output::connect(&log, self.guard.as_ref()) {
            Ok(output) => output,
            Err(error) => return fail(HookOutcome::Transient, format!("create a pipe for the output: {error}")),
        };
        // Of this very run: whoever ends it late must not take the next one for it.
        let mark = format!("{}:{}:{}", self.record.display(), self.step.name(), BootInstant::now().0);
        let mut tree = Tree::plant(&format!("{MARK}={mark}"));
        self.environment.insert(MARK.to_owned(), mark);
        // Before it begins: an agent that is killed in between leaves what its successor finds by mark and cgroup.
        if let Err(error) = files::write(&self.record, &tree) {
            if !goes_on {
                tree.fell();
                return fail(HookOutcome::Transient, format!("write {}: {error}", self.record.display()));
            }
            warn!(record = %self.record.display(), %error, "cannot record the hook; a restarted agent may miss it");
        }
        if let Some(program) = &self.guard {
            match log.try_clone().and_then(|log| Guard::post(program, &tree, time.end(), log.into())) {
                Ok(guard) => time.guard = Some(guard),
                Err(error) if goes_on => warn!(step = self.step.name(), %error, "hook runs without a timeout guard"),
                Err(error) => {
                    tree.fell();
                    let _ = stall::remove_file(&self.record);
                    return fail(HookOutcome::Transient, format!("start the hook's timeout guard: {error}"));
                }
            }
        }
        let mut beginning = Some(beginning);
        let begun = loop {
            let (held, log) = (beginning.take().or_else(|| SpawnPermit::of(&self.record)), output.try_clone());
            let end = time.end();
            let begun = tokio::select! {
                begun = async { self.spawn(held, log?, &tree, end).await } => Some(begun),
                () = time.over() => None,
            };
            match begun {
                // Its directory took so long that the end moved meanwhile.
                Some(Err(error)) if error.raw_os_error() == Some(libc::ETIME) && !time.is_over() => {}
                begun => break begun,
            }
        };
        let mut child = match begun.transpose() {
            Ok(child) => child,
            Err(error) => {
                time.dismiss_guard();
                tree.fell();
                let _ = stall::remove_file(&self.record);
                let wrong = matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::PermissionDenied);
                let outcome = if wrong { HookOutcome::WrongHere } else { HookOutcome::Transient };
                return fail(outcome, format!("run {}: {error}", self.argv.first().map_or("", String::as_str)));
            }
        };
        let mut ended = None;
        if let Some(child) = &mut child {
            tree.leader = child.id().and_then(|pid| ProcessId::of(pid).ok());
            if let Err(error) = files::write(&self.record, &tree) {
                warn!(record = %self.record.display(), %error, "cannot record the hook; a restarted agent may miss it");
            }
            if let Some(guard) = &mut time.guard {
                guard.knows(&tree);
            }
            ended = tokio::select! {
                ended = child.wait() => Some(ended),
                () = time.over() => None,
            };
        }
        let ended = match ended {
            Some(Ok(status)) if status.signal() == Some(libc::SIGKILL) => {
                // It may have been its guard, which is about to end the rest.
                if let Err(why) = tree.kill(&self.record).await {
                    return fail(HookOutcome::cut_short(self.step), why);
                }
                Some(Ok(status)).filter(|_| !time.is_over())
            }
            ended => ended,
        };
        let ended = match ended {
            Some(Ok(status)) => Ok(status),
            Some(Err(error)) => Err(error.to_string()),
            None => {
                if let Err(why) = tree.kill(&self.record).await {
                    // It stays on record: nobody may say that it is over.
                    return fail(HookOutcome::cut_short(self.step), why);
                }
                match &mut child {
                    Some(child) => {
                        let _ = child.wait().await;
                        Err(time.verdict().to_owned())
                    }
                    None => Err(format!("timed out while starting; check that {} is accessible", self.directory)),
                }
            }
        };
        time.dismiss_guard();
        tree.fell();
        let _ = stall::remove_file(&self.record);
        let _ = tokio::task::spawn_blocking(move || log_pipe::flush(&output)).await;
        if ended.is_ok() && self.reports_leftovers {
            tokio::spawn(report_leftovers(tree, self.step, self.label.clone(), log));
        }
        let (outcome, how) = match ended {
            Err(how) => (HookOutcome::cut_short(self.step), how),
            Ok(status) => {
                let code = status.signal().map(|signal| 128 + signal);
                let code = code.or(status.code()).unwrap_or(1);
                match HookOutcome::from_exit_with(self.step, code, self.success_codes.as_deref()) {
                    HookOutcome::Done => return Ok(()),
                    // All failures on a standby have the same effect.
                    other if self.step == HookStep::Prepare => (other, format!("exit {code}")),
                    other => (other, format!("exit {code} ({other})")),
                }
            }
        };
        fail(outcome, files::with_log_tail(how, &self.log, from))
    }

    /// Starts it, unless it is later than `until` once its directory answers: its guard may be gone then.
    async fn spawn(
        &self,
        beginning: Option<SpawnPermit>,
        log: File,
        tree: &Tree,
        until: BootInstant,
    ) -> std::io::Result<Child> {
        let (argv, environment) = (self.argv.clone(), self.environment.clone());
        let (directory, entrance) = (self.directory.clone(), tree.entrance());
        let (user, env_file) = (self.user.clone(), self.env_file.clone());
        let make = move || {
            let account =
                Account::of(user.as_deref()).map_err(|why| std::io::Error::new(std::io::ErrorKind::NotFound, why))?;
            // `pre_start` may be what creates the file. The server's own start reports an unreadable one.
            let mut from_file = env_file::read(env_file.as_deref()).unwrap_or_default();
            from_file.retain(|name, _| !(name.starts_with("LEASEWARD_") && environment.contains_key(name)));
            let (program, arguments) = argv.split_first().ok_or(std::io::ErrorKind::InvalidInput)?;
            let mut command = Command::new(program);
            command.args(arguments).env_clear().envs(account.variables).envs(environment).envs(from_file);
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            kernel::lead_a_session(&mut command, entrance, account.credentials, &directory)?;
            kernel::begin_before(&mut command, until);
            Ok(command)
        };
        spawn(beginning, make).await
    }
}

/// Warns, in the agent's log and the server's, about processes that outlive their hook.
async fn report_leftovers(tree: Tree, step: HookStep, label: String, mut log: File) {
    tokio::time::sleep(HOOK_LEFTOVER_DELAY).await;
    tokio::task::spawn_blocking(move || {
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
    let from = log.metadata()?.len();
    Ok((log, from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_of_the_contract() {
        use HookOutcome::{Done, NeedsFence, Transient, TryLater, Unknown, WrongEverywhere, WrongHere};
        // Code, on the start side, on the stop side.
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
                assert_eq!(HookOutcome::from_exit(step, code), side(start, stop), "{step:?} {code}");
            }
            assert_eq!(HookOutcome::cut_short(step), side(Transient, NeedsFence), "{step:?}");
        }
    }

    #[test]
    fn the_last_lines_are_kept_and_no_earlier_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        std::fs::write(&path, "old\nnew\n\n  newer\n").unwrap();
        let tail = |from| files::with_log_tail(String::new(), &path, from).replace("; output: ", "");
        assert_eq!(tail(4), "new | newer");
        std::fs::write(&path, "x".repeat(10_000)).unwrap();
        assert_eq!(tail(0).len(), crate::limits::HOOK_TAIL_BYTES);
    }
}
